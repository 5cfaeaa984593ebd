"""A cluster of PySyncObj for `comparison`. It is a library without clients, so the callers run in the leader."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import Any

lazy from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf  # type: ignore[import-not-found]  # it is no dependency
lazy from pysyncobj.batteries import ReplDict  # type: ignore[import-not-found]  # likewise

from benchmarks.networks import VALUE
from bftkit.bench.ports import reserve_ports

ELECTION_S = 120


def _write(values: Any, callers: int, seconds: int) -> list[float]:
    """Overwrite one key in a closed loop, and return the latency of each write that has succeeded, in seconds."""
    answers, latencies, end = SimpleQueue[float | None](), [], time.monotonic() + seconds

    def on_answer(began: float, _: object, error: int) -> None:
        answers.put(time.monotonic() - began if error == FAIL_REASON.SUCCESS else None)

    def call() -> None:
        values.set("key", VALUE, callback=partial(on_answer, time.monotonic()))

    for _ in range(callers):
        call()
    while callers:
        latency = answers.get(timeout=ELECTION_S)
        if time.monotonic() > end:
            callers -= 1
            continue
        if latency is not None:
            latencies.append(latency)
        call()
    return latencies


def _serve(own: str, others: list[str], path: Path, batches: bool, orders: Connection) -> None:
    """Run a member, which answers each order with its latencies, or with None if it does not lead."""
    settings = SyncObjConf(journalFile=f"{path}.journal", fullDumpFile=f"{path}.dump", appendEntriesUseBatch=batches)
    member = SyncObj(own, others, settings, consumers=[values := ReplDict()])
    while True:
        callers, seconds = orders.recv()
        status = member.getStatus()
        leads = status["leader"] == status["self"] and all(map(member.isNodeConnected, member.otherNodes))
        orders.send(_write(values, callers, seconds) if leads else None)


class Cluster:
    """The running members."""

    def __init__(self, pids: list[int], members: list[Connection]) -> None:
        self.pids, self._members = pids, members

    def write(self, callers: int, seconds: int) -> list[float]:
        """Wait until a leader reaches all members, let its callers write, and return their latencies in seconds."""
        deadline = time.monotonic() + ELECTION_S
        while time.monotonic() < deadline:
            for member in self._members:
                member.send((callers, seconds))
                if (latencies := member.recv()) is not None:
                    return list(latencies)
            time.sleep(0.1)
        raise SystemExit(f"PySyncObj has not elected a leader within {ELECTION_S} s")


@contextmanager
def syncobj_cluster(directory: Path, size: int, *, batches: bool) -> Iterator[Cluster]:
    """Run each member in a process, with its journal in a directory."""
    with ExitStack() as stack:
        addresses = {port: f"127.0.0.1:{port}" for port in reserve_ports(size, stack)}
        context, pids, members = get_context("spawn"), [], []
        for port, own in addresses.items():
            ours, theirs = context.Pipe()
            others = [each for each in addresses.values() if each != own]
            process = context.Process(target=_serve, args=(own, others, directory / str(port), batches, theirs))
            with theirs:
                process.start()
            members.append(stack.enter_context(ours))
            stack.callback(process.join)
            stack.callback(process.kill)
            pids.append(process.pid or 0)
        yield Cluster(pids, members)
