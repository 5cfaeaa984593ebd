"""Scheduled commands run once, in order, and not before their time."""

from datetime import datetime, timedelta

import pytest

from bftkit import Replicated, command, emit, end_of_block, now, query, schedule
from bftkit.apps.replicated.execution.blocks import UNIX_EPOCH
from bftkit.apps.replicated.execution.events import BLOCK_EVENT_BYTES, CALL_EVENT_BYTES
from bftkit.apps.replicated.execution.results import CommandFailure
from bftkit.apps.replicated.model.timers import TIMERS_PER_BLOCK
from bftkit.errors import ApplicationError
from tests.apps.replicated.model.agenda import Agenda, Chain
from tests.apps.replicated.model.hosted import CALLER
from tests.apps.replicated.model.replicas import run_replicas


def test_a_timer_runs_once_when_its_time_has_come_and_keeps_its_caller():
    chain = Chain()
    chain.call(Agenda.remind, "tea", 500, at=1_000)
    assert chain.runner.next_due_ms() == 1_500
    chain.block(at=1_499)
    assert chain.call(Agenda.texts) == []
    chain.block(at=1_500)
    chain.block(at=9_000)
    assert list(chain.application.rung.values()) == [("tea", UNIX_EPOCH + timedelta(seconds=1.5), CALLER)]
    assert chain.runner.next_due_ms() is None


def test_timers_run_by_time_then_as_scheduled_and_before_the_commands_of_their_block():
    chain = Chain()
    for text, ms in [("c", 20), ("a", 10), ("d", 20), ("b", 10)]:
        chain.call(Agenda.remind, text, ms)
    assert chain.call(Agenda.count, at=20) == 4
    assert chain.call(Agenda.texts) == ["a", "b", "c", "d"]


def test_a_cancelled_timer_never_runs():
    chain = Chain()
    first, second = (chain.call(Agenda.remind, text, ms) for text, ms in [("first", 10), ("second", 20)])
    assert [chain.call(Agenda.forget, first), chain.call(Agenda.forget, first)] == [True, False]
    assert chain.runner.next_due_ms() == 20
    assert chain.call(Agenda.forget, second, at=20) is False
    assert chain.call(Agenda.texts) == ["second"]
    assert chain.call(Agenda.remind, "third", 10) not in (first, second)


def test_a_command_that_raises_has_scheduled_nothing():
    chain = Chain()
    assert chain.call(Agenda.remind, "tea", 10, True) == CommandFailure("", "refused")
    assert chain.runner.next_due_ms() is None


def test_a_timer_that_raises_changes_nothing_is_logged_and_is_not_tried_again():
    chain = Chain()
    for text in ("refuse", "tea"):
        chain.call(Agenda.remind, text, 10)
    chain.block(at=10)
    chain.block(at=20)
    assert chain.call(Agenda.texts) == ["tea"]
    assert [(failed.height, failed.index) for failed in chain.failed] == [(4, -1)]


def test_a_timer_that_exhausts_the_memory_stops_the_node():
    chain = Chain()
    chain.call(Agenda.remind, "tea", 10)
    chain.call(Agenda.remind, "memory", 10)
    with pytest.raises(ApplicationError, match="at command 4/-2"):
        chain.block(at=10)


def test_a_block_runs_a_bounded_number_of_timers_and_asks_for_another():
    chain = Chain()
    chain.call(Agenda.remind_often, TIMERS_PER_BLOCK + 5)
    chain.block(at=1_000)
    assert (len(chain.application.rung), chain.runner.next_due_ms()) == (TIMERS_PER_BLOCK, 1_000)
    chain.block()
    assert chain.call(Agenda.texts) == [str(number) for number in range(TIMERS_PER_BLOCK + 5)]


class Loud(Replicated):
    rung: int = 0
    blocks: int = 0

    @command
    def plan(self, count: int) -> None:
        for _ in range(count):
            schedule(now(), Loud.ring)

    @command
    def ring(self) -> None:
        self.rung += 1
        emit(bytes(CALL_EVENT_BYTES - 100))

    @end_of_block
    def count(self) -> None:
        self.blocks += 1
        emit(b"end")


def test_a_block_that_is_full_of_events_loses_no_timer_and_no_hook():
    chain, fitting = Chain(Loud()), BLOCK_EVENT_BYTES // CALL_EVENT_BYTES + 1
    chain.call(Loud.plan, fitting + 3, at=1_000)
    assert "events of one block" in chain.call(Loud.ring).reason
    assert (chain.application.rung, chain.runner.next_due_ms()) == (fitting, 1_000)
    chain.block()
    assert (chain.application.rung, chain.application.blocks, chain.failed) == (fitting + 3, chain.header.height, [])


def test_timers_travel_with_a_snapshot():
    chain, restored = Chain(), Chain()
    chain.call(Agenda.remind, "tea", 500, at=1_000)
    assert restored.runner.next_due_ms() is None
    restored.machine.restore(chain.machine.snapshot())
    for each in (chain, restored):
        each.block(at=2_000)
    assert restored.call(Agenda.texts) == ["tea"]
    assert restored.machine.state_root() == chain.machine.state_root()


def test_no_caller_can_call_an_internal_command():
    chain = Chain()
    assert "no such command" in str(chain.call(Agenda.ring, "tea"))
    assert chain.call(Agenda.texts) == []


class Careless(Replicated):
    @command
    def try_it(self, case: str) -> None:
        cases = {
            "no time zone": lambda: schedule(datetime.fromisoformat("2030-01-01"), Careless.try_it, ""),
            "a query": lambda: schedule(now(), Careless.peek),
            "of another class": lambda: schedule(now(), Agenda.ring, ""),
            "retired": lambda: schedule(now(), Careless.later),
        }
        cases[case]()

    @command(retired=True)
    def later(self) -> None: ...

    @query
    def peek(self) -> int:
        return schedule(now(), Careless.try_it, "")


@pytest.mark.parametrize("case", ["no time zone", "a query", "of another class", "retired"])
def test_what_cannot_be_scheduled_fails_the_command(case):
    chain = Chain(Careless())
    assert (chain.call(Careless.try_it, case), chain.runner.next_due_ms()) == (CommandFailure("TypeError"), None)


def test_a_query_cannot_schedule():
    assert Chain(Careless()).call(Careless.peek) == CommandFailure("RuntimeError")


@pytest.mark.parametrize("seed", range(2))
def test_replicas_agree_on_timers_and_hooks(seed):
    run_replicas(Agenda, seed)
