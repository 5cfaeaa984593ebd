"""The `soak` plan: a long run with a large table, watchers, observers, kills, and reconfigurations."""

import json
import random
import shutil
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import cycle
from statistics import median_low

import anyio

from bftkit import Client, NotReady
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import join, leave
from bftkit.admin.observers import new_observer
from bftkit.admin.operator import Operator
from bftkit.client.config import cluster_of
from bftkit.client.reconfigure import ChangeConditions
from bftkit.client.status.node_status import NodeStatus
from bftkit.host.storage.wal.log import SEGMENT_BYTES
from bftkit.node.history import store
from bftkit.node.runtime import LOG_DIRECTORY
from bftkit.testing.linearizability import history_problem
from tests.integration.kill_plan import ROUND, Killer
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.runner import Plan, Run
from tests.integration.soak_load import PATIENCE_S, Books, Store, UpgradedStore, row_of, value_of
from tests.integration.workload import Group, Worker, equal_states, read_back
from tests.platforms.support import memory_mib

OBSERVERS = ("o1", "o2")
VICTIMS = ("n0", "n1", "n2", "o2")
DESPITE_VICTIM = ChangeConditions(allow_missing=True)
REMOVED_EXIT_CODE = 5
TICK_S = 0.5
"""Each client makes one call in this time."""
WRITERS = 4
"""One of them writes through o1."""
CALLERS = 8
ROWS_PER_COMMAND = 2_000
SAMPLE_S = 2.0
PROGRESS_S = 30.0
LEVEL_MINUTES = 30
MIB = 1 << 20
HISTORY_BYTES = 16 * MIB
SLACK_SHARE, SLACK = 0.05, 8
"""What a level figure may gain: a share, and so many MiB or files."""
STATE_SHARE = 0.25
"""The share for a database: its file keeps the size that the most versions at one time have needed."""
BOUNDS = {"log_mib": 2 * SEGMENT_BYTES / MIB, "history_mib": (HISTORY_BYTES + 2 * store.SEGMENT_BYTES) / MIB}
"""These shrink only by whole segments, which can take longer than a third of the run. Below this they are level."""

Samples = dict[tuple[str, str], list[list[float]]]
"""By node and figure, the samples of each third of the run."""


class SoakPlan(Plan, frozen=True, kw_only=True):
    """Run four members and two observers for a long time, with kills and reconfigurations, and look for leaks.

    The clock starts once a table has --rows rows. Clients rewrite --rate rows per second, share registers and counters,
    and follow the events. The engine is swapped every --swap-s seconds. n0, n1, n2 and o2 are killed in turn, about
    --kill-s seconds after the previous victim has recovered. The first victim stays down for a tenth of the run, which
    forces a state transfer in a run of an hour. The application is upgraded when that victim is back. Meanwhile, a
    new fifth member is added after --member-s seconds, removed after the same time, and so on. The checks:

    * the history is linearizable, and no write is lost or executed twice;
    * the migration runs once, and the timer of each write finds its row through an index;
    * each watcher receives each event once and in order;
    * all members converge, and each observer proves the last write from a certified state;
    * no client except that of o2 stalls for more than --stall-s seconds;
    * the run includes kills, all engines, an addition and a removal, and reaches a quarter of --rate;
    * memory, open files and disk usage level off (see samples.jsonl). Caches take minutes to fill, so a run of less
      than 30 minutes only reports growth.
    """

    minutes: float = 60.0
    rows: int = 1_000_000
    rate: int = 64
    kill_s: float = 20.0
    swap_s: float = 45.0
    member_s: float = 100.0
    stall_s: float = 5.0
    seed: int = 1

    def execute(self, run: Run) -> None:
        soak = Soak(run, self)
        try:
            anyio.run(soak.execute)
            run.fail_if(writes=soak.books.problems())
        finally:
            soak.report()


def measure(cluster: ProxiedCluster, name: str) -> dict[str, float]:
    """Return what a running node occupies. On Linux, memory excludes mapped files, which the kernel can evict."""
    pid = cluster.pid(name)
    assert pid is not None, f"{name} is not running"
    sizes = dict.fromkeys(("state_mib", *BOUNDS), 0.0)
    sizes["memory_mib"] = memory_mib(pid, "RssAnon", "VmSwap")
    for path in (cluster.directory / name / "data").rglob("*"):
        kind = {LOG_DIRECTORY: "log_mib", store.DIRECTORY: "history_mib"}.get(path.parent.name, "state_mib")
        with suppress(FileNotFoundError):  # the node has just deleted it
            sizes[kind] += path.stat().st_size / MIB
    return {kind: round(size, 1) for kind, size in sizes.items()} | {"files": cluster.open_files(name)}


def growth(samples: Samples, victims: Collection[str] = VICTIMS) -> list[str]:
    """Name the figures whose median in the last third exceeds that in the second. The first is for warming up.

    A victim starts with empty caches, and sometimes with a new database: its measure is the peak of the second third.
    """
    found = []
    for (name, kind), (_, second, third) in samples.items():
        if not (second and third):
            found.append(f"{name}: {kind} was not sampled in each third")
            continue
        before, after = max(second) if name in victims else median_low(second), median_low(third)
        share = STATE_SHARE if kind == "state_mib" else SLACK_SHARE
        if after > max(before * (1 + share) + SLACK, BOUNDS.get(kind, 0)):
            found.append(f"{name}: {kind} grew from {before} to {after}")
    return found


async def until(happened: Callable[[], bool]) -> None:
    """Wait for a condition; TimeoutError after `PATIENCE_S`."""
    with anyio.fail_after(PATIENCE_S):
        while not happened():
            await anyio.sleep(0.2)


class Soak:
    """One run in an empty directory."""

    def __init__(self, run: Run, plan: SoakPlan) -> None:
        self.run, self.plan, self.chance = run, plan, random.Random(plan.seed)
        self.cluster = ProxiedCluster(
            run.directory, engine=ROUND[0], application=f"{Store.__module__}:UpgradedStore", version=1
        )
        net = self.cluster.directory
        seeds = [cluster_of(net).members[0].client_address]
        self.observers = {name: new_observer(net / name, net, seeds) for name in OBSERVERS}
        self.cluster.names += OBSERVERS
        self.permanent = tuple(self.cluster.names)
        self.additions = self.removals = 0
        for file in (*net.glob("*/bftkit.toml"), *net.glob("*/observer.toml")):
            file.write_text(file.read_text().replace("\nmax_bytes = 0", f"\nmax_bytes = {HISTORY_BYTES}"))
        self.history, self.books, self.groups = run.history, Books(), [Group(0, False), Group(1, True)]
        self.killer = Killer(self.cluster, self.history, self.chance)
        self.reconfiguring = anyio.Lock()
        self.samples: Samples = defaultdict(lambda: [[], [], []])
        self.began = time.monotonic()

    @property
    def share(self) -> float:
        """The part of the minutes that has passed."""
        return (time.monotonic() - self.began) / (60 * self.plan.minutes)

    async def execute(self) -> None:
        """Go through all phases; raise if one of them cannot be completed."""
        async with AsyncExitStack() as stack:
            stack.enter_context(self.run.running(self.cluster))
            clients = {}
            for name, address in {"members": "", **self.observers}.items():
                client = Client.open(self.cluster.directory, observer=address, open_timeout_s=PATIENCE_S)
                clients[name] = await stack.enter_async_context(client)
            await self._fill(clients)
            after = await clients["members"].newest_height(timeout=PATIENCE_S)
            self.began = self.history.last_answer = time.monotonic()
            async with anyio.create_task_group() as watchers:
                watchers.start_soon(self._sample)
                watchers.start_soon(self.books.watch, "query at members", clients["members"])
                for name, client in clients.items():
                    watchers.start_soon(self.books.follow, f"events at {name}", client, after)
                await self._load(clients)
                await self._compare(clients)
                watchers.cancel_scope.cancel()

    async def _fill(self, clients: dict[str, Client]) -> None:
        for first in range(0, self.plan.rows, ROWS_PER_COMMAND):
            end = min(self.plan.rows, first + ROWS_PER_COMMAND)
            assert await clients["members"].within(PATIENCE_S).call(Store.fill, first, end) == end
            if end % 20_000 == 0:
                self.run.log(f"{end:,} rows")
        if self.plan.rows > ROWS_PER_COMMAND:
            # New processes, because a leak could hide in the memory that a long filling has freed.
            self.cluster.kill_all()
            for name in self.cluster.names:
                self.cluster.start(name)
        for name in self.cluster.names:
            await self._until_back(name, clients)

    async def _until_back(self, name: str, clients: dict[str, Client]) -> None:
        """Wait until a node has executed all that is acknowledged now."""
        goal = await clients["members"].newest_height(timeout=PATIENCE_S)

        async def is_back() -> bool:
            if name in OBSERVERS:
                return await clients[name].newest_height(timeout=PATIENCE_S) >= goal
            statuses = await clients["members"].admin.status()
            return any(isinstance(one, NodeStatus) and one.id == name and one.applied >= goal for one in statuses)

        await until(partial(self.cluster.is_ready, name))
        with anyio.fail_after(PATIENCE_S):
            while not await is_back():
                await anyio.sleep(0.5)

    async def _load(self, clients: dict[str, Client]) -> None:
        async def paced(call: Callable[[], Awaitable[object]]) -> None:
            while not over.is_set():
                await call()
                await anyio.sleep(TICK_S - time.monotonic() % TICK_S)

        async def call(worker: Worker, group: Group) -> None:
            await worker.call(clients["members"], group.take())

        over, count = anyio.Event(), max(1, round(self.plan.rate * TICK_S / WRITERS))
        async with anyio.create_task_group() as load:
            for number in range(WRITERS):
                name = "members" if number else "o1"
                self.books.note(who := f"writer {number} at {name}")
                load.start_soon(paced, partial(self.books.write, who, clients[name], count))
            for number, group in zip(range(CALLERS), cycle(self.groups)):
                worker = Worker(number, group, self.history, random.Random(self.chance.random()))
                load.start_soon(paced, partial(call, worker, group))
            async with anyio.create_task_group() as faults:
                faults.start_soon(self._kill, clients)
                faults.start_soon(self._swap)
                faults.start_soon(self._change_members)
            over.set()
        for who in self.books.stalls_s:
            self.books.note(who)
        self.books.stalls_s["callers"] = round(self.history.longest_gap_s, 1)

    async def _kill(self, clients: dict[str, Client]) -> None:
        killer, victims = self.killer, cycle(VICTIMS)
        while self.share < 1 or killer.total < len(VICTIMS):
            await anyio.sleep(self.plan.kill_s * self.chance.uniform(0.5, 1.5))
            name, engine = next(victims), killer.engine
            away_s = self.chance.uniform(0, self.plan.kill_s / 4) if killer.total else 60 * self.plan.minutes / 10
            self.run.log(f"killing {name}")
            await killer.kill(name, away_s)
            started = time.monotonic()
            await self._until_back(name, clients)
            self.run.log(
                f"{name} killed under {engine}: away {away_s:.0f} s, back in {time.monotonic() - started:.0f} s"
            )
            if killer.total == 1:
                async with self.reconfiguring, Operator.open(self.cluster.directory, timeout=PATIENCE_S) as operator:
                    await operator.upgrade(2, timeout=PATIENCE_S)
                self.run.log("upgraded to version 2")

    async def _swap(self) -> None:
        while self.share < 1 or self.killer.swaps < len(set(ROUND)):
            await anyio.sleep(self.plan.swap_s)
            with anyio.fail_after(PATIENCE_S):
                async with self.reconfiguring:
                    await self.killer.next_engine()
            self.run.log(f"swapped to {self.killer.engine}")

    async def _change_members(self) -> None:
        """Add and remove a fifth member in turn. It votes only once it has caught up, so one victim may be down."""
        net = self.cluster.directory
        while self.share < 1 or not self.removals:
            await anyio.sleep(self.plan.member_s)
            change = self._remove if self.additions > self.removals else self._add
            async with self.reconfiguring, Operator.open(net, timeout=PATIENCE_S) as operator:
                await operator.refresh()
                await change(operator, ClusterDirectory(net), f"n{4 + self.removals}")

    async def _add(self, operator: Operator, directory: ClusterDirectory, name: str) -> None:
        self.run.log(f"adding {name}")
        member = directory.new_member(operator.genesis.config, name, others=operator.addresses())
        await join(operator, directory, member, "", DESPITE_VICTIM, PATIENCE_S)
        self.cluster.names.append(name)
        self.cluster.start(name)
        with anyio.fail_after(PATIENCE_S):
            while member not in operator.genesis.config.members:
                await anyio.sleep(TICK_S)
                with suppress(NotReady):
                    await operator.refresh()
        self.additions += 1
        self.run.log(f"added {name}")

    async def _remove(self, operator: Operator, directory: ClusterDirectory, name: str) -> None:
        self.run.log(f"removing {name}")
        self.cluster.allowed[name] = frozenset({REMOVED_EXIT_CODE})
        await leave(operator, directory, name, DESPITE_VICTIM, PATIENCE_S)
        await until(lambda: self.cluster.pid(name) is None)
        shutil.rmtree(self.cluster.directory / name / "data")
        self.removals += 1
        self.run.log(f"removed {name}")

    async def _sample(self) -> None:
        cluster, said = self.cluster, time.monotonic()
        while True:
            cluster.ended()
            assert not cluster.unexcused, "a node has ended"
            nodes = {name: measure(cluster, name) for name in self.permanent if cluster.pid(name)}
            with (self.run.directory / "samples.jsonl").open("a") as file:
                file.write(json.dumps({"s": round(time.monotonic() - self.began), **nodes}) + "\n")
            if silent := self.books.silent_for(self.plan.stall_s / 2):
                self.run.log(f"seconds without progress: {silent}")
            third = min(2, int(3 * self.share))
            for name, figures in nodes.items():
                for kind, value in figures.items():
                    self.samples[name, kind][third].append(value)
            if time.monotonic() > said + PROGRESS_S:
                said, books = time.monotonic(), self.books
                done = f"{len(books.acknowledged):,} writes, longest stall {max(books.stalls_s.values())} s"
                form = "{} {memory_mib:.0f}/{state_mib:.0f}/{log_mib:.0f}"
                sizes = ", ".join(form.format(name, **figures) for name, figures in nodes.items())
                self.run.log(f"{self.killer.engine}, {done}; MiB of memory/state/log: {sizes}")
            await anyio.sleep(SAMPLE_S)

    async def _compare(self, clients: dict[str, Client]) -> None:
        self.run.log("the load has ended; comparing")
        members, books = clients["members"], self.books
        writes = await members.within(PATIENCE_S).call(Store.writes)
        await until(lambda: {books.watched, *map(len, books.events.values())} == {writes})
        await read_back(members, self.history, self.groups)
        last = books.events["events at members"][-1]
        for name, client in clients.items():
            proof = await client.prove(Store.rows, row_of(last, self.plan.rows), timeout=PATIENCE_S)
            assert proof.verify(self.cluster.directory) == value_of(last), f"the last write is missing at {name}"
        assert await members.within(PATIENCE_S).call(UpgradedStore.migrated) == 1
        with anyio.fail_after(PATIENCE_S):
            while await members.within(PATIENCE_S).call(Store.unexpired):
                await anyio.sleep(TICK_S)
        assert await equal_states(members), "the members have different states"

    def report(self) -> None:
        """Record the figures, and check for stalls, growth and insufficient load."""
        plan, books, seconds, grown = self.plan, self.books, 60 * self.plan.minutes, growth(self.samples)
        # The watcher at o2 has to wait while o2 is down.
        stalls = {who: stall for who, stall in books.stalls_s.items() if not who.endswith(VICTIMS)}
        logs = [log for log in self.cluster.directory.glob("*.log") if log.stem in self.permanent]
        transfers = sum(log.read_bytes().count(b"fell_behind") for log in logs)
        self.run.fail_if(
            state_transfers=plan.minutes >= 60 and not transfers and "none",
            removals=not self.removals and "none",
            stalls_s={who: stall for who, stall in stalls.items() if stall > plan.stall_s},
            growth=plan.minutes >= LEVEL_MINUTES and grown,
            sparse_history=history_problem(self.history.load, seconds=seconds, least_per_second=CALLERS / TICK_S / 4),
            throughput=len(books.acknowledged) < plan.rate * seconds / 4 and "less than a quarter of the rate",
        )
        self.run.figures |= {
            **self.killer.report(),
            "additions": self.additions,
            "removals": self.removals,
            "state_transfers": transfers,
            "writes": len(books.acknowledged),
            "unknown_writes": len(books.unknown),
            "events": {who: len(seen) for who, seen in books.events.items()},
            "stalls_s": books.stalls_s,
            "median_and_peak_by_third": {
                f"{name} {kind}": ", ".join(f"{median_low(some)}/{max(some)}" if some else "-" for some in thirds)
                for (name, kind), thirds in self.samples.items()
            },
            "growth": grown,
        }
