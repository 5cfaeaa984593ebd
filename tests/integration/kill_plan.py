"""The `kill` plan: repeated `kill -9` under load, with hot swaps in between."""

from __future__ import annotations

import random
import time
from collections import Counter
from itertools import pairwise
from typing import Annotated, Any

import anyio
import msgspec

from bftkit import NotReady, Rejected
from bftkit.admin.operator import Operator
from bftkit.bench.engine_swaps import longest_pause_ms
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.client.reconfigure import SwapRequest
from tests.integration.process_cluster import STORE
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.runner import Plan, Run, load_outcome
from tests.integration.workload import Group, History

ROUND = ("pbft", "hotstuff", "raft", "pbft", "raft", "hotstuff")
"""Each engine follows on each other one once, round and round."""
ALL_ONE_IN = 10
"""One kill in so many is of all members at once."""
SWAP_EVERY = 5
"""Kills from one change of the engine to the next."""
AWAY_S = (0.0, 1.0)
"""Least and longest time that a killed member stays away."""
ANSWERS_BETWEEN = 20
"""Answers to callers between a start and the next kill: whoever is killed has work."""
PAUSES = 5
"""Pauses that are told of."""
STUCK_S = 90.0
"""A cluster that answers nothing for so long while all members run has come to a stop."""
SWAP_S = 30.0
"""How long a change of the engine is waited for."""
RATE = 2_000.0
"""Commands that the load generator has executed each second."""
LONGEST_S = 7_200.0
"""After so long the load ends, whatever is still to be done."""
FULL_RUN = 50
"""A run of so many kills must have met every engine."""
END_S = 180.0
"""How long the load generator may take for its verdict."""


class Stuck(Exception):
    """Nothing is answered any more, although all members run."""


class Killer:
    """Kills members that are at work, one or all at once, and has the engine changed meanwhile."""

    def __init__(self, cluster: ProxiedCluster, history: History, chance: random.Random) -> None:
        self._cluster = cluster
        self._history = history
        self._chance = chance
        self.engine = ROUND[0]
        self.kills: Counter[str] = Counter()
        """By the engine that was at work."""
        self._moments: list[tuple[int, str, str]] = []
        """For each kill, when it was in milliseconds of the monotonic clock, who was killed, and the engine."""
        self.kills_of_all = 0
        self.processes = 0
        """Processes that were killed."""
        self.swaps = 0
        self.refusals: list[str] = []
        """Why changes of the engine did not come about."""

    @property
    def total(self) -> int:
        """How often somebody was killed; all members at once count as one kill."""
        return self.kills.total()

    async def run(self, kills: int) -> None:
        """Kill so many times; Stuck where the cluster does not go on."""
        while self.total < kills:
            await self._until_busy()
            if self.total % ALL_ONE_IN == ALL_ONE_IN - 1:
                await self._kill_all()
            else:
                await self.kill(self._chance.choice(self._cluster.names), self._chance.uniform(*AWAY_S))
        await self._until_busy()

    def report(self) -> dict[str, Any]:
        """Return what was done."""
        return {
            "kills": self.total,
            "kills_of_all": self.kills_of_all,
            "processes_killed": self.processes,
            "engines": dict(self.kills),
            "swaps": self.swaps,
            "swaps_refused": self.refusals,
        }

    async def _until_busy(self) -> None:
        """Wait until callers are answered again."""
        goal = self._history.answers + ANSWERS_BETWEEN
        with anyio.move_on_after(STUCK_S):
            while self._history.answers < goal:
                await anyio.sleep(0.02)
            return
        raise Stuck(f"no {ANSWERS_BETWEEN} answers within {STUCK_S:.0f} s after kill {self.total}")

    async def _until_ready(self, names: list[str]) -> None:
        """Wait until some members have come up: killing one that has not begun proves little."""
        with anyio.move_on_after(STUCK_S):
            while not all(map(self._cluster.is_ready, names)):
                await anyio.sleep(0.05)
            return
        raise Stuck(f"not ready within {STUCK_S:.0f} s after kill {self.total}: {', '.join(names)}")

    async def kill(self, name: str, away_s: float) -> None:
        """Kill a node, and start it again after some time."""
        await self._until_ready([name])
        self.processes += self._cluster.kill(name)
        self._note(name)
        await anyio.sleep(away_s)
        self._cluster.start(name)

    async def _kill_all(self) -> None:
        names = self._cluster.names
        await self._until_ready(names)
        self.processes += sum(self._cluster.pid(name) is not None for name in names)
        self._cluster.kill_all()
        self._note("all")
        self.kills_of_all += 1
        for name in names:
            self._cluster.start(name)

    def _note(self, who: str) -> None:
        self.kills[self.engine] += 1
        self._moments.append((int(time.monotonic() * 1000), who, self.engine))

    def pauses(self, replies_ms: list[int]) -> list[dict[str, Any]]:
        """Return the longest pauses around kills, the longest first, given when commands were answered."""
        found = [(longest_pause_ms(replies_ms, at) or 0, who, engine) for at, who, engine in self._moments]
        return [{"ms": ms, "killed": who, "engine": engine} for ms, who, engine in sorted(found, reverse=True)[:PAUSES]]

    async def change_engines(self) -> None:
        """Change the engine after so many kills each, while the next ones go on, until this is cancelled."""
        while True:
            due = self.total + SWAP_EVERY
            while self.total < due:
                await anyio.sleep(0.05)
            await self.next_engine()

    async def next_engine(self) -> None:
        """Ask for the next engine of `ROUND` until it runs."""
        engine = ROUND[(self.swaps + 1) % len(ROUND)]
        while self.engine != engine:
            await self._change_engine(engine)
            await anyio.sleep(0.2)

    async def _change_engine(self, engine: str) -> None:
        wish = SwapRequest(engine=engine, allow_downgrade=True, allow_missing=True)
        try:
            async with Operator.open(self._cluster.directory, timeout=SWAP_S) as operator:
                await operator.refresh()
                if operator.genesis.config.engine != engine:  # else an earlier wish was fulfilled late
                    await operator.swap(wish, timeout=SWAP_S)
        except NotReady:
            return  # all are down just now
        except Rejected as refusal:
            self.refusals.append(f"{engine} after kill {self.total}: {refusal}")
        else:
            self.engine = engine
            self.swaps += 1


class KillPlan(Plan, frozen=True, kw_only=True):
    """Kill members with SIGKILL while the cluster swaps through all engines.

    Every tenth kill hits all members. The load generator checks that each of its commands was executed exactly once,
    and the history of additional callers must be linearizable. --application must accept the commands of KeyValue.
    """

    kills: int = 300
    seed: int = 1
    replicas: Annotated[int, msgspec.Meta(ge=3)] = 4
    application: str = STORE

    def execute(self, run: Run) -> None:
        cluster = ProxiedCluster(run.directory, engine=ROUND[0], replicas=self.replicas, application=self.application)
        config = LoadConfig(
            client=str(cluster.directory), outstanding=400, rate=RATE, seconds=2.0, settle_s=END_S / 2, hold_s=LONGEST_S
        )
        with run.running(cluster), LoadProcess(config) as load:
            anyio.run(self._execute, run, cluster, load)

    async def _execute(self, run: Run, cluster: ProxiedCluster, load: LoadProcess) -> None:
        await _wait_for(load, "measured", STUCK_S)
        groups = [Group(number, counts=number % 2 == 1) for number in range(4)]
        killer = Killer(cluster, run.history, random.Random(self.seed))
        callers = run.callers(cluster, groups, per_group=3, sessions=4, seed=self.seed)
        async with callers, anyio.create_task_group() as tasks:
            tasks.start_soon(killer.change_engines)
            tasks.start_soon(_log_progress, killer, run)
            try:
                await killer.run(self.kills)
            except Stuck as error:
                run.fail_if(stuck=str(error))
            tasks.cancel_scope.cancel()
        run.figures |= killer.report()
        self.check_coverage(run, killer.kills)
        load.enough()
        await _wait_for(load, "done", END_S)
        done = load.events["done"]
        run.figures |= {
            "acknowledged": done["acknowledged"],
            "longest_pause_ms": max(later - earlier for earlier, later in pairwise(done["replies_ms"])),
            "pauses": killer.pauses(done["replies_ms"]),
        }
        run.check_load(load_outcome(load.events, cluster))
        await run.check_final_state(cluster, groups)

    def check_coverage(self, run: Run, kills_by_engine: dict[str, int]) -> None:
        """Check that all kills took place and, in a full run, that they hit every engine."""
        run.fail_if(
            missing_kills=self.kills - sum(kills_by_engine.values()),
            missing_engines=self.kills >= FULL_RUN and sorted(set(ROUND) - set(kills_by_engine)),
        )


async def _wait_for(load: LoadProcess, awaited: str, seconds: float) -> None:
    """Take the generator's events until one has come; NotReady where it does not come in time."""
    with anyio.move_on_after(seconds):
        while awaited not in load.events:
            if load.next_event(0.0) is None:
                await anyio.sleep(0.05)
        return
    raise NotReady(f"the load generator has not reported {awaited!r} within {seconds:.0f} s")


async def _log_progress(killer: Killer, run: Run) -> None:
    while True:
        await anyio.sleep(10.0)
        run.log(f"{killer.total} kills, {killer.swaps} hot swaps, {len(run.history.operations)} calls")
