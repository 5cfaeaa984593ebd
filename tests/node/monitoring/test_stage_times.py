"""How long work waits for a stage and how long that works on it, by a clock that the test moves."""

from __future__ import annotations

import pytest

from bftkit.node.monitoring import stage_times
from bftkit.node.monitoring.stage_times import StageTimes


@pytest.fixture
def clock(monkeypatch) -> list[int]:
    now = [1_000_000]
    monkeypatch.setattr(stage_times, "perf_counter_ns", lambda: now[0])
    return now


def sums(times: StageTimes) -> tuple[int, int, int, int]:
    return times.lists, times.items, times.waited_ns, times.worked_ns


def test_items_that_arrive_during_work_wait_at_most_that_long(clock):
    times = StageTimes()
    clock[0] += 500
    times.first()
    clock[0] += 3
    times.take(2)
    clock[0] += 40
    times.done()
    times.done()  # a second call without work changes nothing
    assert sums(times) == (1, 2, 3, 40)
    clock[0] += 1
    times.take(5)
    assert sums(times) == (2, 7, 3 + 41, 40)
