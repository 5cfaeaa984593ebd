"""Attack the ports of two of four validator processes, and restart an attacked and another validator meanwhile.

    python -m tests.chain.network.siege SECONDS [--public] [ATTACK ...]

The chain must keep half of its rate of blocks, and each restarted validator must commit a new block within 10 seconds.
These are wall-clock figures, so the machine must be otherwise idle.
"""

import argparse
import multiprocessing
import os
import sys
import time
from contextlib import ExitStack
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import anyio

from bftkit import Executed, Genesis, SigningKey, Validator, ValidatorConfig
from tests.chain.network.attacks import ATTACKS, LIGHT_KEYS
from tests.ports import choose_ports

KEYS = [SigningKey(bytes([index]) * 32) for index in range(1, 6)]
"""Four validators, and a key that they list."""

REJOIN_S = 10


def genesis_for(attack: str) -> Genesis:
    light = {key.public_key: 1 for key in LIGHT_KEYS if attack.startswith("light")}
    return Genesis("siege", {key.public_key: 1_000_000 for key in KEYS[:4]} | light, block_interval_ms=50)


class Clock:
    """Always has a payload, and keeps its height in shared memory."""

    def __init__(self, heights: Any, index: int) -> None:
        self._heights, self._index = heights, index

    async def tip(self):
        return self._heights[self._index]

    async def propose(self, context):
        return b"tick"

    async def validate(self, block, pending):
        return True

    async def execute(self, block):
        return Executed(block.height)

    async def commit(self, block, certificate):
        self._heights[self._index] = block.height


def run_validator(attack: str, directory: str, ports: list[int], heights: Any, index: int, public: bool) -> None:
    async def main() -> None:
        seeds = [f"127.0.0.1:{port}" for port in ports]
        access = {"allowed_peers": [KEYS[4].public_key], "public": public}
        genesis = genesis_for(attack)
        config = ValidatorConfig(genesis, f"{directory}/{index}", listen=seeds[index], seeds=seeds, workers=0, **access)
        async with Validator(config, KEYS[index], Clock(heights, index)):
            await anyio.sleep_forever()

    os.dup2(os.open(f"{directory}/log{index}", os.O_WRONLY | os.O_CREAT | os.O_APPEND), 2)
    anyio.run(main)


def run_attack(name: str, port: int) -> None:
    os.nice(10)  # a real attacker has its own machine, so this one gets the CPU time that the validators leave
    ATTACKS[name](port, genesis_for(name).hash, KEYS[4])


class Outcome(NamedTuple):
    rate: float
    """Blocks per second before the attack."""
    attacked_rate: float
    rejoined_s: list[float]
    """The time from the start of a process to its first new block, for an attacked validator and for another."""

    @property
    def is_good(self) -> bool:
        return self.attacked_rate >= self.rate / 2 and max(self.rejoined_s) <= REJOIN_S


def besiege(attack: str, seconds: float, *, public: bool) -> Outcome:
    context = multiprocessing.get_context("spawn")
    heights = context.RawArray("q", 4)

    def start(target, *arguments):
        (process := context.Process(target=target, args=arguments)).start()
        stack.callback(process.join)
        stack.callback(process.kill)
        return process

    def wait_for(index: int, height: int) -> float:
        began = time.monotonic()
        while heights[index] < height and time.monotonic() < began + 6 * REJOIN_S:
            time.sleep(0.01)
        return time.monotonic() - began

    def rate_since(began: float, first: int) -> float:
        return (min(heights) - first) / (time.monotonic() - began)

    with TemporaryDirectory() as directory, ExitStack() as stack:
        ports = list(choose_ports(4))
        nodes = [start(run_validator, attack, directory, ports, heights, index, public) for index in range(4)]
        for index in range(4):
            wait_for(index, 10)
        mark = time.monotonic(), min(heights)
        time.sleep(min(5, seconds / 3))
        rate, rejoined_s = rate_since(*mark), []
        attackers = [start(run_attack, attack, port) for port in ports[:2]]
        time.sleep(1)
        mark = time.monotonic(), min(heights)
        for part, index in ((1, 0), (2, 2)):
            time.sleep(max(0, mark[0] + part * seconds / 3 - time.monotonic()))
            nodes[index].kill()
            nodes[index].join()
            start(run_validator, attack, directory, ports, heights, index, public)
            rejoined_s.append(wait_for(index, max(heights) + 5))
        time.sleep(max(0, mark[0] + seconds - time.monotonic()))
        assert all(attacker.is_alive() for attacker in attackers)
        return Outcome(rate, rate_since(*mark), rejoined_s)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float)
    parser.add_argument("attacks", nargs="*", default=list(ATTACKS))
    parser.add_argument("--public", action="store_true")
    arguments, failures = parser.parse_intermixed_args(), 0
    os.environ["OPENSSL_CONF"] = os.devnull
    for attack in arguments.attacks:
        outcome = besiege(attack, arguments.seconds, public=arguments.public)
        failures += not outcome.is_good
        rates = f"{outcome.rate:.1f} blocks a second before, {outcome.attacked_rate:.1f} meanwhile"
        rejoined = " and ".join(f"{each:.1f} s" for each in outcome.rejoined_s)
        print(f"{attack}: {rates}; rejoined after {rejoined}{'' if outcome.is_good else ': FAILED'}", flush=True)  # noqa: T201
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
