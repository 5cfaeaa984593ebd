"""Users' state machines with all that they offer: what `query` and `check` get wrong in a run is found."""

from __future__ import annotations

import itertools

import pytest

from bftkit.batteries.dictionary import Dict
from bftkit.errors import Rejected
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.workload import Sum
from bftkit.testing.simulation import UNKNOWN_COMMANDS, simulate
from tests import machines
from tests.machines import KeyValue

READS = Profile(clients=2, envelopes=10, think_ms=20, reads=1.0)
ENGINES = pytest.mark.parametrize(("engine", "replicas"), [("pbft", 4), ("raft", 3), ("solo", 1)])
KEYS = (b"k0", b"k1", b"k2")
BAD = b"bad"


def put(random) -> bytes:
    return machines.put(random.choice(KEYS), b"%d" % random.randrange(9))


def get(random) -> bytes:
    return machines.get(random.choice(KEYS))


def number_or_bad(random) -> bytes:
    return BAD if random.random() < 0.3 else b"%d" % random.randrange(9)


@ENGINES
@pytest.mark.quick("pbft-4")
def test_custom_queries_are_sent_and_answered_correctly(engine, replicas):
    asked: list[bytes] = []

    class Asked(KeyValue):
        def query(self, request):
            asked.append(request)
            return super().query(request)

    outcome = simulate(Asked, faults=READS, engine=engine, replicas=replicas, commands=put, queries=get)
    assert outcome.ok, outcome.violations
    assert len(asked) > outcome.counters["reads"] > 10
    assert {machines.get(key) for key in KEYS} == set(asked)


@ENGINES
def test_an_answer_that_depends_on_more_than_the_state_is_detected(engine, replicas):
    numbers = itertools.count()

    class Counting(Sum):
        def query(self, request):
            return b"%d" % next(numbers)

    outcome = simulate(Counting, faults=READS, engine=engine, replicas=replicas)
    assert "read" in outcome.violations[0].lower()


def test_a_query_that_changes_the_state_is_detected():
    class Careless(Sum):
        def query(self, request):
            self.total += 1
            return super().query(request)

    outcome = simulate(Careless, faults=READS, engine="pbft")
    assert not outcome.ok


def test_only_custom_queries_must_have_an_answer():
    class Strict(Sum):
        def query(self, request):
            raise ValueError(request)

    assert simulate(Strict, faults=READS, engine="solo", replicas=1).ok
    outcome = simulate(Strict, faults=READS, engine="solo", replicas=1, queries=lambda random: b"sum")
    assert "read failed" in outcome.violations[0]


class Checked(Sum):
    """Refuses bad commands in its check, and would fail if it executed them."""

    def check(self, command):
        if command == BAD:
            raise Rejected("a bad command")

    def apply(self, command):
        assert command != BAD
        return super().apply(command)


@ENGINES
@pytest.mark.quick("raft-3")
def test_commands_are_checked_before_they_are_executed(engine, replicas):
    outcome = simulate(Checked, faults=READS, engine=engine, replicas=replicas, commands=number_or_bad)
    assert outcome.ok, outcome.violations
    assert list(outcome.raised) == ["Rejected"]
    assert outcome.acknowledged > 5


def test_a_check_that_depends_on_more_than_the_command_is_detected():
    verdicts = itertools.cycle([True, True, False])

    class Moody(Sum):
        def check(self, command):
            if not next(verdicts):
                raise Rejected("not today")

    profile = Profile(clients=2, envelopes=10, think_ms=20, repeat=1.0)
    outcome = simulate(Moody, faults=profile, engine="pbft")
    assert not outcome.ok


class Plain:
    """A sum without optional methods, which raises an exception at what is no number."""

    def __init__(self):
        self.total = 0

    def apply(self, command):
        self.total += int(command)
        return self.snapshot()

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, data):
        self.total = int(data)


def test_exceptions_are_results_that_the_outcome_counts_once_for_each_command():
    outcome = simulate(Plain, faults="all", commands=number_or_bad)
    assert outcome.ok, outcome.violations
    assert outcome.changed_state
    assert list(outcome.raised) == ["ValueError"]
    assert 0 < outcome.raised["ValueError"] < outcome.commands


def test_a_run_whose_commands_the_machine_does_not_know_fails():
    class Deaf(Plain):
        def apply(self, command):
            raise Rejected("no such command")

    outcome = simulate(Deaf, faults=READS, engine="solo", replicas=1)
    assert outcome.violations == (UNKNOWN_COMMANDS,)
    assert outcome.raised == {"Rejected": outcome.commands}
    chosen = simulate(Deaf, faults=READS, engine="solo", replicas=1, commands=number_or_bad)
    assert (chosen.ok, chosen.changed_state) == (True, False), "the user knows his commands"


def test_the_commands_of_the_class_are_the_default():
    assert simulate(Dict, faults=READS, engine="solo", replicas=1).changed_state
