"""So many `kill -9` under load, with changes of the engine in between, and what came of every command.

Two kinds of clients are at work. The load generator, a process of its own, has envelopes of commands executed at a
steady rate, goes on asking until each has an outcome, and compares its books with the state in the end: what was lost,
and what was executed twice. Beside it, callers read, write, compare and add on keys that they share; their history is
judged.

The report is one JSON document:

``kills``, ``kills_of_all``     how often somebody was killed, and how many of these were all members at once
``processes_killed``            how many processes that makes
``engines``                     the kills by the engine that was at work
``swaps``, ``swaps_refused``    changes of the engine; why others did not come about, and were asked for again
``acknowledged``                commands of the load generator that were answered
``lost``, ``executed_twice``    how many of them the state lacks, or holds more often than once
``unknown``                     how many have no outcome in the end
``longest_pause_s``, ``pauses`` longest time without any answer; the longest ones around kills, in milliseconds
``tls``, ``fsync``              whether all members say that they use TLS, and synced to a disk
``calls``, ``histories``        calls of the callers, and the keys that they share: each has a history
``linearizable``, ``reason``    whether there is an order of all calls, and why not
``unread``                      keys that nobody could read in the end
``equal_state``                 whether all members have the same state in the end
``wrong``, ``invalid``          what members may not say, or ended with; why the run proves nothing
``ok``                          whether all was done, and is well
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import anyio

from bftkit import Client, NotReady, Rejected
from bftkit.admin.operator import Operator
from bftkit.bench.engine_swaps import longest_pause_ms
from bftkit.bench.load.environment import syncs_to_disk
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.bench.report.summary import all_synced, all_use_tls
from bftkit.client.reconfigure import SwapRequest
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.workload import Group, History, Worker, equal_states, read_back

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
GROUPS = 4
WORKERS = 3
"""Workers in each group of callers that share keys."""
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
            async with Operator.open(self._cluster.folder, timeout=SWAP_S) as operator:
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


def kill_many(folder: Path, kills: int, seed: int, say: Callable[[str], None], **how: Any) -> dict[str, Any]:
    """Kill members of a new cluster so many times; return what is to be reported."""
    cluster = ProxiedCluster(folder, engine=ROUND[0], **how)
    config = LoadConfig(
        client=str(cluster.folder), outstanding=400, rate=RATE, seconds=2.0, settle_s=END_S / 2, hold_s=LONGEST_S
    )
    began = time.monotonic()
    with cluster, LoadProcess(config) as load:
        report = anyio.run(_kill_many, cluster, load, kills, random.Random(seed), say)
    return {"seconds": round(time.monotonic() - began, 1), **report, "ok": is_good(report, kills)}


async def _kill_many(
    cluster: ProxiedCluster, load: LoadProcess, kills: int, chance: random.Random, say: Callable[[str], None]
) -> dict[str, Any]:
    await _wait_for(load, "measured", STUCK_S)
    history, over = History(), anyio.Event()
    groups = [Group(number, number % 2 == 1) for number in range(GROUPS)]
    killer, problem = Killer(cluster, history, chance), ""
    async with Client.open(cluster.folder, sessions=4) as client, anyio.create_task_group() as callers:
        for number in range(GROUPS * WORKERS):
            worker = Worker(number, groups[number % GROUPS], history, random.Random(chance.random()))
            callers.start_soon(worker.work, client, over)
        async with anyio.create_task_group() as beside:
            beside.start_soon(killer.change_engines)
            beside.start_soon(_tell, killer, history, say)
            try:
                await killer.run(kills)
            except Stuck as error:
                problem = str(error)
            beside.cancel_scope.cancel()
        over.set()
    load.enough()
    try:
        await _wait_for(load, "done", END_S)
    except NotReady as error:
        problem = problem or str(error)
    async with Client.open(cluster.folder, sessions=4, open_timeout_s=STUCK_S) as client:
        equal = await equal_states(client)
        await read_back(client, history, groups)
    cluster.ended()
    replies_ms = load.events.get("done", {}).get("replies_ms", [])
    return {
        **_accounts(load.events, on_disk=syncs_to_disk(cluster.folder)),
        "pauses": killer.pauses(replies_ms),
        **killer.report(),
        **_judged(history),
        "equal_state": equal,
        "wrong": [*cluster.unexcused, *cluster.complaints()][:20],
        "invalid": problem,
    }


def _accounts(events: dict[str, dict[str, Any]], *, on_disk: bool) -> dict[str, Any]:
    """Return what the load generator knows: nothing, where it did not come to its end."""
    if "done" not in events:
        return dict.fromkeys(("acknowledged", "lost", "executed_twice", "unknown", "longest_pause_s", "tls", "fsync"))
    done = events["done"]
    verdict = done["verdict"]
    return {
        "acknowledged": done["acknowledged"],
        "lost": verdict["lost"],
        "executed_twice": verdict["duplicated"],
        "unknown": verdict["unknown"],
        "longest_pause_s": max(later - earlier for earlier, later in pairwise(done["replies_ms"])) / 1000,
        "tls": all_use_tls(done["status"]),
        "fsync": on_disk and all_synced(events["measured"]["before"], done["status"]),
    }


def _judged(history: History) -> dict[str, Any]:
    """Return what the callers' history says."""
    verdict = history.judge()
    return {
        "calls": len(history.load),
        "histories": len({one.key for one in history.operations}),
        "linearizable": verdict.linearizable,
        "reason": verdict.reason,
        "unread": history.unread,
    }


def is_good(report: dict[str, Any], kills: int) -> bool:
    """Say whether a run has done what it was to do, and nobody could tell."""
    nothing = ("lost", "executed_twice", "unknown", "unread")
    everything = ("linearizable", "equal_state", "tls", "fsync")
    enough = report["kills"] >= kills and (kills < FULL_RUN or len(report["engines"]) == len(set(ROUND)))
    clean = not report["wrong"] and not report["invalid"]
    return enough and clean and all(report[name] == 0 for name in nothing) and all(report[name] for name in everything)


async def _wait_for(load: LoadProcess, awaited: str, seconds: float) -> None:
    """Take the generator's events until one has come; NotReady where it does not come in time."""
    with anyio.move_on_after(seconds):
        while awaited not in load.events:
            if load.next_event(0.0) is None:
                await anyio.sleep(0.05)
        return
    raise NotReady(f"the load generator has not reported {awaited!r} within {seconds:.0f} s")


async def _tell(killer: Killer, history: History, say: Callable[[str], None]) -> None:
    began = time.monotonic()
    while True:
        await anyio.sleep(10.0)
        passed, calls = time.monotonic() - began, len(history.operations)
        say(f"{passed:6.0f} s  {killer.total} kills, {killer.swaps} changes of engine, {calls} calls")
