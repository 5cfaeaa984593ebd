"""Run the nodes of a class in network namespaces for a long time, and check the history, stalls and leaks.

    python -m tests.apps.replicated.processes.soak MINUTES

The clients, the hot swaps, the changes of validators and the upgrade are those of `kills`. One more client sends long
calls, which fill the slower uplinks. Two nodes hide behind two sentries each.

Each round gives every uplink a new limit, drops packets between some nodes, and then kills one node or several, and a
sentry. Now and then, a node stays down until the others have pruned its blocks. Node 0 restarts only for the upgrade,
so that its memory shows leaks.

The run fails if the history is not linearizable, or if no call succeeds for ten seconds while a quorum is up. From 30
minutes on, memory, open files and disk use must also level off. A busy machine needs longer for the same rounds.
The program needs Linux with util-linux and iproute2.
"""

import argparse
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise, permutations
from pathlib import Path
from statistics import median_low

import anyio
import psutil

from bftkit import Client
from bftkit.apps.replicated import Change, Governance
from bftkit.errors import NotReady, OutcomeUnknown
from tests.apps.replicated.processes.journal import Journal
from tests.apps.replicated.processes.kills import History, Run
from tests.apps.replicated.processes.namespaces import Network
from tests.apps.replicated.processes.nodes import PATIENCE_S, Layout, Nodes, started
from tests.chain.soak import LEVEL_MINUTES, Samples, growth
from tests.platforms.support import memory_mib

LAYOUT = Layout(in_namespaces=True, hidden=(1, 2), keep_blocks=300)
UPLINKS_MBIT = 2, 8, 8, 32
FREIGHT_BYTES = 30_000
ROUND_S = 15
STALL_S = 10
"""The default timeout of a call. After a partition, TCP alone may pause for as long as the partition has lasted."""
SNAPSHOT_S = 20
ROUNDS_PER_ABSENCE = 30
ABSENT = 3
"""The node that stays down for long. Each client of this node can also use another one."""
_INSIDE = "BFTKIT_SOAK_IN_NAMESPACE"

Interval = tuple[float, float]


def stalls(successes: list[float], outages: list[Interval]) -> list[Interval]:
    """Return the intervals between two successes that lie outside all outages, longest first."""
    marks = sorted([*successes, *(moment for outage in outages for moment in outage)])
    gaps = [gap for gap in pairwise(marks) if not any(begin <= gap[0] < end for begin, end in outages)]
    return sorted(gaps, key=lambda gap: gap[0] - gap[1])


def disk_mib(directory: Path) -> float:
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total / 2**20


class Soak(Run):
    """The faults and samples of one run."""

    def __init__(self, nodes: Nodes, seed: int, network: Network) -> None:
        super().__init__(nodes, seed, stale=False, rolling=False)
        self.network = network
        self.samples: Samples = defaultdict(lambda: [[], [], []])
        self.outages: list[Interval] = []
        """When no quorum was up, on the monotonic clock."""
        self.log: list[tuple[float, str]] = []

    def note(self, kind: str, nodes: Iterable[int]) -> None:
        self.history.counts[kind] += 1
        self.log.append((time.monotonic(), text := f"{kind} {sorted(nodes)}"))
        sys.stderr.write(f"{time.strftime('%T')} round {self.rounds + 1}: {text}\n")

    @contextmanager
    def without(self, nodes: list[int]) -> Iterator[None]:
        """Record an outage if the others may lack a quorum."""
        begin = time.monotonic()
        yield
        if len(nodes) > 1:
            self.outages.append((begin, time.monotonic()))

    async def read_journal(self, client: Client) -> list[str]:
        """Return the journal as the first reader of events has seen it, because the state keeps only its end."""
        length, events = await client.within(PATIENCE_S).call(Journal.length), self.history.events[0]
        await self.nodes.until(lambda: len(events) >= length, "last event")
        return [event.text for event in events[:length]]

    async def bound_the_disk(self) -> None:
        for index in (0, 1):
            async with self.nodes.client(index) as client:
                await client.within(PATIENCE_S).call(Journal.keep, 1_000)
                change = Change(limits={"snapshot_interval_ms": 1_000 * SNAPSHOT_S})
                await client.within(PATIENCE_S).call(Governance.approve, change)

    async def send_freight(self) -> None:
        async with self.nodes.client(1, fails_over=True) as client:
            while True:
                try:
                    await client.call(Journal.carry, self.rng.randbytes(FREIGHT_BYTES // 2).hex())
                except NotReady, OutcomeUnknown:
                    self.history.counts["long calls without a result"] += 1
                else:
                    self.history.counts["long calls"] += 1
                await anyio.sleep(self.rng.uniform(0, 0.5))

    def limit_uplinks(self) -> None:
        for index in range(LAYOUT.processes):
            self.network.limit_uplink(index, self.faults.choice(UPLINKS_MBIT))

    async def drop_packets(self) -> None:
        nodes, rng = self.nodes, self.faults
        kind = ("isolated nodes", "splits", "deaf nodes")[self.rounds % 3]
        side = rng.sample(nodes.all, 2 if kind == "splits" else 1)
        inside = {each for node in side for each in LAYOUT.site(node)}
        pairs = permutations(range(LAYOUT.processes), 2)
        links = [(one, other) for one, other in pairs if (one in inside) != (other in inside)]
        if kind == "deaf nodes":
            links = [link for link in links if link[1] in inside]
        self.note(kind, side)
        with self.without(side), self.network.dropping(links):
            await anyio.sleep(rng.uniform(1, 8))

    async def kill(self) -> None:
        nodes, rng = self.nodes, self.faults
        victims = rng.sample(nodes.all[1:], rng.choice([1, 1, 1, 2, 3, 4]))
        self.note("kills of one node" if len(victims) == 1 else "kills of several nodes", victims)
        self.note("kills of a sentry", [sentry := rng.choice(nodes.sentries)])
        with self.without(victims):
            nodes.kill(*victims, sentry)
            await anyio.sleep(rng.uniform(0, 6))
            nodes.start(*victims, sentry)
            await nodes.wait_until_up(victims)

    async def outlast_the_blocks(self) -> None:
        self.note("absences beyond the pruned blocks", [ABSENT])
        self.nodes.kill(ABSENT)
        async with self.nodes.client(0) as client:
            goal = (await client.status(timeout=PATIENCE_S))["height"] + LAYOUT.keep_blocks
            while (await client.status(timeout=PATIENCE_S))["height"] < goal:
                await anyio.sleep(1)
        await anyio.sleep(2 * SNAPSHOT_S)
        self.nodes.start(ABSENT)

    async def sample(self, rounds: int) -> None:
        while True:
            for index, process in self.nodes.running.items():
                figures = {
                    "memory_mib": memory_mib(process.pid, "RssAnon", "VmSwap"),
                    "files": psutil.Process(process.pid).num_fds(),
                    "disk_mib": disk_mib(self.nodes.home / str(index)),
                }
                for kind, value in figures.items():
                    self.samples[f"node {index}", kind][3 * self.rounds // rounds].append(round(value, 1))
            await anyio.sleep(2)

    async def disturb(self, rounds: int) -> None:
        nodes, began = self.nodes, anyio.current_time()
        self.limit_uplinks()
        nodes.version = 2
        await self.restart_in_turn()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.sample, rounds)
            tasks.start_soon(self.send_freight)
            for self.rounds in range(rounds):
                self.limit_uplinks()
                for fault in (self.drop_packets, self.outlast_the_blocks if self.is_absence_due() else self.kill):
                    nodes.require_alive()
                    await nodes.wait_until_current()
                    await self.progress()
                    await fault()
                await anyio.sleep_until(began + ROUND_S * (self.rounds + 1))
            tasks.cancel_scope.cancel()
        self.rounds = rounds

    def is_absence_due(self) -> bool:
        return self.rounds % ROUNDS_PER_ABSENCE == ROUNDS_PER_ABSENCE // 2

    async def govern(self, rounds: int) -> None:
        await self.bound_the_disk()
        await super().govern(rounds)

    def report(self, history: History, *, must_level: bool) -> list[str]:
        """Print the longest stalls and the samples. Return the problems."""
        gaps = stalls(
            [each.returned / 1e9 for each in history.operations if each.input and each.returned], self.outages
        )
        lines = ["Longest times without a successful call while a quorum was up:", *map(self.describe, gaps[:5])]
        lines.append("Median/peak in each third of the run:")
        for (name, kind), thirds in sorted(self.samples.items()):
            figures = (f"{median_low(some)}/{max(some)}" if some else "-" for some in thirds)
            lines.append(f"{name} {kind}: {', '.join(figures)}")
        sys.stdout.write("\n".join([*lines, ""]))
        problems = [f"stall of {self.describe(gap)}" for gap in gaps if gap[1] - gap[0] > STALL_S]
        restarted = range(1, LAYOUT.processes)
        return problems + (growth(self.samples, [f"node {each}" for each in restarted]) if must_level else [])

    def describe(self, gap: Interval) -> str:
        begin, end = gap
        clock = time.strftime("%T", time.localtime(time.time() - time.monotonic() + end))
        faults = [f"{text} at {moment - begin:+.1f} s" for moment, text in self.log if moment < end][-2:]
        return f"{end - begin:.1f} s until {clock}, after {' and '.join(faults) or 'the start'}"


def soak(minutes: float, seed: int, home: Path | None) -> None:
    network = Network(LAYOUT)
    with started(LAYOUT, home) as nodes:
        run = Soak(nodes, seed, network)
        history = anyio.run(run.run, max(3, round(60 * minutes / ROUND_S)))
    sys.stdout.write(history.summary())
    problems = run.report(history, must_level=minutes >= LEVEL_MINUTES)
    history.check()
    sys.stdout.write("The history is linearizable, and no call or event is lost or repeated.\n")
    assert not problems, "\n".join(problems)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("minutes", type=float)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--home", type=Path, help="an empty directory in which the data and the logs stay")
    arguments = vars(parser.parse_args())
    if _INSIDE not in os.environ:
        unshare = ["unshare", "--net", "--mount", "--map-root-user", *sys.orig_argv]
        sys.exit(subprocess.run(unshare, env=os.environ | {_INSIDE: "1"}, check=False).returncode)
    soak(**arguments)
