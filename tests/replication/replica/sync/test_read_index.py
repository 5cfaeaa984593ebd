"""The read queue: one request at a time, no reader served too early, and none kept for ever."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given, strategies as st

from bftkit.core.inputs import ReadIndexRequest
from bftkit.core.outputs import ReadIndexReady
from bftkit.replication.replica.sync import read_index as read_queue
from bftkit.replication.replica.sync.read_index import (
    READ_RETRY_MS,
    READ_TIMEOUT_MS,
    ReadQueue,
)
from tests.replication.replica.parts import Host, settings_of


def test_a_reader_is_served_when_its_read_index_is_executed():
    queue: ReadQueue[str] = ReadQueue(70)
    assert queue.add("a", 5) == ReadIndexRequest(5, 70)
    assert queue.due(100) == []
    assert queue.ready(ReadIndexReady(70, 8), 6) is None
    assert queue.due(7) == []
    assert queue.due(8) == ["a"]
    assert queue.due(9) == []
    assert len(queue) == 0


def test_readers_that_arrive_during_a_request_share_the_next_one():
    queue: ReadQueue[str] = ReadQueue(1)
    assert queue.add("a", 0) == ReadIndexRequest(0, 1)
    assert queue.add("b", 0) is None
    assert queue.add("c", 0) is None
    assert queue.ready(ReadIndexReady(1, 3), 4) == ReadIndexRequest(4, 2)
    assert queue.due(3) == ["a"]
    assert queue.ready(ReadIndexReady(2, 2), 4) is None
    assert queue.due(3) == ["b", "c"]


def test_a_reader_is_not_served_by_a_read_index_requested_before_it_arrived():
    queue: ReadQueue[str] = ReadQueue(1)
    queue.add("a", 0)
    queue.add("late", 0)
    for token in (0, 2, 99):
        assert queue.ready(ReadIndexReady(token, 3), 0) is None
    assert queue.due(100) == []
    queue.ready(ReadIndexReady(1, 3), 0)
    queue.ready(ReadIndexReady(1, 3), 0)
    assert queue.due(100) == ["a"]


def test_an_unanswered_request_is_repeated_and_either_answer_is_valid():
    queue: ReadQueue[str] = ReadQueue(1)
    queue.add("a", 0)
    assert queue.tick(READ_RETRY_MS - 1) == ([], None)
    assert queue.tick(READ_RETRY_MS) == ([], ReadIndexRequest(READ_RETRY_MS, 2))
    assert queue.tick(READ_RETRY_MS + 1) == ([], None)
    queue.ready(ReadIndexReady(1, 3), 0)
    assert queue.due(3) == ["a"]
    assert queue.ready(ReadIndexReady(2, 2), 0) is None


@pytest.mark.parametrize("answered", [True, False])
def test_a_reader_that_has_waited_too_long_is_removed_and_the_others_wait_on(answered):
    queue: ReadQueue[str] = ReadQueue(1)
    queue.add("a", 0)
    queue.add("b", 10)
    queue.add("c", 20)
    if answered:
        queue.ready(ReadIndexReady(1, 7), 5)
    late, question = queue.tick(READ_TIMEOUT_MS)
    assert late == ["a"]
    assert question == ReadIndexRequest(READ_TIMEOUT_MS, 3 if answered else 2)
    late, _ = queue.tick(READ_TIMEOUT_MS + 10)
    assert late == ["b"]
    assert len(queue) == 1
    assert queue.clear() == ["c"]
    assert queue.tick(3 * READ_TIMEOUT_MS) == ([], None)


def test_the_queue_is_bounded_and_returns_all_readers_when_cleared(monkeypatch):
    monkeypatch.setattr(read_queue, "MAX_READERS", 6)
    queue: ReadQueue[str] = ReadQueue(1)
    for reader in "abc":
        assert queue.has_room_for(b"")
        queue.add(reader, 0)
    assert not queue.has_room_for(b"")
    queue.ready(ReadIndexReady(1, 5), 0)
    assert not queue.has_room_for(b"")
    assert sorted(queue.clear()) == ["a", "b", "c"]
    assert queue.has_room_for(b"")


def test_a_client_with_many_readers_leaves_room_for_others(monkeypatch):
    monkeypatch.setattr(read_queue, "MAX_READERS", 100)
    queue: ReadQueue[bytes] = ReadQueue(1)
    waiting = Counter[bytes]()
    for client in (b"greedy", b"second", b"third", b"greedy"):
        while queue.has_room_for(client):
            queue.add(client, 0, client)
            waiting[client] += 1
    assert waiting == {b"greedy": 50, b"second": 25, b"third": 13}
    queue.ready(ReadIndexReady(1, 5), 0)
    assert queue.due(5) == [b"greedy"], "the first question was for the first reader"
    assert not queue.has_room_for(b"greedy")
    late, _ = queue.tick(READ_TIMEOUT_MS)
    assert len(late) == 87
    assert queue.has_room_for(b"greedy")


STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "ready", "decide", "execute", "tick"]), st.integers(0, 400)), max_size=60
)


@given(STEPS)
def test_each_reader_leaves_exactly_once_and_never_reads_a_stale_state(steps):
    """The engine answers a token with what is decided at some moment after it was asked."""
    queue: ReadQueue[int] = ReadQueue(1)
    now = decided = executed = 0
    asked: list[int] = []
    called: dict[int, int] = {}
    left: list[int] = []

    def ask(question: ReadIndexRequest | None) -> None:
        if question is not None:
            asked.append(question.token)

    for what, number in steps:
        match what:
            case "add":
                called[len(called)] = decided
                ask(queue.add(len(called) - 1, now))
            case "ready" if asked:
                ask(queue.ready(ReadIndexReady(asked.pop(number % len(asked)), decided), now))
            case "decide":
                decided += 1
            case "execute":
                executed = min(decided, executed + number)
                served = queue.due(executed)
                assert all(called[reader] <= executed for reader in served)
                left += served
            case "tick":
                now += number
                late, question = queue.tick(now)
                left += late
                ask(question)
    left += queue.clear()
    assert sorted(left) == sorted(called)


def test_a_read_index_of_an_ended_epoch_serves_no_reader():
    """Others may have begun the next epoch, and ordered there what a reader knows of, long before this replica does."""
    replica = Host(settings_of()).replica
    assert replica.readable_position(0) == replica.commits.executed == 0
    queue: ReadQueue[str] = ReadQueue(1)
    queue.add("ready", 0)
    queue.ready(ReadIndexReady(1, 0), 0)
    queue.add("asked", 0)
    queue.add("later", 0)
    replica.epoch_end.position = 0
    assert queue.due(replica.readable_position(0)) == []
    replica.epoch_end.position = None
    assert queue.due(replica.readable_position(1)) == [], "the shell and the replica are in two epochs"
    assert queue.clear() == ["ready", "asked", "later"]
    assert queue.add("again", 7) == ReadIndexRequest(7, 3), "the next epoch has begun"
    assert queue.ready(ReadIndexReady(2, 0), 7) is None, "an answer of the engine before"
    assert queue.due(replica.readable_position(0)) == []
    queue.ready(ReadIndexReady(3, 0), 8)
    assert queue.due(replica.readable_position(0)) == ["again"]


def test_an_answer_serves_earlier_requests_but_no_later_one():
    queue: ReadQueue[str] = ReadQueue(1)
    queue.may_overlap = True
    requests = [queue.add(reader, now) for reader, now in zip("abcd", (0, 1, 50, 100), strict=True)]
    assert [request and request.token for request in requests] == [1, None, 2, 3]
    queue.ready(ReadIndexReady(2, 5), 250)
    assert queue.due(5) == ["a", "b", "c"]
