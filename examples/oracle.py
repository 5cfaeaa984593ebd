"""An oracle whose blocks carry the median of the validators' prices, weighted by power: python oracle.py."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from itertools import accumulate, repeat

import anyio

from bftkit import Block, Certificate, Executed, Genesis, ProposalContext, SigningKey, Validator, ValidatorConfig
from bftkit.chain import Extension, Extensions, MemoryNetwork, MemoryStorage, verify_extensions
from bftkit.errors import InvalidExtensions

PRICE_BYTES = 8


def median(extensions: Extensions) -> bytes:
    """Return the price at half of the power. Byzantine validators have less than half of any quorum's."""
    rising = sorted(extensions, key=lambda each: each.data)
    powers = list(accumulate(each.power for each in rising))
    return next(each.data for each, below in zip(rising, powers, strict=True) if 2 * below > powers[-1])


class Oracle:
    """A payload is a price and the extensions that prove it. An empty one keeps the last price."""

    def __init__(self, read_price: Callable[[], int]) -> None:
        self.read_price = read_price
        self.height = self.price = 0

    def extend(self, block: Block) -> bytes:
        return self.read_price().to_bytes(PRICE_BYTES)

    def validate_extension(self, extension: Extension) -> bool:
        return len(extension.data) == PRICE_BYTES

    def propose(self, context: ProposalContext) -> bytes:
        if context.extensions is None:
            return b""  # not None, because a block is due all the same
        return median(context.extensions) + context.extensions.encode()

    def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        if not block.payload:
            return True
        try:
            extensions = verify_extensions(block.payload[PRICE_BYTES:], block)
        except InvalidExtensions:
            return False
        return all(map(self.validate_extension, extensions)) and block.payload[:PRICE_BYTES] == median(extensions)

    def execute(self, block: Block) -> Executed:
        return Executed(block.height, block.payload[:PRICE_BYTES] or self.price.to_bytes(PRICE_BYTES))

    def commit(self, block: Block, certificate: Certificate) -> None:
        self.height, self.price = block.height, int.from_bytes(certificate.result.app_hash)

    def tip(self) -> int:
        return self.height


async def main() -> None:
    keys = [SigningKey.generate() for _ in range(4)]
    powers, prices = (3, 3, 2, 2), (100, 100, 100, 1_000_000)  # the last validator lies
    stakes = {key.public_key: power for key, power in zip(keys, powers, strict=True)}
    genesis = Genesis("oracle-1", stakes, block_interval_ms=100)
    network, validators = MemoryNetwork(), []
    async with AsyncExitStack() as stack:
        for key, price in zip(keys, prices, strict=True):
            oracle = Oracle(repeat(price).__next__)
            config = ValidatorConfig(genesis, MemoryStorage(), workers=0)
            validator = Validator(config, key, oracle, transport=network.connect(key.public_key))
            validators.append(await stack.enter_async_context(validator))
        async for block, certificate in validators[-1].blocks(2):
            if block.payload:
                print("the certified price is", int.from_bytes(certificate.result.app_hash))
                break


if __name__ == "__main__":
    anyio.run(main)
