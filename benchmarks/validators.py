"""Measure `Validator` in real processes, with the default transport and real syncs.

    python -m benchmarks.validators ENGINE PAYLOAD_BYTES SECONDS [--catch-up] [--threads]

Four validators always have something to propose. One JSON line reports blocks and megabytes a second, and the CPU
time of all four for one block. With --catch-up, a new node then fetches the chain while the validators are idle. With
--threads, the application has plain methods instead of coroutine functions.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import anyio
import psutil

from bftkit import SigningKey
from bftkit.chain import Application, Block, Certificate, Executed, Genesis, ProposalContext, Validator, ValidatorConfig

VALIDATORS = 4
WARM_UP_S = 2
KEYS = [SigningKey(bytes([number]) * 32) for number in range(VALIDATORS + 1)]


class Load:
    def __init__(self, size: int) -> None:
        self.payload = bytes(size)

    def tip(self) -> int:
        return 0

    def propose(self, context: ProposalContext) -> bytes | None:
        return self.payload or None

    def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        return True

    def execute(self, block: Block) -> Executed:
        return Executed(block.height, block.header.payload_hash)

    def commit(self, block: Block, certificate: Certificate) -> None:
        pass


class AsyncLoad:
    def __init__(self, load: Load) -> None:
        self.load = load

    def tip(self) -> int:
        return self.load.tip()

    async def propose(self, context: ProposalContext) -> bytes | None:
        return self.load.propose(context)

    async def validate(self, block: Block, pending: Sequence[Block]) -> bool:
        return True

    async def execute(self, block: Block) -> Executed:
        return self.load.execute(block)

    async def commit(self, block: Block, certificate: Certificate) -> None:
        pass


async def serve(arguments: argparse.Namespace) -> None:
    """Run one node, and answer each line on standard input with its height."""
    stakes = {key.public_key: 1 for key in KEYS[:VALIDATORS]}
    genesis = Genesis("benchmark", stakes, engine=arguments.engine, max_payload_bytes=max(1 << 20, arguments.size))
    seeds, listed = arguments.seed, [KEYS[VALIDATORS].public_key]
    config = ValidatorConfig(genesis, arguments.directory, listen="127.0.0.1:0", seeds=seeds, allowed_peers=listed)
    load = Load(arguments.size)
    application: Application = load if arguments.threads else AsyncLoad(load)
    async with Validator(config, KEYS[arguments.node], application) as validator:
        print(validator.address, flush=True)
        while line := await anyio.to_thread.run_sync(sys.stdin.readline):
            if line.strip() == "idle":
                load.payload = b""
            elif line.strip():
                await validator.wait_for_height(int(line))
            print(validator.status().height, flush=True)


def ask(process: subprocess.Popen[str], line: str = "") -> int:
    assert process.stdout is not None
    print(line, file=process.stdin, flush=True)
    return int(process.stdout.readline())


def measure(arguments: argparse.Namespace) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        addresses: list[str] = []

        def start(node: int) -> subprocess.Popen[str]:
            more = ["--node", str(node), "--directory", str(Path(directory, str(node))), "--seed", *addresses[:1]]
            command = [sys.executable, "-m", "benchmarks.validators", *sys.argv[1:], *more]
            process = stack.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )
            stack.callback(process.kill)
            assert process.stdout is not None
            addresses.append(process.stdout.readline().strip())
            return process

        processes = [start(node) for node in range(VALIDATORS)]

        def sample() -> tuple[int, float, float]:
            cpu_s = sum(sum(psutil.Process(each.pid).cpu_times()[:2]) for each in processes)
            return ask(processes[0]), cpu_s, time.monotonic()

        ask(processes[-1], "5")
        time.sleep(WARM_UP_S)
        before = sample()
        time.sleep(arguments.seconds)
        blocks, cpu_s, seconds = (after - earlier for after, earlier in zip(sample(), before, strict=True))
        figures = {
            "engine": arguments.engine,
            "blocks_per_s": round(blocks / seconds, 1),
            "mb_per_s": round(blocks * arguments.size / seconds / 1e6, 1),
            "cpu_ms_per_block": round(1e3 * cpu_s / max(1, blocks), 2),
        }
        if arguments.catch_up:
            height = max(ask(process, "idle") for process in processes)
            newcomer, began = start(VALIDATORS), time.monotonic()
            ask(newcomer, str(height))
            figures |= {"height": height, "catch_up_blocks_per_s": round(height / (time.monotonic() - began))}
        return figures


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("engine")
    parser.add_argument("size", type=int)
    parser.add_argument("seconds", type=float)
    parser.add_argument("--catch-up", action="store_true")
    parser.add_argument("--threads", action="store_true")
    parser.add_argument("--node", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--directory", help=argparse.SUPPRESS)
    parser.add_argument("--seed", nargs="*", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.node is None:
        print(json.dumps(measure(given)))
    else:
        anyio.run(serve, given, backend_options={"use_uvloop": True})
