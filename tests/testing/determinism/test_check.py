"""`check_application` finds the cause of nondeterminism, and passes deterministic state machines."""

import pytest

from bftkit.apps.replicated import encode_call
from bftkit.apps.replicated.batteries.counter import Counter
from bftkit.apps.replicated.batteries.dictionary import Dict
from bftkit.errors import ApplicationError, ConfigurationError
from bftkit.testing.determinism.check import check_application
from tests.testing.determinism import wrong_applications as wrong


@pytest.mark.parametrize("machine", [Counter, Dict, pytest.param(wrong.Words, marks=pytest.mark.slow)])
@pytest.mark.quick("Counter")
def test_what_is_a_function_of_its_log_passes(machine):
    verdict = check_application(machine)
    assert (verdict.ok, verdict.finding, verdict.commands) == (True, None, 300)


@pytest.mark.quick("SetOrder-*")
@pytest.mark.parametrize(
    ("machine", "effect", "cause"),
    [
        (wrong.SetOrder, "result", "hash seed"),
        (wrong.Forgetful, "result", "snapshot"),
        (wrong.Clock, "result", "clock"),
        (wrong.ClockInEvents, "event", "clock"),
        (wrong.CountingQueries, "state", "query"),
        pytest.param(wrong.BuiltinHash, "state", "hash seed", marks=pytest.mark.slow),
        pytest.param(wrong.RandomNumbers, "state", "random numbers", marks=pytest.mark.slow),
        pytest.param(wrong.Chance, "result", "chance", marks=pytest.mark.slow),
        pytest.param(wrong.LocalTime, "result", "time zone", marks=pytest.mark.slow),
        pytest.param(wrong.Encoding, "result", "locale", marks=pytest.mark.slow),
        pytest.param(wrong.Global, "result", "restart", marks=pytest.mark.slow),
    ],
)
def test_the_usual_causes_are_found_and_named(machine, effect, cause):
    finding = check_application(machine).finding
    assert finding is not None
    assert (finding.effect, finding.cause, finding.batch) == (effect, cause, 1)


@pytest.mark.slow
@pytest.mark.parametrize("machine", [wrong.ClockInTimer, pytest.param(wrong.ClockInHook, marks=pytest.mark.slow)])
def test_scheduled_commands_and_hooks_are_checked_too(machine):
    finding = check_application(machine, [encode_call(machine.plan)] * 6, count=6).finding
    assert finding is not None
    assert (finding.effect, finding.cause) == ("state", "clock")


@pytest.mark.slow
def test_blocks_have_evidence_against_the_keys_that_the_genesis_names():
    finding = check_application(wrong.ClockInEvidence, count=10, genesis_arguments={"validator": b"v" * 32}).finding
    assert finding is not None
    assert (finding.effect, finding.cause) == ("state", "clock")


@pytest.mark.slow
def test_the_accounts_that_the_genesis_names_are_callers():
    founders = ["acme", "bb" * 32]
    verdict = check_application(wrong.Founders, count=30, genesis_arguments={"founders": founders})
    assert verdict.finding is not None
    assert verdict.finding.cause == "clock"


def test_given_commands_come_from_the_first_account_that_the_genesis_names():
    votes, founders = [encode_call(wrong.Founders.vote)] * 10, ["acme", "globex"]
    verdict = check_application(wrong.Founders, votes, count=10, genesis_arguments={"founders": founders})
    assert (verdict.ok, verdict.raised) == (True, {})


def test_the_parts_of_the_state_that_differ_are_named():
    finding = check_application(wrong.BuiltinHash, wrong.words("red", "red", "green"), count=3).finding
    assert finding is not None
    assert (finding.number, finding.command, finding.keys) == (1, *wrong.words("red"), (b"counts['red']",))


def test_a_call_that_the_guard_stops_is_a_finding():
    finding = check_application(wrong.OwnClock, wrong.words("red", "blue"), count=2).finding
    assert (finding.effect, finding.number, finding.command) == ("mistake", 2, *wrong.words("blue"))
    assert "now()" in finding.detail and "in OwnClock.execute" in finding.detail


@pytest.mark.slow
def test_a_few_commands_are_enough_where_each_matters():
    finding = check_application(wrong.Global, wrong.words("red", "green", "blue"), count=3).finding
    assert finding is not None
    assert (finding.effect, finding.cause) == ("result", "restart")


def test_a_command_that_stops_every_member_is_a_finding():
    finding = check_application(wrong.Raising, wrong.words("1", "2", "huge"), count=3).finding
    assert finding is not None
    assert (finding.effect, finding.number, finding.command, finding.cause) == ("raises", 3, *wrong.words("huge"), "")
    assert "too much" in finding.detail


def test_exceptions_are_counted():
    verdict = check_application(wrong.Raising, wrong.words("1", "two", "three"), count=3)
    assert (verdict.ok, verdict.raised) == (True, {"ValueError": 2})
    assert "'two'" in verdict.examples["ValueError"]


def test_a_malformed_command_is_counted_if_the_user_gave_it():
    assert check_application(wrong.Raising, [b"five"], count=1).raised == {"Rejected": 1}


@pytest.mark.slow
def test_a_check_without_a_change_of_the_state_fails():
    assert not check_application(wrong.Deaf, count=9).ok
    verdict = check_application(wrong.Deaf, wrong.words("the magic word"), count=1)
    assert (verdict.ok, verdict.changed_state) == (True, True)


def test_what_cannot_be_tried_is_refused():
    with pytest.raises(ApplicationError, match="terminated its process"):
        check_application(wrong.Leaving)
    with pytest.raises(ConfigurationError, match="cannot load the application"):
        check_application("tests.testing.determinism.wrong_applications:Missing")
    with pytest.raises(ConfigurationError, match="move the class to an importable module"):
        check_application("__main__:Mine")


def test_a_command_that_reaches_the_recursion_limit_is_reported():
    commands = [encode_call(wrong.Recursive.count, levels) for levels in (3, 5_000)]
    finding = check_application(wrong.Recursive, commands, count=2).finding
    assert finding is not None
    assert (finding.effect, finding.number) == ("overflow", 2)
