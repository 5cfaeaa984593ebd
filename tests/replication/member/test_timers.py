"""The timer heap behaves like a dictionary of deadlines, in bounded space."""

import pytest
from hypothesis import given, strategies as st

from bftkit.replication.member.timers import COMPACTION_FLOOR, TimerHeap

KEYS = st.sampled_from(["view", "batch", "retry", ("watch", 1), ("watch", 2)])
OPERATIONS = st.lists(
    st.one_of(
        st.tuples(st.just("set"), KEYS, st.integers(0, 50)),
        st.tuples(st.just("cancel"), KEYS),
        st.tuples(st.just("pop"), st.integers(0, 60)),
    ),
    max_size=200,
)


class NaiveTimers:
    """The same by searching through everything."""

    def __init__(self):
        self.deadlines: dict = {}

    def set(self, key, deadline_ms):
        self.deadlines.pop(key, None)
        self.deadlines[key] = deadline_ms

    def cancel(self, key):
        return self.deadlines.pop(key, None) is not None

    def pop_due(self, now_ms):
        # The sort is stable and a dictionary keeps the order of setting.
        due = sorted((key for key in self.deadlines if self.deadlines[key] <= now_ms), key=self.deadlines.__getitem__)
        for key in due:
            del self.deadlines[key]
        return due

    def next_deadline(self):
        return min(self.deadlines.values(), default=None)


@pytest.mark.full
@given(OPERATIONS)
def test_the_heap_behaves_like_a_dictionary_of_deadlines(operations):
    clever: TimerHeap = TimerHeap()
    naive = NaiveTimers()
    for operation, *arguments in operations:
        match operation:
            case "set":
                clever.set(*arguments)
                naive.set(*arguments)
            case "cancel":
                assert clever.cancel(*arguments) == naive.cancel(*arguments)
            case "pop":
                assert list(clever.expire(*arguments)) == naive.pop_due(*arguments)
        assert clever.next_deadline() == naive.next_deadline()
        assert len(clever) == len(naive.deadlines)
        assert all(key in clever for key in naive.deadlines)


def test_a_timer_that_is_reset_often_takes_bounded_space():
    timers: TimerHeap[str] = TimerHeap()
    for key in "abc":
        timers.set(key, 1_000_000)
    for deadline in range(10_000):
        timers.set("view", deadline)
        assert len(timers._heap) <= 2 * len(timers) + COMPACTION_FLOOR + 1
    assert list(timers.expire(9_998)) == []
    assert list(timers.expire(9_999)) == ["view"]


def test_cancelled_timers_take_bounded_space():
    timers: TimerHeap[int] = TimerHeap()
    for key in range(1000):
        timers.set(key, key)
    for key in range(1000):
        assert timers.cancel(key)
        assert len(timers._heap) <= 2 * len(timers) + COMPACTION_FLOOR + 1
    assert not timers.cancel(0)
    assert timers.next_deadline() is None


def test_keys_that_cannot_be_compared_may_share_a_deadline():
    timers: TimerHeap = TimerHeap()
    timers.set(1, 5)
    timers.set("one", 5)
    assert list(timers.expire(5)) == [1, "one"]
