"""Measure what a signer adds to a block and to a barrier, with one validator and one block at a time.

    python -m benchmarks.signer [BLOCKS]

Each signer is a process of its own. Set TMPDIR to a directory on the disk to measure.
"""

import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import anyio

from bftkit import SigningKey
from bftkit.chain import Genesis, Validator, ValidatorConfig, create_signer, read_private_key
from bftkit.core.statement import PrivateKey
from tests.chain.test_validator import AsyncNotary
from tests.ports import choose_ports


async def measure(key: PrivateKey, directory: Path, blocks: int) -> tuple[float, float]:
    """Return the median time of a block and of a barrier, in milliseconds."""
    config = ValidatorConfig(Genesis("signer", {key.public_key: 1}, block_interval_ms=0), directory / "data", workers=0)
    notary, block_s, barrier_s = AsyncNotary(), list[float](), list[float]()
    async with Validator(config, key, notary) as validator:
        for number in range(blocks + 1):  # the first block waits for the signer to start
            began = time.perf_counter()
            notary.pool.append(number.to_bytes(8))
            validator.wake()
            while not notary.final or notary.final[-1][0].payload != number.to_bytes(8):
                await validator.wait_for_height(len(notary.final) + 1)
            block_s.append((committed := time.perf_counter()) - began)
            await validator.barrier()
            barrier_s.append(time.perf_counter() - committed)
    return 1_000 * statistics.median(block_s[1:]), 1_000 * statistics.median(barrier_s[1:])


def main(blocks: int = 500) -> None:
    """Print one line for a key in the process, and one for each kind of connection to a signer."""
    for variant in ("local", "unix", "tcp"):
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            key: PrivateKey = SigningKey.generate()
            if variant != "local":
                address = f"unix:{directory}/socket" if variant == "unix" else f"127.0.0.1:{choose_ports(1).start}"
                create_signer(signer := directory / "signer", address)
                command = [sys.executable, "-m", "bftkit", "signer", "run", str(signer)]
                stack.callback(stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL)).terminate)
                key = read_private_key(signer / "node.key")
            block_ms, barrier_ms = anyio.run(measure, key, directory, blocks)
        print(f"{variant:5}  block {block_ms:6.2f} ms  barrier {barrier_ms:6.2f} ms")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
