"""A sandbox has the callers, the time, the transactions, the timers and the events of a cluster."""

from dataclasses import dataclass
from datetime import datetime, timedelta

import pytest

from bftkit import Caller, CommandFailed, Rejected, Replicated, caller, command, emit, now, query, schedule
from bftkit.apps.replicated.batteries.locks import Locks
from bftkit.testing import Sandbox

HOUR = timedelta(hours=1)
ANN, BOB = Caller("acme", "ann"), Caller("bob")


@dataclass
class Rung:
    owner: Caller
    at: datetime


class Alarms(Replicated, events=[Rung]):
    count: int = 0

    @command
    def add(self, hours: int, divisor: int = 1) -> int:
        self.count += 1
        emit(b"set")
        schedule(now() + hours * HOUR, Alarms.ring, hours)
        return self.count // divisor

    @add.check
    def check_add(self, hours: int, divisor: int = 1) -> None:
        if caller().name == "eve":
            raise Rejected("not eve")

    @command(internal=True)
    def ring(self, hours: int) -> None:
        if hours == 13:
            raise Rejected("broken")
        emit(Rung(caller(), now()))

    @query
    def time(self) -> datetime:
        return now()


def test_each_timer_runs_at_its_time_with_its_caller():
    sandbox = Sandbox(Alarms())
    start = sandbox.now
    for sandbox.caller, hours in ((ANN, 2), (BOB, 1), (BOB, 9)):
        sandbox.call(Alarms.add, hours)
    sandbox.advance(3 * HOUR)
    assert sandbox.emitted(Rung) == [Rung(BOB, start + HOUR), Rung(ANN, start + 2 * HOUR)]
    assert sandbox.call(Alarms.time) == start + 3 * HOUR


def test_a_failed_command_leaves_no_row_timer_or_event():
    sandbox = Sandbox(alarms := Alarms())
    with pytest.raises(CommandFailed, match=r"^the call raised ZeroDivisionError\(.*\)$") as failure:
        sandbox.call(Alarms.add, 1, 0)
    sandbox.advance(HOUR)
    assert isinstance(failure.value.__cause__, ZeroDivisionError)
    assert (alarms.count, sandbox.emitted(bytes), sandbox.emitted(Rung)) == (0, [], [])


def test_checks_and_internal_commands_refuse_calls():
    sandbox = Sandbox(Alarms(), caller=("acme", "eve"))
    for method, words in ((Alarms.add, "not eve"), (Alarms.ring, "no such command")):
        with pytest.raises(Rejected, match=words):
            sandbox.call(method, 1)


def test_a_failed_timer_fails_the_test():
    sandbox = Sandbox(Alarms())
    sandbox.call(Alarms.add, 13)
    with pytest.raises(CommandFailed, match="timer"):
        sandbox.advance(24 * HOUR)


def test_counters_follow_the_chosen_generation():
    assert Sandbox(Locks(), generation=2).call(Locks.acquire, "door", "ann", 60).token == 2 * 10**12 + 1
    for generation in (-1, 901):
        with pytest.raises(ValueError, match="between 0 and 900"):
            Sandbox(Locks(), generation=generation)


def test_the_time_advances_by_a_timedelta():
    with pytest.raises(TypeError, match="duration must be a timedelta"):
        Sandbox(Alarms()).advance(5)  # type: ignore[arg-type]  # the mistake that is tested


def test_a_string_is_not_a_caller():
    with pytest.raises(TypeError, match="caller must be a Caller"):
        Sandbox(Alarms(), caller="jo").call(Alarms.add, 1)  # type: ignore[arg-type]  # the mistake that is tested
