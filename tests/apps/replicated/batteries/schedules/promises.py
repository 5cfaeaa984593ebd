"""What the batteries promise, checked after each block and whenever a body under the lock begins."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count
from typing import Any

import anyio
import msgspec

from bftkit.apps.replicated.batteries.dictionary import Dict
from bftkit.apps.replicated.batteries.locks import Lease, Locks
from bftkit.apps.replicated.batteries.queue import Job, Queue
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.model.procedures import procedure_of
from tests.apps.replicated.batteries.timed import Timed, at

LEADER, MAIL = "leader", "mail"
"""The lock of the bodies, and the queue of all jobs. Only these have waiters."""


@dataclass
class _Place:
    """A waiter. If it has responded late, it may have kept its place or not, so its arrival is a range."""

    earliest: int
    latest: int
    claim: timedelta
    called: datetime | None = None

    def may_be_late(self, now: datetime) -> bool:
        return self.called is not None and self.called + self.claim <= now


class _Line:
    """The waiters for a lock or a job, as their commands and their watched query show them."""

    def __init__(self, timed: Timed, is_waiting: Callable[..., bool], name: str) -> None:
        self._timed, self._is_waiting, self._name = timed, is_waiting, name
        self.places: dict[str, _Place] = {}
        self._arrivals = count()

    def join(self, waiter: str, claim: float) -> None:
        known, arrival = self.places.get(waiter), next(self._arrivals)
        latest = arrival if known is None or known.may_be_late(self._timed.last.time) else known.latest
        self.places[waiter] = _Place(known.earliest if known else arrival, latest, timedelta(seconds=claim))

    def serve(self, waiter: str) -> dict[str, _Place]:
        """Remove a waiter or newcomer that has got its turn, and return the punctual waiters that were ahead of it."""
        own, now = self.places.pop(waiter, None), self._timed.last.time
        arrival = own.earliest if own else next(self._arrivals)
        return {key: each for key, each in self.places.items() if each.latest < arrival and not each.may_be_late(now)}

    def forget_order(self) -> None:
        for place in self.places.values():
            place.latest = next(self._arrivals)

    def note_calls(self) -> None:
        for waiter, place in self.places.items():
            if place.called is None and not self._timed.call(self._is_waiting, self._name, waiter):
                place.called = self._timed.last.time


class Promises:
    """Follows the commands and results of all blocks, and the bodies that run under the lock."""

    def __init__(self, timed: Timed) -> None:
        self._timed = timed
        self.counts = Counter[str]()
        self.last_token = self.last_job = 0
        self.jobs: dict[int, tuple[datetime, str]] = {}
        """For each job without an acknowledgement: when it is due, and the worker that has taken it."""
        self._leases: dict[str, Lease] = {}
        self._keys: dict[str, tuple[str, datetime | None]] = {}
        self._holders, self._workers = _Line(timed, Locks.awaits_lock, LEADER), _Line(timed, Queue.awaits_job, MAIL)
        self._passed: dict[str, _Place] = {}
        """The waiting workers that have seen a later one get a job in this block."""
        self._running: int | None = None
        self._last_body = 0

    @property
    def _now(self) -> datetime:
        return self._timed.last.time

    # --- Bodies ------------------------------------------------------------------------------------------------------

    def body_begins(self, token: int) -> None:
        assert self._running is None, f"the bodies of the tokens {self._running} and {token} overlap"
        assert token > self._last_body, f"a body has the token {token} after one with {self._last_body}"
        self._running = self._last_body = token
        self._require_lease_of_body()

    def body_ends(self) -> None:
        self._running = None
        self.counts["bodies"] += 1

    def _require_lease_of_body(self) -> None:
        """Stricter than waiting for an overlap: once the lease is over, only luck keeps the next body from starting."""
        if self._running is not None:
            lease = self._lease(LEADER)
            assert lease and lease.token == self._running, f"the body of the token {self._running} outlasts its lease"

    # --- Commands ----------------------------------------------------------------------------------------------------

    def on_block(self, commands: list[bytes], results: list[Result]) -> None:
        self.counts["blocks"] += 1
        self._passed = {}
        for command, result in zip(commands, results, strict=True):
            name, *arguments = msgspec.msgpack.decode(command)
            assert not isinstance(result, CommandFailure), f"{name}{tuple(arguments)} has failed: {result!r}"
            method = next(getattr(owner, name) for owner in (Locks, Queue, Dict) if hasattr(owner, name))
            getattr(self, f"_on_{name}")(procedure_of(method).decode_result(result), *arguments)
        self._require_lease_of_body()
        self._holders.note_calls()
        self._workers.note_calls()
        for worker, place in self._passed.items():
            assert place.called or self._workers.places.get(worker) is not place, f"the worker {worker} is overtaken"

    def _lease(self, name: str) -> Lease | None:
        lease = self._leases.get(name)
        return lease if lease is not None and self._now < lease.until else None

    def _on_acquire(
        self, got: Lease | None, name: str, holder: str, ttl: float, grace: float = 0, claim: float = 0
    ) -> None:
        if (held := self._lease(name)) is not None:
            self._on_renew(got, name, held.token if held.holder == holder else -1, ttl)
        elif got is None:
            has_queue = name == LEADER and self._holders.places.keys() - {holder}
            assert has_queue, f"the lock {name} is free, and is not granted"
        else:
            assert got.token > self.last_token, f"the token {got.token} follows {self.last_token}"
            self._leases[name], self.last_token = got, got.token
            if name == LEADER:
                self.counts["locks after waiting"] += holder in self._holders.places
                self.counts["leases that had ended"] += got.until < at(anyio.current_time())
                assert not (ahead := self._holders.serve(holder)), f"the holder {holder} overtakes {[*ahead]}"
        if got is None and claim:
            self._holders.join(holder, claim)

    def _on_renew(self, got: Lease | None, name: str, token: int, ttl: float, grace: float = 0) -> None:
        held = self._lease(name)
        if held is None or held.token != token:
            assert got is None, f"{got} is granted while the lock {name} has {held}"
            return
        assert got and got.token == token and got.until >= held.until, f"{held} is renewed as {got}"
        self._leases[name] = got

    def _on_release(self, is_released: bool, name: str, token: int) -> None:
        held = self._lease(name)
        assert is_released == (held is not None and held.token == token), f"{token} releases {held}: {is_released}"
        if is_released:
            del self._leases[name]

    def _on_abandon_lock(self, _: None, name: str, holder: str) -> None:
        self.counts["cancelled callers"] += 1
        self._holders.places.pop(holder, None)
        if (held := self._lease(name)) is not None and held.holder == holder:
            del self._leases[name]

    def _on_push(self, number: int, queue: str, payload: str) -> None:
        assert number > self.last_job, f"the job {number} follows {self.last_job}"
        self.jobs[number], self.last_job = (self._now, ""), number

    def _on_take(
        self, job: Job | None, queue: str, ttl: float, grace: float = 0, worker: str = "", claim: float = 0
    ) -> None:
        due = [number for number, (time, _) in self.jobs.items() if time <= self._now]
        if job is None:
            assert not due or self._workers.places.keys() - {worker}, f"the jobs {due} are lost"
            if claim:
                self._workers.join(worker, claim)
            return
        if not worker or job.number not in self.jobs or self.jobs[job.number][1] != worker:
            assert job.number in due, f"the job {job.number} is delivered while it is done, or with another worker"
            self.counts["jobs after waiting"] += worker in self._workers.places
            self.counts["redeliveries"] += job.deliveries > 1
            self._passed |= self._workers.serve(worker)
        self._workers.places.pop(worker, None)
        assert job.due >= self._now + timedelta(seconds=ttl), f"the job {job.number} is due too early"
        self.jobs[job.number] = job.due, worker

    def _on_ack(self, was_there: bool, number: int) -> None:
        job = self.jobs.pop(number, None)
        assert was_there == (job is not None), f"the job {number} was lost, or done twice"
        if job is not None and job[0] <= self._now:
            self._workers.forget_order()  # the worker that was offered this job gets no offer from a later worker

    def _on_abandon_job(self, _: None, queue: str, worker: str) -> None:
        self.counts["cancelled callers"] += 1
        self._workers.places.pop(worker, None)
        self.jobs |= {number: (self._now, "") for number, (_, owner) in self.jobs.items() if owner == worker}

    def _on_put_for(self, until: datetime, key: str, value: str, ttl: float, grace: float = 0) -> None:
        self._keys[key] = value, until

    def _on_put(self, _: Any, key: str, value: str) -> None:
        self._keys[key] = value, None

    def _on_swap(self, found: str | None, key: str, expected: str | None, value: str) -> None:
        present, until = self._keys.get(key, (None, None))
        present = present if until is None or self._now < until else None
        assert found == present, f"the key {key} has {found}, not {present}"
        if found == expected:
            self._keys[key] = value, None
