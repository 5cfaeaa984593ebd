"""Fair queueing: clients take turns, and the busiest one makes room for others."""

from __future__ import annotations

from collections import defaultdict

import pytest
from hypothesis import given, strategies as st

from bftkit.replication.replica.batching.client_queue import TURN_BYTES, RequestQueue
from bftkit.replication.replica.inputs import Submission


def request(client: str, number: int = 0, size: int = 1000) -> Submission:
    return Submission(number, b"%d" % number, bytes(size), 1, client.encode())


def queue_of(**sizes: list[int]) -> RequestQueue:
    queue = RequestQueue()
    for client, each in sizes.items():
        for number, size in enumerate(each):
            queue.append(request(client, number, size))
    return queue


def served(queue: RequestQueue, size: int) -> dict[str, int]:
    """Take out about so many bytes; return how many each client had among them."""
    share: dict[str, int] = defaultdict(int)
    while queue and sum(share.values()) < size:
        taken = queue.popleft()
        share[taken.client.decode()] += len(taken.data)
    return dict(share)


def test_a_client_that_sends_ten_times_as_much_gets_no_more_than_another():
    queue = queue_of(flood=[10_000] * 1000, calm=[1000] * 1000)
    share = served(queue, 16 * TURN_BYTES)
    assert abs(share["flood"] - share["calm"]) <= 2 * TURN_BYTES


def test_a_single_client_is_served_in_order():
    queue = queue_of(only=[1, 1_000_000, 1])
    assert [queue.popleft().token for _ in range(3)] == [0, 1, 2]
    assert (len(queue), queue.size) == (0, 0)


@pytest.mark.full
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(1, 300_000)), max_size=60))
def test_everything_comes_out_once_and_each_client_keeps_its_order(requests):
    queue = RequestQueue()
    for number, (client, size) in enumerate(requests):
        queue.append(request(client, number, size))
    assert (len(queue), queue.size) == (len(requests), sum(size for _, size in requests))
    out = []
    while queue:
        coming = queue.first()
        assert queue.popleft() is coming
        out.append(coming)
    assert sorted(each.token for each in out) == list(range(len(requests)))
    for client in "abc":
        own = [each.token for each in out if each.client == client.encode()]
        assert own == sorted(own)
    assert queue.size == 0


def test_the_busiest_client_makes_room_with_its_newest_request():
    queue = queue_of(flood=[1000] * 9, calm=[1000])
    assert [each.token for each in queue.evict_for(b"new", 1500, 10_000)] == [8, 7]
    assert (len(queue), queue.size) == (8, 8000)
    assert not queue.evict_for(b"new", 1500, 10_000), "there is room now"


def test_no_client_makes_room_for_one_that_is_as_busy():
    queue = queue_of(flood=[1000] * 5, calm=[1000] * 5)
    assert not queue.evict_for(b"flood", 1000, 10_000)
    assert not queue.evict_for(b"calm", 1000, 10_000)
    assert not queue.evict_for(b"new", 4500, 10_000), "then it would have most itself"
    assert queue.size == 10_000


@given(
    st.lists(st.tuples(st.sampled_from("abcd"), st.integers(1, 2000)), max_size=100),
)
def test_the_bound_holds_and_clients_below_the_average_lose_no_request(requests):
    queue = RequestQueue()
    for number, (client, size) in enumerate(requests):
        held = {other: sum(len(each.data) for each in queue if each.client == other.encode()) for other in "abcd"}
        displaced = queue.evict_for(client.encode(), size, 5000)
        for each in displaced:
            assert held[each.client.decode()] == max(held.values())
            assert each.client != client.encode()
        if queue.size + size <= 5000:
            queue.append(request(client, number, size))
        assert queue.size <= 5000
        assert not displaced or queue.size > 0
