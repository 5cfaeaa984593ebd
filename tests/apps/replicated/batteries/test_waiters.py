"""The replicated queues of waiters, compared with a list."""

from random import Random
from unittest.mock import patch

import pytest

from bftkit import Rejected
from bftkit.apps.replicated.batteries.locks import Locks
from bftkit.apps.replicated.batteries.queue import Queue
from bftkit.cli.options import to_command
from tests.apps.replicated.batteries.timed import Timed, at
from tests.apps.replicated.words import printed

TTL_S, CLAIM_S = 3_600, 4


class LockTurns:
    """A lock that is held at first."""

    abandon, awaits = staticmethod(Locks.abandon_lock), staticmethod(Locks.awaits_lock)

    def __init__(self) -> None:
        self.timed, self._token = Timed(Locks), 0
        self.table = self.timed.application.lock_waiters
        self.attempt("first holder")

    def attempt(self, waiter: str, claim: float = CLAIM_S) -> bool:
        if lease := self.timed.call(Locks.acquire, "a", waiter, TTL_S, 0, claim):
            assert (lease.token, lease.until) == (self._token + 1, at(self.timed.seconds + TTL_S))
            self._token = lease.token
        return lease is not None

    def supply(self) -> bool:
        return self.timed.call(Locks.release, "a", self._token)


class JobTurns:
    """A job queue that is empty at first."""

    abandon, awaits = staticmethod(Queue.abandon_job), staticmethod(Queue.awaits_job)

    def __init__(self) -> None:
        self.timed = Timed(Queue)
        self.table = self.timed.application.job_waiters

    def attempt(self, waiter: str, claim: float = CLAIM_S) -> bool:
        if job := self.timed.call(Queue.take, "a", TTL_S, 0, waiter, claim):
            assert (job.deliveries, job.due) == (1, at(self.timed.seconds + TTL_S))
            assert self.timed.call(Queue.ack, job.number)
        return job is not None

    def supply(self) -> bool:
        return bool(self.timed.call(Queue.push, "a", ""))


both = pytest.mark.parametrize("kind", [LockTurns, JobTurns])


class Model:
    """A list of waiters, of which the first `free` may take a turn."""

    def __init__(self, turns: LockTurns | JobTurns) -> None:
        self.turns, self.line, self.dead = turns, list[str](), set[str]()
        self.free = self.served = self.responses = 0

    def attempt(self, waiter: str, claim: float = CLAIM_S) -> None:
        if waiter not in self.line:
            self.line.append(waiter)
        is_served = self.turns.attempt(waiter, claim)
        assert is_served == (self.line.index(waiter) < self.free)
        if is_served or not claim:
            self.line.remove(waiter)
        self.free -= is_served
        self.served += is_served

    def called(self) -> list[str]:
        return [waiter for waiter in self.line if not self.turns.timed.call(self.turns.awaits, "a", waiter)]

    def pass_one_claim_time(self) -> None:
        for waiter in reversed(self.called()):
            if waiter not in self.dead:
                self.responses += 1
                self.attempt(waiter)
        silent = self.called()
        assert set(self.line[: self.free]) <= set(silent) <= self.dead
        self.turns.timed.run_until(self.turns.timed.seconds + CLAIM_S)
        self.line = [waiter for waiter in self.line if waiter not in silent]


@both
@pytest.mark.parametrize("seed", range(3))
def test_waiters_are_served_in_order_of_arrival_whichever_of_them_die_retry_or_leave(kind, seed):
    random, model = Random(seed), Model(turns := kind())
    for step in range(200):
        live = [waiter for waiter in model.line if waiter not in model.dead]
        match random.choice(["join"] * 4 + ["supply", "wait"] * 2 + ["barge", "retry", "die", "leave"]):
            case "join":
                model.attempt(f"{random.random()}")
            case "barge":
                model.attempt(str(step), claim=0)
            case "supply":
                model.free += turns.supply()
            case "wait":
                model.pass_one_claim_time()
            case "retry" if live:
                model.attempt(random.choice(live))
            case "die" if live:
                model.dead.add(random.choice(live))
            case "leave" if live:
                model.line.remove(waiter := random.choice(live))
                turns.timed.call(turns.abandon, "a", waiter)
        assert [each.identity for each in turns.table.values() if each.state != "late"] == sorted(model.line)
    assert 0 < model.responses <= model.served + 2 * len(model.dead)
    for waiter in model.line:
        turns.timed.call(turns.abandon, "a", waiter)
    turns.timed.run_until(2 * TTL_S)
    assert (len(turns.table), turns.timed.runner.next_due_ms()) == (0, None)


@both
def test_63_dead_waiters_cost_six_claim_times(kind):
    turns = kind()
    for waiter in range(64):
        turns.attempt(str(waiter))
    turns.supply()
    turns.timed.run_until(6 * CLAIM_S)
    assert turns.attempt("63")


@both
def test_a_waiter_keeps_its_place_if_it_is_called_in_a_block_with_an_old_time(kind):
    turns = kind()
    for waiter in "ann", "bob":
        turns.attempt(waiter)
    turns.supply()
    turns.timed.idle_until(600)
    assert [turns.attempt("bob"), turns.attempt("ann")] == [False, True]


@both
def test_a_late_waiter_takes_back_an_unclaimed_turn_only_from_a_later_arrival(kind):
    turns = kind()
    for waiter, claim in ("ann", 1), ("bob", 9), ("eve", 1), ("joe", 9):
        turns.attempt(waiter, claim)
    turns.supply()
    turns.timed.run_until(2)
    assert [turns.attempt(waiter) for waiter in ("eve", "ann")] == [False, True]
    for first, second in ("bob", "joe"), ("joe", "eve"):
        turns.supply()
        assert [turns.attempt(second), turns.attempt(first)] == [False, True]


@both
def test_one_waiter_too_many_evicts_the_oldest_and_passes_on_its_offer(kind):
    turns = kind()
    with patch("bftkit.apps.replicated.batteries._waiters.MAX_WAITERS", 2):
        turns.attempt("eve")
        turns.supply()
        assert [turns.attempt(waiter) for waiter in ("bob", "ann", "ann", "bob")] == [False, False, False, True]
    assert list(turns.table) == [("a", "ann")]


@both
@pytest.mark.parametrize("claim", [-1, TTL_S + 1, float("nan")])
def test_a_claim_time_is_at_most_the_lease(kind, claim):
    with pytest.raises(Rejected, match="claim must be between"):
        kind().attempt("ann", claim)


def test_a_waiting_worker_needs_a_name():
    with pytest.raises(Rejected, match="missing worker"):
        JobTurns().attempt("")


@pytest.mark.parametrize("jobs", [0, 1])
def test_a_worker_keeps_its_place_if_the_job_that_it_was_offered_is_acknowledged(jobs):
    turns = JobTurns()
    turns.supply()
    slow = turns.timed.call(Queue.take, "a", 1)
    turns.attempt("ann")
    turns.timed.run_until(1)
    for _ in range(jobs):
        turns.supply()
    assert turns.timed.call(Queue.ack, slow.number)
    assert not turns.attempt("bob")
    turns.supply()
    assert [turns.attempt("bob"), turns.attempt("ann")] == [bool(jobs), True]


def test_a_repeated_take_renews_the_same_delivery_and_never_shortens_it():
    queues = Timed(Queue)
    for payload in "12":
        queues.call(Queue.push, "a", payload)
    jobs = [queues.call(Queue.take, "a", ttl, 0, "ann") for ttl in (5, 9, 1)]
    assert [(job.payload, job.deliveries, job.due) for job in jobs] == [("1", 1, at(due)) for due in (5, 9, 9)]
    queues.run_until(8)
    assert [(job := queues.call(Queue.take, "a", 5)) and job.payload for _ in range(2)] == ["2", None]


def test_the_command_line_can_join_a_queue():
    locks = LockTurns().timed
    locks.block(to_command(locks.machine, ["acquire", "a", "eve", "60", "0", "30"]))
    assert printed(locks.machine, "awaits_lock a eve", locks.read) == "true"


@pytest.mark.parametrize("dead", [1, 3])
def test_waiters_that_were_called_before_a_reset_of_the_time_do_not_block_a_lock(dead):
    turns = LockTurns()
    for waiter in range(1 + dead):
        turns.attempt(str(waiter))
    turns.supply()
    turns.timed.run_until(CLAIM_S)
    turns.timed.reset_time(-TTL_S)
    assert not turns.attempt("ann", claim=0)
    turns.timed.run_until(-TTL_S + dead * CLAIM_S)
    assert turns.attempt("ann", claim=0)
