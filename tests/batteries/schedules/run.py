"""One schedule of the batteries: the real `Lock` in a simulated group whose clocks drift, jump and lie.

Two machines compete for a lock while the faults of the profile `clocks` strike, and other clients use leases, keys and
jobs at random. The group heals, and is idle for an hour. Then the machines compete again, through a Byzantine origin if
there is one, and a worker takes all jobs. Wrong clocks and Byzantine members stay so to the end. All the
while, a subscriber reads the events of the blocks.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import cache
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import anyio
import anyio.to_thread
import msgspec

from bftkit import NotReady, OutcomeUnknown, Rejected, Replicated, command, emit, encode_call, end_of_block, query
from bftkit.app.execution.user_code import near_fixed_depth
from bftkit.app.typed import timers
from bftkit.batteries import _waiters, _waiting, lock
from bftkit.batteries.dictionary import Dict
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Queue
from bftkit.testing.checks.safety import Violation
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.sim.workload import Workload
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import CHECK_EVERY, RUN_STACK_DEPTH, liveness_bound_ms, settle
from tests.batteries.schedules.caller import Caller
from tests.batteries.schedules.histories import History
from tests.batteries.schedules.promises import EPSILON_MS, LEADER, Promises, expect
from tests.batteries.schedules.subscriber import Subscriber
from tests.batteries.schedules.virtual_loop import VirtualLoop

HOUR_MS = 3_600_000
DAYS_S = 3 * 86_400
MARGIN_MS = 150
"""Of the locks. A holder's clock is less than this behind the good clocks of the members."""
BODIES_AFTER_THE_HOUR = 2


def run_seed(engine: str, seed: int) -> tuple[str | None, Counter[str]]:
    """Return the broken promise of a schedule or None, and counts of what has happened in it."""
    holders = count()
    with (
        patch.object(lock, "secrets", SimpleNamespace(token_hex=lambda _: str(next(holders)))),
        patch.object(lock, "_log", logging.Logger("quiet", logging.ERROR)),  # not the program's
        patch.object(_waiting, "_log", lock._log),
        patch.object(_waiters, "LATE_S", 1.0),  # a schedule waits only seconds for its timers
        patch.object(anyio.to_thread, "run_sync", _without_a_thread),
        # With the usual bound, timers would never be late.
        patch.object(timers, "TIMERS_PER_BLOCK", 1 if seed % 3 == 1 else timers.TIMERS_PER_BLOCK),
    ):
        schedule, problem = Schedule(engine, seed), None
        try:
            near_fixed_depth(Schedule.run, schedule, RUN_STACK_DEPTH)
        except Violation as violation:
            problem = str(violation)
        finally:
            schedule.close()
    return problem, schedule.counts


async def _without_a_thread(function: Callable[..., Any], *arguments: Any, limiter: object) -> Any:
    return function(*arguments)


@cache
def _application(*methods: Any) -> type[Replicated]:
    """Return a class for these methods of the batteries: interfaces are cached, and a mutant replaces methods."""

    class Counted(Dict):
        __annotations__ = {"locks": type("Locks", (Locks,), {}), "queue": type("Queue", (Queue,), {}), "blocks": int}
        blocks = 0

        @end_of_block
        def count(self) -> None:
            self.blocks += 1
            emit(b"end of %d" % self.blocks)

        @end_of_block
        def fail(self) -> None:
            self.blocks += 1
            emit(b"undone")
            raise Rejected("this changes nothing")

        @command
        def put(self, key: str, value: str) -> None:
            super().put(key, value)
            emit(value.encode())

        @query
        def counted(self) -> int:
            return self.blocks

    return Counted


class Schedule:
    def __init__(self, engine: str, seed: int) -> None:
        self._random = random = Random(f"{seed}/batteries")
        self.promises, self.counts = Promises(), Counter[str]()
        # Faults of sessions and of the size of a run are left to the other schedules.
        profile = msgspec.structs.replace(
            profile_of("clocks", seed, allow_adversary=False),
            clients=1, envelopes=8, think_ms=200, reads=0, two_faced=0, max_sessions=0,
            session_reply_bytes=0, real_signatures=False,
        )  # fmt: skip
        methods = (each for owner in (Dict, Locks, Queue) for each in vars(owner).values() if callable(each))
        self._class: Any = _application(*methods)
        workload = Workload(self._class, self._any_command)
        replicas = 3 if engine == "raft" else 4
        self.world = world = World(seed, profile, engine=engine, replicas=replicas, workload=workload)
        self.promises.watch(world)
        for node in world.nodes:
            node.wall_clock.keep_within(EPSILON_MS)
        self._liars = [node.index for node in world.nodes if not node.honest]
        behind = (MARGIN_MS - EPSILON_MS - 1, 0, -EPSILON_MS)
        self._histories = histories = [History(node, Random(f"{seed}/{node.instance}")) for node in world.nodes]
        self._machines = [
            Caller(world, histories, self.promises, name, behind_ms=random.choice(behind)) for name in "AB"
        ]
        self._subscriber = Subscriber(histories, self.promises, Random(f"{seed}/subscriber"))
        self._loop = VirtualLoop(world.events)  # type: ignore[abstract]
        self._tasks: list[asyncio.Task[None]] = []
        self._scopes: list[anyio.CancelScope] = []
        self._following = [self._loop.create_task(self._subscriber.follow())]

    def run(self) -> None:
        """Raise Violation if a promise is broken."""
        world, promises = self.world, self.promises
        world.start()
        self._start_machines()
        self._advance(world.context.drawn.duration_ms)
        self._stop_machines()
        settle(world)
        self.counts.update({"schedules": 1, "bodies under faults": promises.bodies, "swaps": world.checkers.swaps})
        self.counts.update({"with a wrong clock": world.hits["wrong_clocks"], "with a liar": bool(self._liars)})
        if not world.may_halt:
            if promises.has_good_clocks and self._has_time():
                self._run_after_an_hour()
            self._read_to_the_end()
        self._collect_tasks()

    def _run_after_an_hour(self) -> None:
        promises = self.promises
        self._idle_for_an_hour()
        before, stale = promises.bodies, promises.stale_grants
        self._lie_to_the_machines()
        self._start_machines()
        self._expect("no body runs after the hour", lambda: promises.bodies >= before + BODIES_AFTER_THE_HOUR)
        self._stop_machines()
        self.counts["leases granted an hour late"] += promises.stale_grants - stale
        self._machines[0].origin = None
        self._start(self._take_all_jobs(self._machines[0]))
        if timers.TIMERS_PER_BLOCK == 1:
            self._start(self._overtake_a_timer(self._machines[0]))
        self._expect("jobs are not delivered", lambda: not self._tasks)
        self.counts.update({"bodies after the hour": promises.bodies - before, "jobs": promises.last_job})

    def _read_to_the_end(self) -> None:
        """Expect that the subscriber reads all blocks, except those that fewer than f + 1 correct members have kept."""
        subscriber, last = self._subscriber, self.promises.blocks

        def has_read_all() -> bool:
            weak, members = self.promises.settings.membership.quorum.weak, self._members()
            kept = sum(each.has(subscriber.last_read + 1) for each in self._histories if each.node in members)
            if subscriber.last_read < last and kept < weak and all(node.executor.height >= last for node in members):
                self.counts["blocks that too few have kept"] += 1
                subscriber.skip_one()
            return subscriber.last_read >= last

        self._expect("a subscriber does not get the next block", has_read_all)
        self.counts["events seen"] += subscriber.events

    def close(self) -> None:
        """End the tasks that a violation has left, without any further event of the group."""
        self.promises.has_good_clocks = False
        for node in self.world.nodes:
            node.run_event = lambda function, arguments: None
        self._tasks += [task for tasks in self._lasting_tasks() for task in tasks]
        for task in self._tasks:
            task.cancel()
        self.world.events.run(self.world.events.now_us + HOUR_MS, lambda: all(task.done() for task in self._tasks))
        for task in self._tasks:
            task.cancelled() or task.exception()

    # -- phases -------------------------------------------------------------------------------------

    def _has_time(self) -> bool:
        """Return whether f + 1 good members are left: some may have stopped permanently."""
        members = self._members()
        good = sum(node.wall_clock.is_good for node in members)
        return all(good > node.replica.settings.membership.quorum.faults for node in members)

    def _members(self) -> list[Any]:
        world = self.world
        return [node for node in world.nodes if node.honest and node.alive and world.checkers.is_member(node.index)]

    def _idle_for_an_hour(self) -> None:
        """Wait until nothing is due within the hour, and move the true time on with all wall clocks."""
        world, promises = self.world, self.promises

        def is_idle() -> bool:
            due = (node.executor.next_due_ms for node in self._members())
            is_done = all(client.done for client in world.clients)
            return is_done and all(time_ms is None or time_ms > promises.true_ms + 2 * HOUR_MS for time_ms in due)

        self._expect("timers do not run in an idle group", is_idle)
        self._advance(world.settings.limits.clock_ms)  # for batches with repetitions of commands that were answered
        self._expect("timers do not run in an idle group", is_idle)
        promises.skipped_ms, blocks = HOUR_MS, promises.blocks
        for node in world.nodes:
            node.wall_clock.skip(HOUR_MS)
        self._advance(3 * world.settings.limits.clock_ms)
        # Some batches may still have been under way.
        made = promises.blocks - blocks
        expect(self._liars or made <= len(world.nodes), f"an idle group has made {made} blocks")

    def _lie_to_the_machines(self) -> None:
        """Send their commands to a Byzantine member, if there is one, which leaves the time out of all its batches."""
        for node in self.world.nodes:
            if node.alive and not node.honest:
                none = SimpleNamespace(keep_fresh=lambda since: True, time_ms=0, agreed_ms=0, highest=())
                node.replica.dissemination._readings = none
                for machine in self._machines:
                    machine.origin = node.index

    def _lasting_tasks(self) -> list[list[asyncio.Task[None]]]:
        return [self._following, *(each.requests for each in (self._subscriber, *self._machines))]

    def _collect_tasks(self) -> None:
        """Remove the tasks that have ended, and raise what they have raised."""
        for tasks in (self._tasks, *self._lasting_tasks()):
            for task in [task for task in tasks if task.done()]:
                tasks.remove(task)
                task.result()

    def _advance(self, duration_ms: int, until: Callable[[], bool] = lambda: False) -> bool:
        def stop() -> bool:
            self._collect_tasks()
            return until()

        events = self.world.events
        return stop() or events.run(events.now_us + 1_000 * duration_ms, stop, CHECK_EVERY) or stop()

    def _expect(self, otherwise: str, until: Callable[[], bool]) -> None:
        expect(self._advance(2 * liveness_bound_ms(self.world), until), otherwise)

    # -- what the clients do ------------------------------------------------------------------------

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._tasks.append(self._loop.create_task(work))

    def _start_machines(self) -> None:
        for machine in self._machines:
            self._start(self._compete(machine))

    def _stop_machines(self) -> None:
        while self._scopes:
            self._loop.call_soon(self._scopes.pop().cancel)
        self._expect("a cancelled Lock does not end", lambda: not self._tasks)

    async def _compete(self, machine: Caller) -> None:
        random, ttl = self._random, 0.5 + 2 * self.world.settings.limits.clock_ms / 1_000
        with anyio.CancelScope() as scope:
            self._scopes.append(scope)
            while True:
                try:
                    async with lock.Lock(machine, LEADER, ttl=ttl, margin=MARGIN_MS / 1_000, clock=machine) as lease:
                        self.promises.body_begins(lease.token)
                        try:
                            if random.random() < 0.4:
                                machine.cut_off(1.5 * ttl)
                                await anyio.sleep(2 * ttl)
                            await anyio.sleep(random.uniform(0, ttl / 2))
                        finally:
                            self.promises.body_ends()
                except lock.LockLost:
                    self.counts["leases lost"] += 1
                await anyio.sleep(random.uniform(0, ttl / 2))

    async def _take_all_jobs(self, worker: Caller) -> None:
        """Take jobs until none is due; `Promises` knows which ones must come. Then see that each block ran the hook."""
        while True:
            with suppress(NotReady, OutcomeUnknown):
                if await worker.call(Queue.take, "mail", DAYS_S) is None:
                    break
        blocks = self.promises.blocks
        while True:
            with suppress(NotReady):
                if await worker.call(self._class.counted) >= blocks:
                    return

    async def _overtake_a_timer(self, machine: Caller) -> None:
        """Ask for a lock again and again while the timer of its lease waits behind others."""

        async def call(*arguments: Any) -> Any:
            with suppress(NotReady, OutcomeUnknown):
                return await machine.call(*arguments)

        async with anyio.create_task_group() as tasks:
            for key in "abc":
                tasks.start_soon(call, Dict.put_for, key, "", 0.01)
            tasks.start_soon(call, Locks.acquire, "late", "a", 0.01)
        for _ in range(5):
            if await call(Locks.acquire, "late", "b", 0.01):
                return

    def _any_command(self, random: Random) -> bytes:
        promises, ttl, holder = self.promises, random.choice((0.02, 0.02, 0.1, 0.5)), random.choice("ab")
        token, value = promises.last_token - random.randrange(2), str(random.randrange(1_000))
        method, *arguments = random.choice(
            (
                *2 * [(Locks.acquire, "other", holder, ttl), (Dict.swap, "key", "", value)],
                *2 * [(Dict.put_for, "key", value, ttl)],
                (Locks.renew, "other", token, ttl),
                (Locks.release, "other", token),
                (Queue.push, "mail", value),
                (Queue.take, "mail", ttl),
                (Queue.ack, promises.last_job - 1),
                (Dict.put_for, "far", value, DAYS_S),
                (Dict.put, "key", value),
            )
        )
        return encode_call(method, *arguments)
