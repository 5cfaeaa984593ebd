"""The mempool: requests into batches, and back if their batch is lost."""

from __future__ import annotations

import itertools

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.app.execution.requests import OVERLOADED
from bftkit.client.retry_policy import SessionPolicy
from bftkit.core.batch import BatchBody, BatchRef, cost_us, full_us, make_batch, request_count
from bftkit.core.epoch import Limits
from bftkit.core.ids import canonical
from bftkit.replication.replica.batching.mempool import MAX_REPEATS, MIN_FULL_COMMANDS, Mempool
from bftkit.replication.replica.inputs import Submission
from bftkit.replication.replica.settings import ReplicaTuning
from tests.replication.replica.parts import LIMITS, envelope, settings_of

NUMBERS = itertools.count(1)
TUNING = ReplicaTuning(collect_bytes=500)


def close(mempool: Mempool, places: int = 4, most_bytes: int = 1 << 30, now: int = 0) -> list[BatchBody]:
    """Make the batches that are due, as a replica does whose track has so many places."""
    bodies: list[BatchBody] = []

    def make(data: list[bytes], count: int, reads: bool) -> BatchRef:
        bodies.append(make_batch(0, 0, data, count, number=next(NUMBERS), reads=reads))
        return bodies[-1].ref

    while mempool.unbatched.count and mempool.in_flight < places:
        if (due := mempool.closes_at(most_bytes)) is None or due > now:
            break
        mempool.close_batch(0, most_bytes, make)
    return bodies


def pool(**limits) -> Mempool:
    return Mempool(settings_of(tuning=TUNING, limits=msgspec.structs.replace(LIMITS, max_batch_bytes=105, **limits)))


def submission(number: int, size: int = 10, count: int = 1) -> Submission:
    return Submission(number, b"key %d" % number, canonical(b"%d" % number * size)[:size].ljust(size, b"."), count)


def test_a_third_small_batch_waits_briefly():
    mempool = pool()
    mempool.admit(0, submission(1))
    (first,) = close(mempool)
    mempool.admit(0, submission(2))
    (second,) = close(mempool)
    mempool.admit(0, submission(3))
    assert close(mempool) == []
    assert mempool.waiting_commands == 1
    assert len(close(mempool, now=3)) == 1
    assert (first.ref.origin, first.ref.count, second.ref.count) == (0, 1, 1)


def test_undecided_batches_stay_within_a_number_of_bytes_and_an_empty_one_stands_in_for_a_long_request():
    mempool = pool()
    for number in range(6):
        mempool.admit(0, submission(number, size=20))
    (first,) = close(mempool, most_bytes=45)
    assert first.ref.count == 2
    assert close(mempool, most_bytes=45) == []
    mempool.on_executing(0, [first.ref])
    assert [body.ref.count for body in close(mempool, most_bytes=19)] == [0]
    assert [body.ref.count for body in close(mempool, most_bytes=500)] == [4]


def test_a_full_batch_does_not_wait():
    mempool = pool()
    for number in range(20, 30):
        mempool.admit(0, submission(number))
    close(mempool)
    for number in range(2, 11):
        mempool.admit(0, submission(number, count=3))
        assert close(mempool) == []
    mempool.admit(0, submission(11, count=3))
    (full,) = close(mempool)
    assert 95 < full.ref.size <= 105, "another one would not have fitted"
    assert full.ref.count == 30
    assert mempool.waiting_commands == 0


def test_a_request_in_progress_is_not_added_twice():
    mempool = pool()
    assert mempool.admit(0, submission(1)) is None
    assert mempool.admit(0, submission(1)) is None
    assert mempool.waiting_commands == 1
    (body,) = close(mempool)
    assert mempool.admit(0, submission(1)) is None
    assert mempool.waiting_commands == 0
    mempool.on_executing(0, [body.ref])
    assert mempool.admit(0, submission(1)) is None
    assert mempool.waiting_commands == 1, "once decided it may come again: its answer may have been lost"


def test_requests_that_are_too_large_or_too_many_are_refused():
    mempool = pool()
    assert mempool.admit(0, submission(1, size=101)).text.startswith(
        "a batch containing only this request has 106 bytes, and the limit is 105"
    )
    for number in range(5):
        assert mempool.admit(0, submission(number, size=100)) is None
    assert mempool.admit(0, submission(9, size=1)) == OVERLOADED
    close(mempool)
    assert mempool.admit(0, submission(9, size=1)) is None


def test_a_client_finds_room_although_another_has_filled_the_mempool():
    mempool = pool()
    flood = [msgspec.structs.replace(submission(number, size=100), client=b"flood") for number in range(6)]
    calm = msgspec.structs.replace(submission(9, size=100), client=b"calm")
    assert [mempool.admit(0, each) for each in flood] == [None] * 5 + [OVERLOADED]
    assert not mempool.has_room_for(b"flood", b"another", 100)
    assert mempool.has_room_for(b"flood", flood[0].key, 100), "it is on its way already"
    assert mempool.has_room_for(b"calm", calm.key, 100)
    assert mempool.admit(0, calm) is None
    assert mempool.evicted == [4]
    assert mempool.waiting_bytes == 500
    close(mempool)
    assert mempool.admit(0, flood[4]) is None, "it may come again"


def test_each_retransmission_of_an_evicted_request_is_refused():
    mempool = pool()
    again = [msgspec.structs.replace(submission(1), token=token) for token in range(2, 20)]
    assert [mempool.admit(0, each) for each in (submission(1), *again)] == [None] * 19
    assert mempool.drain() == list(range(1, 2 + MAX_REPEATS))
    assert (mempool.unbatched.count, mempool.known_requests) == (0, 0)
    mempool.admit(0, submission(1))
    (body,) = close(mempool)
    mempool.admit(0, again[0])
    assert mempool.drain() == [], "what is in a batch may still be ordered"
    mempool.on_executing(0, [body.ref])
    assert mempool.known_requests == 0


@given(st.lists(st.one_of(st.integers(1, 100), st.just("commit"), st.just("close")), max_size=80))
def test_every_request_ends_in_exactly_one_batch_in_order_and_no_batch_is_too_large(steps):
    mempool = pool()
    taken: list[bytes] = []
    batches = []
    open_batches = []
    for number, step in enumerate(steps):
        if step == "commit":
            if open_batches:
                mempool.on_executing(0, [open_batches.pop(0).ref])
        elif step == "close":
            made = close(mempool)
            batches += made
            open_batches += made
        else:
            entry = Submission(number, b"%d" % number, canonical(b"%03d" % number + b"." * step), 1)
            if mempool.admit(0, entry) is None:
                taken.append(entry.data)
    while open_batches or mempool.waiting_commands:
        made = close(mempool, now=1_000)
        batches += made
        open_batches += made
        mempool.on_executing(0, [open_batches.pop(0).ref])
    assert all(len(body.blob) <= 105 for body in batches)
    inside = [canonical(command) for body in batches for command in msgspec.msgpack.decode(body.blob)]
    assert inside == taken
    assert [body.ref.count for body in batches] == [len(msgspec.msgpack.decode(body.blob)) for body in batches]


def test_a_batch_holds_what_is_executed_quickly_but_has_room_for_many_commands():
    for quick_commands, counts in [(None, [1_250]), (1_000, [1_000, 250]), (3, [500, 500, 250])]:
        mempool = pool()
        mempool.adapt_to_execution(quick_commands)
        for number in range(5):
            mempool.admit(0, submission(number, count=250))
        assert [body.ref.count for body in close(mempool, now=1_000)] == counts


def test_a_request_with_more_commands_than_that_gets_a_batch_of_its_own():
    mempool = pool()
    mempool.adapt_to_execution(1)
    for number, count in enumerate((MIN_FULL_COMMANDS + 1, 1)):
        mempool.admit(0, submission(number, count=count))
    assert [body.ref.count for body in close(mempool)] == [MIN_FULL_COMMANDS + 1, 1]


def test_beyond_a_few_in_flight_a_batch_is_closed_when_it_is_full_of_commands():
    mempool = pool()
    mempool.adapt_to_execution(600)
    closed = []
    for number in range(4):
        mempool.admit(0, submission(number, count=300))
        closed.append([body.ref.count for body in close(mempool)])
    assert closed == [[300], [300], [], [600]]


def test_batches_grow_where_those_in_flight_would_hold_little_of_the_load():
    mempool = Mempool(settings_of(tuning=TUNING, limits=msgspec.structs.replace(LIMITS, open_batches=3)))
    mempool.adapt_to_execution(1_000)
    for number in range(12):
        mempool.admit(0, submission(number, count=1_000))
    batches = close(mempool, 3)
    assert [body.ref.count for body in batches] == [3_000] * 3
    mempool.on_executing(0, [body.ref for body in batches])
    mempool.drain()
    for number in range(20, 22):
        mempool.admit(0, submission(number, count=1_000))
    assert [body.ref.count for body in close(mempool)] == [1_000] * 2, "with little load they shrink again"


@pytest.mark.parametrize(("size", "count"), [(1, 1), (10, 1_000), (100_000, 1), (5_000, 40)])
def test_no_batch_costs_more_than_its_receivers_accept(size, count):
    mempool = Mempool(settings_of(limits=Limits()))
    for number in range(400):
        mempool.admit(0, Submission(number, b"%d" % number, bytes(size), count))
    prices = [cost_us(request_count(body.blob), body.ref.count, body.ref.size) for body in close(mempool, 1)]
    assert full_us(Limits().max_batch_bytes) // 2 < prices[0] <= full_us(Limits().max_batch_bytes)


@pytest.mark.parametrize("max_bytes", [4_096, 65_536, Limits().max_batch_bytes, 1_000_000])
def test_the_largest_envelope_of_a_client_fits_into_a_batch(max_bytes):
    limits = Limits(max_command_bytes=64, max_batch_bytes=max_bytes, session_window=max_bytes // 16)
    policy = SessionPolicy(run_commands=1 << 30, run_bytes=1 << 30, window=1 << 30).fitting(limits)
    commands = [bytes(policy.run_bytes // policy.run_commands)] * policy.run_commands
    commands[0] += bytes(policy.run_bytes % policy.run_commands)
    data = canonical(envelope((1 << 62, 1 << 30), 1 << 62, commands, 1 << 62))
    mempool = Mempool(settings_of(limits=limits))
    assert mempool.admit(0, Submission(1, b"key", data, len(commands))) is None
    assert [body.ref.count for body in close(mempool)] == [len(commands)]


def test_the_requests_of_lost_batches_wait_again_in_their_order_before_newer_ones():
    mempool, requests = pool(), [submission(number) for number in range(5)]
    for some in (requests[:2], requests[2:4], requests[4:]):
        for request in some:
            mempool.admit(0, request)
        close(mempool, 2, now=1_000)
    assert (mempool.in_flight, mempool.unbatched.count) == (2, 1)
    mempool.take_back(lambda ref: True)
    assert mempool.admit(0, requests[0]) is None
    (body,) = close(mempool)
    assert bytes(body.blob)[1:] == b"".join(request.data for request in requests)


def test_a_request_that_was_in_a_batch_is_never_refused():
    """A refusal promises that the request has had no effect, but a snapshot may contain it."""
    mempool = pool()
    mempool.admit(0, submission(1))
    (lost,) = close(mempool)
    mempool.admit(0, msgspec.structs.replace(submission(1), token=2))
    mempool.admit(0, submission(3))
    close(mempool)
    mempool.take_back(lost.ref.__eq__)
    assert (mempool.in_flight, mempool.unbatched.count) == (1, 1)
    assert not any(mempool.drain())


@pytest.mark.parametrize("rivals", [[b"acme/evil"] * 8, [b"evil/%d" % name for name in range(8)]])
def test_a_late_read_comes_first_in_its_share_of_the_batches(rivals: list[bytes]):
    firsts = 0
    for attempt in range(100):
        mempool = Mempool(settings_of())
        for number, client in enumerate([*rivals, b"acme/shop"]):
            mempool.admit(0, Submission(number, b"%d %d" % (attempt, number), canonical(client), 1, client, True))
        (body,) = close(mempool, now=1_000)
        firsts += msgspec.msgpack.decode(body.blob)[0] == b"acme/shop"
    assert 35 <= firsts <= 65
