"""The mempool: requests into batches, and batches until they are committed."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from bftkit.core.ids import canonical
from bftkit.execution.requests import OVERLOADED, Reason
from bftkit.replica.batching.mempool import MAX_REPEATS, MIN_FULL_COMMANDS, Mempool
from bftkit.replica.inputs import Submission
from bftkit.replica.settings import ReplicaTuning
from tests.replica.parts import LIMITS, body_of, settings_of

TUNING = ReplicaTuning(
    batches_in_flight=2, max_batches_in_flight=4, collect_bytes=500, origin_batches=2, origin_bytes=100
)


def pool(**limits) -> Mempool:
    return Mempool(settings_of(tuning=TUNING, limits=msgspec.structs.replace(LIMITS, max_batch_bytes=105, **limits)))


def submission(number: int, size: int = 10, count: int = 1) -> Submission:
    return Submission(number, b"key %d" % number, canonical(b"%d" % number * size)[:size].ljust(size, b"."), count)


def test_with_few_batches_in_flight_a_new_one_is_closed_at_once():
    mempool = pool()
    mempool.admit(submission(1))
    (first,) = mempool.close_batches(1, 9)
    mempool.admit(submission(2))
    (second,) = mempool.close_batches(1, 9)
    mempool.admit(submission(3))
    assert mempool.close_batches(1, 9) == []
    assert mempool.waiting_commands == 1
    mempool.committed(first.ref)
    assert len(mempool.close_batches(1, 9)) == 1
    assert (first.ref.origin, first.ref.count, second.ref.count) == (0, 1, 1)


def test_undecided_batches_stay_within_a_number_of_bytes_and_an_empty_one_stands_in_for_a_long_request():
    mempool = pool()
    for number in range(6):
        mempool.admit(submission(number, size=20))
    (first,) = mempool.close_batches(1, 9, 45)
    assert first.ref.count == 2
    assert mempool.close_batches(2, 9, 45) == []
    mempool.committed(first.ref)
    assert [body.ref.count for body in mempool.close_batches(2, 9, 19)] == [0]
    assert [body.ref.count for body in mempool.close_batches(3, 9, 500)] == [4]


def test_with_more_batches_in_flight_commands_are_collected_until_one_is_full():
    mempool = pool()
    for number in range(2):
        mempool.admit(submission(number))
        mempool.close_batches(1, 9)
    for number in range(2, 11):
        mempool.admit(submission(number, count=3))
        assert mempool.close_batches(1, 9) == []
    mempool.admit(submission(11, count=3))
    (full,) = mempool.close_batches(1, 9)
    assert 95 < full.ref.size <= 105, "another one would not have fitted"
    assert full.ref.count == 30
    assert mempool.waiting_commands == 0


def test_at_the_limit_in_flight_even_full_batches_wait():
    mempool = pool()
    made = []
    for number in range(100):
        mempool.admit(submission(number))
        made += mempool.close_batches(1, 9)
    assert len(made) == 4
    mempool.committed(made[0].ref)
    assert len(mempool.close_batches(1, 9)) == 1


def test_a_request_in_progress_is_not_added_twice():
    mempool = pool()
    assert mempool.admit(submission(1)) is None
    assert mempool.admit(submission(1)) is None
    assert mempool.waiting_commands == 1
    (body,) = mempool.close_batches(1, 9)
    assert mempool.admit(submission(1)) is None
    assert mempool.waiting_commands == 0
    mempool.committed(body.ref)
    assert mempool.admit(submission(1)) is None
    assert mempool.waiting_commands == 1, "once decided it may come again: its answer may have been lost"


def test_requests_that_are_too_large_or_too_many_are_refused():
    mempool = pool()
    assert mempool.admit(submission(1, size=101)) == Reason.invalid("the request is larger than a batch")
    for number in range(5):
        assert mempool.admit(submission(number, size=100)) is None
    assert mempool.admit(submission(9, size=1)) == OVERLOADED
    mempool.close_batches(1, 9)
    assert mempool.admit(submission(9, size=1)) is None


def test_a_client_finds_room_although_another_has_filled_the_mempool():
    mempool = pool()
    flood = [msgspec.structs.replace(submission(number, size=100), client=b"flood") for number in range(6)]
    calm = msgspec.structs.replace(submission(9, size=100), client=b"calm")
    assert [mempool.admit(each) for each in flood] == [None] * 5 + [OVERLOADED]
    assert not mempool.has_room_for(b"flood", b"another", 100)
    assert mempool.has_room_for(b"flood", flood[0].key, 100), "it is on its way already"
    assert mempool.has_room_for(b"calm", calm.key, 100)
    assert mempool.admit(calm) is None
    assert mempool.evicted == [4]
    assert mempool.waiting_bytes == 500
    mempool.close_batches(1, 9)
    assert mempool.admit(flood[4]) is None, "it may come again"


def test_each_retransmission_of_an_evicted_request_is_refused():
    mempool = pool()
    again = [msgspec.structs.replace(submission(1), token=token) for token in range(2, 20)]
    assert [mempool.admit(each) for each in (submission(1), *again)] == [None] * 19
    assert mempool.drain() == list(range(1, 2 + MAX_REPEATS))
    assert (mempool.waiting_requests, mempool.known_requests) == (0, 0)
    mempool.admit(submission(1))
    (body,) = mempool.close_batches(1, 9)
    mempool.admit(again[0])
    assert mempool.drain() == [], "what is in a batch may still be ordered"
    mempool.committed(body.ref)
    assert mempool.known_requests == 0


def test_a_batch_counts_against_the_quota_of_its_sender_not_its_origin():
    mempool = pool()
    first, second, third = (body_of(f"batch {number}", origin=2).ref for number in range(3))
    mempool.add(first, 1)
    mempool.add(first, 1)
    assert mempool.has_room(1, second.size)
    mempool.add(second, 1)
    assert not mempool.has_room(1, third.size)
    assert mempool.has_room(2, third.size), "the quota of another, also of the one that the batches name"
    assert mempool.uncommitted == (first, second)
    mempool.committed(first)
    mempool.committed(first)
    assert mempool.has_room(1, third.size)
    assert not mempool.has_room(1, 100)


def test_a_batch_that_a_proposal_names_counts_against_no_quota():
    mempool = pool()
    for number in range(5):
        mempool.add(body_of(f"batch {number}").ref, None)
    assert all(mempool.has_room(member, 10) for member in range(4))
    mempool.committed(body_of("batch 1").ref)
    assert all(mempool.has_room(member, 10) for member in range(4))


def test_idle_means_that_nothing_waits():
    mempool = pool()
    assert mempool.idle
    mempool.admit(submission(1))
    assert not mempool.idle
    (body,) = mempool.close_batches(1, 9)
    mempool.add(body.ref, 0)
    assert not mempool.idle
    mempool.committed(body.ref)
    assert mempool.idle


@given(st.lists(st.one_of(st.integers(1, 100), st.just("commit"), st.just("close")), max_size=80))
def test_every_request_ends_in_exactly_one_batch_in_order_and_no_batch_is_too_large(steps):
    mempool = pool()
    taken: list[bytes] = []
    batches = []
    open_batches = []
    for number, step in enumerate(steps):
        if step == "commit":
            if open_batches:
                mempool.committed(open_batches.pop(0).ref)
        elif step == "close":
            made = mempool.close_batches(1, 9)
            batches += made
            open_batches += made
            assert len(open_batches) <= 4
        else:
            entry = Submission(number, b"%d" % number, canonical(b"%03d" % number + b"." * step), 1)
            if mempool.admit(entry) is None:
                taken.append(entry.data)
    while open_batches or mempool.waiting_commands:
        made = mempool.close_batches(1, 9)
        batches += made
        open_batches += made
        mempool.committed(open_batches.pop(0).ref)
    assert all(len(body.blob) <= 105 for body in batches)
    inside = [canonical(command) for body in batches for command in msgspec.msgpack.decode(body.blob)]
    assert inside == taken
    assert [body.ref.count for body in batches] == [len(msgspec.msgpack.decode(body.blob)) for body in batches]


def test_a_request_that_is_sent_again_after_its_commit_makes_a_different_batch():
    mempool = pool()
    mempool.admit(submission(1))
    (first,) = mempool.close_batches(7, 9)
    mempool.committed(first.ref)
    mempool.admit(submission(1))
    (second,) = mempool.close_batches(8, 9)
    assert first.blob == second.blob
    assert first.ref.digest != second.ref.digest


def test_a_batch_holds_what_is_executed_quickly_but_has_room_for_many_commands():
    for quick_commands, counts in [(None, [1_250]), (1_000, [1_000, 250]), (3, [500, 500])]:
        mempool = pool()
        mempool.adapt_to_execution(quick_commands)
        for number in range(5):
            mempool.admit(submission(number, count=250))
        assert [body.ref.count for body in mempool.close_batches(1, 9)] == counts


def test_a_request_with_more_commands_than_that_gets_a_batch_of_its_own():
    mempool = pool()
    mempool.adapt_to_execution(1)
    for number, count in enumerate((MIN_FULL_COMMANDS + 1, 1)):
        mempool.admit(submission(number, count=count))
    assert [body.ref.count for body in mempool.close_batches(1, 9)] == [MIN_FULL_COMMANDS + 1, 1]


def test_beyond_a_few_in_flight_a_batch_is_closed_when_it_is_full_of_commands():
    mempool = pool()
    mempool.adapt_to_execution(600)
    closed = []
    for number in range(4):
        mempool.admit(submission(number, count=300))
        closed.append([body.ref.count for body in mempool.close_batches(number, 9)])
    assert closed == [[300], [300], [], [600]]


@pytest.mark.parametrize(("most", "counts"), [(4, [4_000] * 4), (1, [16_000])])
def test_batches_grow_where_those_in_flight_would_hold_little_of_the_load(most, counts):
    mempool = Mempool(settings_of(tuning=TUNING))
    mempool.adapt_to_execution(1_000)
    for number in range(16):
        mempool.admit(submission(number, count=1_000))
    batches = mempool.close_batches(1, most)
    assert [body.ref.count for body in batches] == counts
    for body in batches:
        mempool.committed(body.ref)
    mempool.drain()
    for number in range(20, 22):
        mempool.admit(submission(number, count=1_000))
    assert [body.ref.count for body in mempool.close_batches(9, 4)] == [1_000] * 2, "with little load they shrink again"
