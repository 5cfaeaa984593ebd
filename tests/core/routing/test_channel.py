"""The channel: order, shares and capacities."""

import pytest
from hypothesis import given, strategies as st

from bftkit.core.routing.channel import BULK, CLIENTS, CONTROL, PROPOSALS, PriorityChannel
from bftkit.errors import ConfigurationError

OPERATIONS = st.lists(st.one_of(st.integers(0, 2), st.just("drain")), max_size=80)


@given(OPERATIONS, st.integers(3, 40))
def test_each_priority_keeps_its_order_and_nothing_is_lost(operations, limit):
    channel: PriorityChannel = PriorityChannel([4, 5, 6], limit)
    accepted: list[list[int]] = [[], [], []]
    received: list[list[int]] = [[], [], []]

    def drain():
        items = channel.receive()
        assert len(items) <= limit
        assert [priority for priority, _ in items] == sorted(priority for priority, _ in items)
        for priority, number in items:
            received[priority].append(number)
        return items

    for number, operation in enumerate(operations):
        if operation == "drain":
            drain()
        elif channel.send(operation, (operation, number)):
            accepted[operation].append(number)
    while drain():
        pass
    assert received == accepted


@given(st.lists(st.integers(0, 60), min_size=1, max_size=4), st.integers(4, 64))
def test_a_drain_is_full_and_gives_every_priority_its_share(depths, limit):
    channel: PriorityChannel = PriorityChannel([100] * len(depths), limit)
    for priority, depth in enumerate(depths):
        for _ in range(depth):
            assert channel.send(priority, priority)
    items = channel.receive()
    assert len(items) == min(limit, sum(depths))
    for priority, depth in enumerate(depths):
        assert items.count(priority) >= min(depth, max(1, limit // 16))


def test_the_most_urgent_comes_first():
    channel: PriorityChannel = PriorityChannel([8] * 4)
    for priority in (BULK, CLIENTS, PROPOSALS, CONTROL):
        channel.send(priority, priority)
    assert channel.receive() == [CONTROL, PROPOSALS, CLIENTS, BULK]


def test_urgent_items_do_not_starve_the_others():
    channel: PriorityChannel = PriorityChannel([1000, 10], limit=16)
    channel.send(1, "bulk")
    for _ in range(1000):
        channel.send(0, "urgent")
    assert "bulk" in channel.receive()


def test_a_full_priority_refuses_while_others_accept():
    channel: PriorityChannel = PriorityChannel([2, 1])
    assert [channel.send(0, item) for item in range(4)] == [True, True, False, False]
    assert channel.send(1, 9)
    assert len(channel) == 3
    assert channel.receive() == [0, 1, 9]
    assert channel.send(0, 4)


@pytest.mark.parametrize(("capacities", "limit"), [([], 8), ([0], 8), ([4, 4, 4], 2), ([1] * 17, 64)])
def test_invalid_capacities_are_refused(capacities, limit):
    with pytest.raises(ConfigurationError):
        PriorityChannel(capacities, limit)
