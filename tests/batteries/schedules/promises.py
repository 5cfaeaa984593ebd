"""What the agreed time and the batteries promise, checked at each block that a simulated group executes first."""

from datetime import datetime, timedelta
from typing import Any

import msgspec

from bftkit.app.execution.blocks import BlockHeader, milliseconds_of
from bftkit.app.execution.requests import CommandFailure, Result
from bftkit.app.typed.procedures import procedure_of
from bftkit.batteries.dictionary import Dict
from bftkit.batteries.locks import Lease, Locks
from bftkit.batteries.queue import Job, Queue
from bftkit.core.batch import CommittedBatch
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.replication.replica.time.readings import FRESH_PERIODS
from bftkit.testing.checks.safety import Violation
from bftkit.testing.checks.tagged_machine import TAG_BYTES
from bftkit.testing.sim.wall_clock import BEGINNING_MS
from bftkit.testing.sim.world import World

EPSILON_MS = 50
"""How far a good clock is from the true time."""
DELAY_MS = 200
"""More than a message takes in a healed group, and than monotonic clocks drift while readings serve."""
LEADER = "leader"
"""The lock of the bodies."""


def expect(holds: object, otherwise: str) -> None:
    if not holds:
        raise Violation(otherwise)


class Promises:
    """Follows the commands and results of the log, and the bodies that run under the lock."""

    def __init__(self) -> None:
        self.skipped_ms = 0
        """True time that has passed without events."""
        self.has_good_clocks = True
        """Whether all members but f were good in each epoch. A change may shrink a group around a wrong clock."""
        self.blocks = self.bodies = self.stale_grants = self.last_token = self.last_job = 0
        self.jobs: dict[int, datetime] = {}
        """When each job without an acknowledgement is due."""
        self.events: dict[int, list[bytes]] = {}
        """What each block must have emitted, by its height."""
        self._header, self._epoch = BlockHeader(), -1
        self._leases: dict[str, Lease] = {}
        self._waiters: set[tuple[str, str]] = set()
        """The locks and holders that may be in a queue."""
        self._keys: dict[str, tuple[str, datetime | None]] = {}
        self._running: int | None = None
        self._last_body = 0
        self._submitted_ms: dict[bytes, int] = {}

    def watch(self, world: World) -> None:
        """Follow the reference machine of a world, which executes each block once, as soon as any member has."""
        self._world, execute = world, world.reference.execute
        self.settings: ReplicaSettings = world.settings
        """Those of the newest block."""

        def execute_and_check(batch: CommittedBatch) -> list[Result]:
            results = execute(batch)
            self._on_block(batch, results)
            return results

        world.reference.execute = execute_and_check

    @property
    def true_ms(self) -> int:
        return BEGINNING_MS + self.skipped_ms + self._world.events.now_us // 1_000

    # -- bodies -------------------------------------------------------------------------------------

    def body_begins(self, token: int) -> None:
        if self.has_good_clocks:
            expect(self._running is None, f"the bodies of the tokens {self._running} and {token} overlap")
            expect(token > self._last_body, f"a body has the token {token} after one with {self._last_body}")
        self._running = self._last_body = token
        self._expect_lease_of_body()

    def body_ends(self) -> None:
        self._running = None
        self.bodies += 1

    def _expect_lease_of_body(self) -> None:
        """Stricter than waiting for an overlap: once the lease is over, only luck keeps the next body from starting."""
        if self._running is not None and self.has_good_clocks:
            lease = self._lease(LEADER)
            expect(lease and lease.token == self._running, f"the body of the token {self._running} outlasts its lease")

    # -- time ---------------------------------------------------------------------------------------

    def submitted(self, command: bytes) -> None:
        if self.skipped_ms:  # before that, a reading may be under way for any time
            self._submitted_ms[command] = self.true_ms

    def _on_block(self, batch: CommittedBatch, results: list[Result]) -> None:
        self.blocks += 1
        if batch.epoch != self._epoch:
            self._epoch = batch.epoch
            every = (node.replica.settings for node in self._world.nodes if node.honest and node.alive)
            self.settings = next(each for each in every if each.epoch >= batch.epoch)
            self.has_good_clocks &= self._wrong_clocks() <= self.settings.membership.quorum.faults
        expect(batch.time_ms >= self._header.time_ms, f"the time goes back at height {batch.height}")
        self._header = BlockHeader.of(batch)
        if self.has_good_clocks:
            early_ms = batch.time_ms - self.true_ms
            expect(early_ms <= EPSILON_MS, f"the time of height {batch.height} is {early_ms} ms early")
            self._expect_recent(batch)
        self.events[batch.height] = []
        for command, result in zip(batch.commands, results, strict=True):
            name, *arguments = msgspec.msgpack.decode(command[TAG_BYTES:])
            expect(not isinstance(result, CommandFailure), f"{name}{tuple(arguments)} has failed: {result!r}")
            method = next(getattr(owner, name) for owner in (Locks, Queue, Dict) if hasattr(owner, name))
            getattr(self, f"_on_{name}")(procedure_of(method).decode_result(result), *arguments)
        self.events[batch.height].append(b"end of %d" % batch.height)
        self._expect_lease_of_body()

    def _wrong_clocks(self) -> int:
        members = self._world.nodes[: len(self.settings.membership)]
        return sum(not (node.honest and node.wall_clock.is_good) for node in members)

    def _expect_recent(self, batch: CommittedBatch) -> None:
        """Check the time of a correct origin that has heard f + 1 good members."""
        settings, nodes = self.settings, self._world.nodes
        sent_ms = max((self._submitted_ms.get(command, 0) for command in batch.commands), default=0)
        is_correct = any(node.honest and node.first.membership.name(node.index) == batch.origin for node in nodes)
        if is_correct and (settings.distrusts or not self._wrong_clocks()):
            serve_ms = FRESH_PERIODS * settings.limits.clock_ms * (1 if settings.distrusts else 2)
            late_ms = sent_ms - batch.time_ms
            expect(late_ms <= EPSILON_MS + serve_ms + DELAY_MS, f"height {batch.height} is {late_ms} ms late")

    # -- commands -----------------------------------------------------------------------------------

    def _lease(self, name: str) -> Lease | None:
        lease = self._leases.get(name)
        return lease if lease is not None and self._header.time < lease.until else None

    def _on_acquire(
        self, got: Lease | None, name: str, holder: str, ttl: float, grace: float = 0, claim: float = 0
    ) -> None:
        held = self._lease(name)
        self._waiters.discard((name, holder))
        has_queue = any(lock == name for lock, _ in self._waiters)
        if got is None and claim:
            self._waiters.add((name, holder))
        if held is not None:
            self._on_renew(got, name, held.token if held.holder == holder else -1, ttl)
            return
        if got is None:
            expect(has_queue, f"the lock {name} is free, and is not granted")
            return
        expect(got.token > self.last_token, f"the token {got.token} follows {self.last_token}")
        self._leases[name], self.last_token = got, got.token
        self.stale_grants += name == LEADER and milliseconds_of(got.until) < self.true_ms

    def _on_renew(self, got: Lease | None, name: str, token: int, ttl: float, grace: float = 0) -> None:
        held = self._lease(name)
        if held is None or held.token != token:
            expect(got is None, f"{got} is granted while the lock {name} has {held}")
            return
        expect(got and got.token == token and got.until >= held.until, f"{held} is renewed as {got}")
        self._leases[name] = got

    def _on_release(self, is_released: bool, name: str, token: int) -> None:
        held = self._lease(name)
        expect(is_released == (held is not None and held.token == token), f"{token} releases {held}: {is_released}")
        if is_released:
            del self._leases[name]

    def _on_abandon_lock(self, _: None, name: str, holder: str) -> None:
        self._waiters.discard((name, holder))
        if (held := self._lease(name)) is not None and held.holder == holder:
            del self._leases[name]

    def _on_push(self, number: int, queue: str, payload: str) -> None:
        expect(number > self.last_job, f"the job {number} follows {self.last_job}")
        self.jobs[number], self.last_job = self._header.time, number

    def _on_take(self, job: Job | None, queue: str, ttl: float, *defaults: Any) -> None:
        due = [number for number, time in self.jobs.items() if time <= self._header.time]
        if job is None:
            expect(not due, f"the jobs {due} are lost")
        else:
            expect(job.number in due, f"the job {job.number} is delivered while it is done, or with another worker")
            self.jobs[job.number] = self._header.time + timedelta(seconds=ttl)

    def _on_ack(self, was_there: bool, number: int) -> None:
        expect(was_there == (self.jobs.pop(number, None) is not None), f"the job {number} was lost, or done twice")

    def _on_put_for(self, until: datetime, key: str, value: str, ttl: float, grace: float = 0) -> None:
        self._keys[key] = value, until

    def _on_put(self, _: Any, key: str, value: str) -> None:
        self._keys[key] = value, None
        self.events[self._header.height].append(value.encode())

    def _on_swap(self, found: str | None, key: str, expected: str | None, value: str) -> None:
        present, until = self._keys.get(key, (None, None))
        present = present if until is None or self._header.time < until else None
        expect(found == present, f"the key {key} has {found}, not {present}")
        if found == expected:
            self._keys[key] = value, None
