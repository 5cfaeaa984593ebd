"""Empty batches for timers: one when it is due, none before, and more only while timers are left."""

from __future__ import annotations

from unittest.mock import Mock

from hypothesis import given, settings, strategies as st

from bftkit.core.quorum import FaultModel
from bftkit.replication.replica.inputs import Executed, TimeWanted
from tests.replication.replica.time.clocks import NOON_MS, PERIOD, WEEK_MS, Clocks


def test_the_first_member_orders_one_empty_batch_when_a_timer_is_due():
    net = Clocks(timers=(NOON_MS + 1_200,))
    net.wait(1_190)
    assert net.readings == 0
    net.wait(10)
    assert [(ref.origin, ref.count, ref.time_ms) for ref in net.decide()] == [(0, 0, NOON_MS + 1_200)]
    net.wait(8 * PERIOD)
    assert not net.undecided()
    assert all(host.executor.next_due_ms is None for host in net.hosts.values())


def test_the_others_follow_one_period_apart_and_once_each():
    net = Clocks(timers=(NOON_MS + 100,))
    net.wait(100)
    for members in (1, 2, 3, 4, 4, 4):
        assert len(net.undecided()) == members
        net.wait(PERIOD)


def test_no_member_waits_for_one_that_is_not_connected():
    net = Clocks(timers=(NOON_MS + 100,))
    for other in (1, 2, 3):
        net.part(0, other)
    del net.hosts[0]
    net.wait(100)
    assert [ref.origin for ref in net.decide()] == [1]


def test_a_clock_that_is_weeks_ahead_causes_no_batch_and_few_requests():
    net = Clocks(WEEK_MS, 0, 0, model=FaultModel.CRASH, timers=(NOON_MS + 6_000,))
    net.wait(5_990)
    assert not net.undecided()
    assert net.readings <= 4 * 8
    net.wait(PERIOD)
    assert [ref.origin for ref in net.decide()] == [0]


def test_a_first_member_whose_clock_is_weeks_behind_delays_a_timer_by_one_period():
    net = Clocks(-WEEK_MS, 0, 0, 0, timers=(NOON_MS + 100,))
    net.wait(100 + PERIOD)
    assert {ref.time_ms for ref in net.decide()} == {NOON_MS + 100 + PERIOD}


def test_timers_that_one_block_has_left_get_the_next_at_once():
    net = Clocks(timers=(NOON_MS + 100,) * 3)
    net.wait(100)
    assert [len(net.decide()) for _ in range(4)] == [1, 1, 1, 0]
    assert net[3].executor.next_due_ms is None


def test_no_batch_is_ordered_while_the_last_one_waits_for_execution():
    net = Clocks(timers=(NOON_MS + 100,))
    net.wait(100)
    net[0].executing = False
    assert len(net.decide()) == 1
    net.wait(4 * PERIOD)
    assert not net.undecided()


def test_changing_the_timers_without_a_time_does_not_keep_the_next_member_waiting():
    net = Clocks(timers=(NOON_MS + 100,))
    del net.hosts[0]
    net.wait(100)
    for due_ms in range(NOON_MS, NOON_MS + 5):
        for host in net.hosts.values():
            host.executor.application.times_ms = [due_ms]  # type: ignore[attr-defined]
            host.commit()
        net.wait(PERIOD // 5)
    assert [ref.origin for ref in net.undecided(1)] == [1]


def test_a_wanted_time_gets_one_batch_without_any_timer():
    net = Clocks()
    for host in net.hosts.values():
        host.wall_ms += WEEK_MS
        host.step(TimeWanted(0, NOON_MS + WEEK_MS))
    assert not net[2].replica.alarm.has_passed(NOON_MS + WEEK_MS)
    assert len(net.decide()) == 1
    assert net[2].replica.alarm.has_passed(NOON_MS + WEEK_MS)
    net.wait(8 * PERIOD)
    assert not net.undecided()


def delay_by_old_readings(pause_ms: int, backlog: int) -> None:
    """Let a Byzantine first member fire one timer after each pause, while `backlog` decisions await execution."""
    net, old = Clocks(timers=tuple(range(NOON_MS + 10, NOON_MS + 210, 10))), []
    byzantine = net[0].replica
    byzantine.alarm._dissemination = Mock(order_empty=lambda: None)
    for _ in range(20):
        net.wait(10)
        byzantine.readings._ask()
        net[0].do()
        net.run()
        old.append(byzantine.readings.highest)
    executions, on_executed = list[Executed](), net[1].replica._handlers[Executed]

    def execute_late(event: Executed) -> None:
        executions.append(event)
        if len(executions) > backlog:
            on_executed(executions.pop(0))

    net[1].replica._handlers[Executed] = execute_late
    for step, byzantine.readings.highest in enumerate(old[: 4 * PERIOD // pause_ms + 3 * backlog]):
        byzantine.dissemination.order_empty()
        net[0].do()
        if any(ref.origin == 1 for ref in net.decide()):
            return
        net.wait(pause_ms if step >= backlog else 0)
    raise AssertionError("the second member has not advanced the time")


@settings(max_examples=10)
@given(pause_ms=st.integers(6, 30).map(lambda steps: 10 * steps), backlog=st.integers(0, 1))
def test_slow_progress_with_old_readings_does_not_keep_the_next_member_waiting(pause_ms, backlog):
    delay_by_old_readings(pause_ms, backlog)
