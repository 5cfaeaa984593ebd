"""Verify the signatures of each block in three worker processes: python workers.py.

For a validator that starts from a file, set `workers = 3` in its node.toml instead.
"""

import os
from collections import Counter
from collections.abc import Sequence

import anyio
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from bftkit import Genesis, SigningKey, Validator, ValidatorConfig
from bftkit.chain import Block, Certificate, Executed, MemoryStorage, ProposalContext

TRANSACTION_BYTES = 32 + 64 + 8  # a public key, a signature and a number


def verify(transaction: bytes) -> int | None:
    """Return the ID of this process if the signature is valid."""
    try:
        VerifyKey(transaction[:32]).verify(transaction[96:], transaction[32:96])
    except BadSignatureError, ValueError:
        return None
    return os.getpid()


class Application:
    validator: Validator

    def __init__(self, payload: bytes) -> None:
        self.payload = payload
        self.verified_by = Counter[int | None]()

    async def tip(self) -> int:
        return 0

    async def propose(self, context: ProposalContext) -> bytes | None:
        return self.payload

    async def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        from workers import verify  # a worker cannot import a function of the main program

        starts = range(0, len(block.payload), TRANSACTION_BYTES)
        processes = await self.validator.map(verify, [block.payload[at : at + TRANSACTION_BYTES] for at in starts])
        self.verified_by = Counter(processes)
        return None not in processes

    async def execute(self, block: Block) -> Executed:
        return Executed(block.height)

    async def commit(self, block: Block, certificate: Certificate) -> None:
        """Store nothing, because this application has no state."""


async def main() -> None:
    key, numbers = SigningKey.generate(), [number.to_bytes(8) for number in range(1_000)]
    application = Application(b"".join(key.public_key + key.sign(number) + number for number in numbers))
    genesis = Genesis("workers-1", {key.public_key: 1})
    config = ValidatorConfig(genesis, MemoryStorage(), listen="127.0.0.1:0", workers=3)
    application.validator = Validator(config, key, application)
    async with application.validator as validator:
        while len(application.verified_by.keys() - {os.getpid()}) < 3:  # the workers start with the first job
            await validator.wait_for_height(validator.status().height + 1)
        counts = application.verified_by
    for process, count in counts.items():
        print("the validator" if process == os.getpid() else f"worker {process}", "verified", count)


if __name__ == "__main__":
    anyio.run(main)
