"""What the work of a node costs in processor time, measured on this machine (decision 0086)."""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import anyio
import msgspec

from bftkit.admin.processes.cluster import temporary_testnet
from bftkit.bench.load.generator import OPEN_S
from bftkit.bench.load.multi_node import hosted_cluster, long_timeouts
from bftkit.bench.load.tally import APPLICATION
from bftkit.bench.load.workload import Lane
from bftkit.client.client import Client
from bftkit.client.retry_policy import SessionPolicy
from bftkit.errors import ConfigurationError, NotReady
from bftkit.host.platform import cpu_seconds
from bftkit.plugins import load_engine
from bftkit.protocol.wire.auth import SigningKey, verify

HIGHEST_US = 10_000.0
SYNC_OPERATIONS = 8
"""A sync of the log counts as so many operations. Fitted by hand to real runs of the three engines."""
MEMBERS = 4
LOADS = ((60, 1, 128, 0.02), (20, 8_000, 32, 0.0), (15, 60, 16_384, 0.0))
"""Calls, commands in each, their bytes, and the pause in seconds. Operations, commands and bytes dominate one each."""


class Prices(msgspec.Struct, frozen=True):
    """Microseconds of one node's processor; ConfigurationError unless each is from 0 to `HIGHEST_US`."""

    sign: float
    verify: float
    """A signature that the node has not seen before."""
    operation: float
    """A turn of the member, or a message from or to a peer or a client."""
    command: float
    """Decoding, executing and answering one command of `Tally`."""
    kib: float
    """1,024 bytes sent or received: TLS, hashes and the log."""

    def __post_init__(self) -> None:
        if not all(0 <= price <= HIGHEST_US for price in msgspec.structs.astuple(self)):
            raise ConfigurationError(f"each price is 0 to {HIGHEST_US:g} microseconds, unlike in {self}")

    def __str__(self) -> str:
        return ",".join(f"{name}={price}" for name, price in msgspec.structs.asdict(self).items())


def parse_prices(text: str) -> Prices:
    """Return the prices that `str` writes like this; ConfigurationError if there are none."""
    try:
        return Prices(**{name: float(price) for name, price in (each.split("=") for each in text.split(","))})
    except (TypeError, ValueError):
        raise ConfigurationError(f"{text!r} are no prices; give all five, as in {Prices(20, 50, 60, 0.5, 3)}") from None


class Work(NamedTuple):
    """What all nodes together did under one load."""

    cpu_us: float
    signed: int
    verified: int
    amounts: tuple[float, float, float]
    """Operations, commands and KiB."""


def measure_prices() -> Prices:
    """Run a real cluster for some seconds, and return the prices that explain its processor time.

    NotReady if it does not run, or if this system does not show the processor time of other processes.
    """
    key, statement = SigningKey.generate(), bytes(100)
    signature = key.sign(statement)
    sign_us = _cpu_us(lambda: key.sign(statement))
    verify_us = _cpu_us(lambda: verify(key.public_key, statement, signature))
    testnet = temporary_testnet(
        "prices", replicas=MEMBERS, engine="pbft", options=long_timeouts(load_engine("pbft")), application=APPLICATION
    )
    with testnet as net, hosted_cluster(net, MEMBERS) as hosts:
        return fit_prices(sign_us, verify_us, anyio.run(_apply_loads, net, hosts.pids))


def fit_prices(sign_us: float, verify_us: float, loads: Sequence[Work]) -> Prices:
    """Solve for the three other prices by Gauss-Seidel iteration; the i-th amount must dominate the i-th load."""
    found = [0.0] * len(loads)
    for _ in range(50):
        for place, work in enumerate(loads):
            explained_us = sum(price * amount for price, amount in zip(found, work.amounts, strict=True))
            rest_us = work.cpu_us - explained_us - work.signed * sign_us - work.verified * verify_us
            found[place] = max(0.0, found[place] + rest_us / work.amounts[place])
    return Prices(*(float(f"{price:.3g}") for price in (sign_us, verify_us, *found)))


def _cpu_us(step: Callable[[], object], repeats: int = 1_000) -> float:
    began = time.thread_time()
    for _ in range(repeats):
        step()
    return (time.thread_time() - began) * 1e6 / repeats


async def _apply_loads(net: Path, pids: Sequence[int]) -> list[Work]:
    loads, policy = [], SessionPolicy(run_commands=4_000)
    async with Client.open(net, sessions=MEMBERS, policy=policy, open_timeout_s=OPEN_S) as client:
        for _ in range(MEMBERS):
            await client.submit_many(Lane(0, 128, 100).commands, timeout=OPEN_S)
        for calls, count, size, pause_s in LOADS:
            commands, before = Lane(0, size, count).commands, await _counters(client, pids)
            for _ in range(calls):
                await client.submit_many(commands, timeout=OPEN_S)
                await anyio.sleep(pause_s)
            done = await _counters(client, pids) - before
            answers = done["requests"] * MEMBERS  # each member verifies each request, and answers it
            operations = sum(done[name] for name in ("turns", "messages_sent", "received", "requests"))
            operations += done["fsyncs"] * SYNC_OPERATIONS
            # Each member receives a command, and one sends it to all others.
            amounts = operations + answers, done["commands"], calls * count * size * (2 * MEMBERS - 1) / 1024
            loads.append(Work(done["cpu_us"], done["signatures"], done["verified"] + answers, amounts))
    return loads


async def _counters(client: Client, pids: Sequence[int]) -> Counter[str]:
    """Return the sums of all nodes' counters, and their processor time as `cpu_us`."""
    # A quorum replies while the last node still starts or catches up, which is not the work to be measured.
    deadline = time.monotonic() + OPEN_S
    while True:
        statuses = msgspec.to_builtins(await client.admin.status(timeout=OPEN_S))
        if all("counters" in each and each["applied"] == statuses[0]["applied"] for each in statuses):
            break
        if time.monotonic() > deadline:
            raise NotReady("the nodes that measure the prices do not reach the same height: use --prices")
        await anyio.sleep(0.05)
    total = Counter[str]()
    for status, pid in zip(statuses, pids, strict=True):
        if (cpu_s := cpu_seconds(pid)) is None:
            raise NotReady("the processor time of a node cannot be read: use --prices")
        total.update(status["counters"], cpu_us=round(cpu_s * 1e6))
    return total
