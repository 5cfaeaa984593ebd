"""The conformance tests pass correct engines, and find one broken engine for each promise."""

import ast
import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError
from bftkit.testing.conformance import Case, NotConforming, check_engine, conformance_cases, examine_engine
from bftkit.testing.conformance.byzantine import LIES
from bftkit.testing.conformance.case import Trial
from bftkit.testing.conformance.report import PROPERTIES, run_cases, sizes_of
from bftkit.testing.engines.scenario import replay_scenario
from bftkit.testing.failure import Failure
from bftkit.testing.solo import solo_spec
from bftkit.testing.violation import Violation
from tests.portions import one_in
from tests.testing.conformance.broken_engines import (
    BROKEN,
    CRASH_TOLERANT,
    PBFT,
    Vague,
    broken,
    build_modern,
    forgetting,
)
from tests.testing.template.fixed_leader import fixed_leader_spec

NAMES = [each.name for each in PROPERTIES]
SEEDS = range(1, 9)
ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("case", conformance_cases("solo"), ids=str)
@pytest.mark.quick("*-1")
def test_the_smallest_engine_keeps_its_promises(case):
    case.run()


@pytest.mark.parametrize("case", conformance_cases(CRASH_TOLERANT, members=[2, 3, 5], seeds=[1]), ids=str)
@pytest.mark.slow
def test_an_engine_that_tolerates_crashes_keeps_its_promises(case):
    """PBFT with majorities for quorums: no member is Byzantine, and all other promises hold."""
    case.run()


def test_promises_have_names_and_sentences():
    assert len(set(NAMES)) == len(NAMES)
    assert set(BROKEN) == set(NAMES)
    assert all(each.promise.endswith(".") and each.group for each in PROPERTIES)


@pytest.mark.parametrize("name", one_in(3, sorted(NAMES, key=lambda name: name == "thresholds")))
def test_an_engine_that_breaks_a_promise_is_found(name):
    (result,) = run_cases(conformance_cases(BROKEN[name], properties=[name], seeds=SEEDS))
    assert result.failure is not None
    assert (result.name, result.failure.property, result.failure.engine) == (name, name, BROKEN[name].name)


def test_an_engine_with_an_empty_waiting_on_is_found():
    (result,) = run_cases(conformance_cases(broken(PBFT, Vague), properties=["explains"], seeds=[1]))
    assert result.failure is not None
    assert "names no other member" in result.failure.problem


@pytest.mark.parametrize(
    ("name", "problem", "advice"),
    [
        ("chain", "rate: block", "without waiting for a timer"),
        ("strategies", "rate: block|has stalled", "strategy `VoidReferences`.*Act on every `SuspectLeader`"),
        ("swaps", "has stalled", "Treat a `BlockRef` as opaque"),
    ],
)
def test_a_fault_of_progress_is_reported_with_advice_and_a_trace(name, problem, advice):
    (case,) = conformance_cases(BROKEN[name], properties=[name])
    with pytest.raises(NotConforming, match=f"(?s)({problem}).*{advice}.*chain powers=1,1,1,1 .*----.* starts"):
        case.run()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["chain", "strategies", "swaps"])
def test_these_faults_of_progress_pass_with_bare_engines(name):
    bare = [each.name for each in PROPERTIES if each.group in ("leaders", "liveness") and each.search is None]
    check_engine(BROKEN[name], properties=bare, members=[4], seeds=[1, 2])


@pytest.mark.slow
def test_a_failed_schedule_is_shrunk_to_its_decisions():
    (case,) = conformance_cases(BROKEN["schedules"], properties=["schedules"])
    found = case.failure()
    assert found is not None
    assert re.match(r"seed \d, [1-4] validators, Profile\(", found.scenario) and "\n----\n" in found.scenario


# --- Other interpreters ---------------------------------------------------------------------------------------------


def others() -> list[str]:
    """Return the further interpreters with bftkit that the environment names."""
    return [*filter(None, os.environ.get("BFTKIT_PYTHONS", "").split(os.pathsep))]


def run_elsewhere(interpreter: str, spec: EngineSpec = PBFT) -> Failure | None:
    (case,) = conformance_cases(spec, properties=["hash-seeds"], seeds=[1], interpreters=[interpreter])
    return case.failure()


@pytest.mark.slow
@pytest.mark.parametrize("interpreter", [sys.executable, *others()])
def test_a_run_is_the_same_under_another_interpreter(interpreter):
    assert run_elsewhere(interpreter) is None


@pytest.mark.slow
def test_a_run_that_depends_on_the_interpreter_is_found(tmp_path):
    """This one under another name, by which the engine tells them apart."""
    other = tmp_path / "python-of-next-year"
    other.write_text(f'#!/bin/sh\nLONGER_MS=1 exec {shlex.quote(sys.executable)} "$@"\n')
    other.chmod(0o755)
    assert run_elsewhere(str(other)) is None
    found = run_elsewhere(str(other), broken(PBFT, build=build_modern))
    assert found is not None
    assert f"'{other}': " in found.problem
    assert "under several interpreters differ" in found.problem
    assert f"interpreters=['{other}'])" in found.again[0]


def test_an_interpreter_that_is_not_there_is_a_clear_error():
    with pytest.raises(ConfigurationError, match="interpreter not found: /nowhere/python"):
        conformance_cases("solo", interpreters=["/nowhere/python"])


# --- What is reported -----------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def failure() -> Failure:
    case = conformance_cases(forgetting(), properties=["restarts"])[0]
    found = case.failure()
    assert found is not None
    return found


def test_a_failure_says_what_was_promised_and_found(failure):
    text = str(failure)
    assert text.startswith(
        "broken breaks the promise 'restarts' with 4 members, seed 1.\nPromise: A member that crashes"
    )
    assert "conflicting statement" in failure.problem
    assert "Repeat it with: check_engine(spec, properties=['restarts'], members=[4], seeds=[1])" in text


def test_the_case_in_a_failure_is_small_and_can_be_played_by_itself(failure):
    commands, _, trace = failure.scenario.partition("----\n")
    assert commands.startswith("cluster 4 interval=2 seed=1\n")
    whole = conformance_cases(forgetting(), properties=["restarts"])[0]
    assert len(commands.splitlines()) <= 8 < len(whole.property.plan(_trial(whole)))
    assert "restarts" in trace
    with pytest.raises(Violation, match="conflicting statement"):
        replay_scenario(commands + "----\n", forgetting(), LIES)


def _trial(case: Case) -> Trial:
    return Trial(case.property, case.spec, case.members, case.seed)


def test_the_call_in_a_failure_finds_it_again(failure):
    (call,) = (ast.parse(way, mode="eval").body for way in failure.again if way.startswith("check_engine"))
    settings = {keyword.arg: ast.literal_eval(keyword.value) for keyword in call.keywords}
    with pytest.raises(NotConforming) as caught:
        check_engine(forgetting(), **settings)
    assert caught.value.failures == (failure,)


def test_an_installed_engine_is_tested_again_on_the_command_line():
    found = conformance_cases("pbft", properties=["heals"], members=[4], seeds=[5], bound_ms=1)[0].failure()
    assert found is not None
    assert found.again == (
        "bftkit engine test pbft --property heals --members 4 --seeds 5 --bound-ms 1",
        "check_engine('pbft', properties=['heals'], members=[4], seeds=[5], bound_ms=1)",
    )


def test_digests_are_shortened():
    found = conformance_cases(BROKEN["claims"], properties=["claims"])[0].failure()
    assert found is not None
    shown = str(found).partition("The smallest scenario")[0]
    assert re.search(r"""signature=b['"].{4,16}\.\.['"]""", shown)
    assert len(shown) < len(found.problem)


TWICE_BROKEN = broken(BROKEN["claims"], version="")


def test_the_kit_stops_at_the_first_failure():
    seen: list[str] = []
    report = examine_engine(
        TWICE_BROKEN, properties=["codec", "declared", "claims"], progress=lambda case: seen.append(str(case))
    )
    assert seen == ["codec-4-1", "declared-4-1"]
    assert [(result.name, result.failure is None) for result in report.results] == [
        ("codec", True),
        ("declared", False),
    ]
    with pytest.raises(NotConforming) as caught:
        check_engine(TWICE_BROKEN)
    assert caught.value.failures == report.failures


def test_keep_going_reports_all_broken_promises_at_once():
    with pytest.raises(NotConforming) as caught:
        check_engine(TWICE_BROKEN, properties=["declared", "claims", "codec"], keep_going=True)
    assert [one.property for one in caught.value.failures] == ["declared", "claims"]
    assert str(caught.value).count("breaks the promise") == 2


def test_a_promise_is_not_tried_further_once_it_is_broken():
    seen: list[str] = []
    report = examine_engine(
        forgetting(),
        properties=["restarts", "calm"],
        members=[4],
        seeds=[1, 2],
        keep_going=True,
        progress=lambda case: seen.append(str(case)),
    )
    assert [(result.name, result.cases) for result in report.results] == [("restarts", 1), ("calm", 2)]
    assert seen == ["restarts-4-1", "calm-4-1", "calm-4-2"]
    assert [one.property for one in report.failures] == ["restarts"]
    assert (report.engine, report.fault_model) == ("broken", "byzantine")


# --- What is tried --------------------------------------------------------------------------------------------------


def test_groups_of_all_sizes_that_an_engine_takes_are_tried():
    assert sizes_of(PBFT) == (1, 2, 3, 4, 5, 6, 7)
    assert sizes_of(solo_spec()) == (1,)
    assert {case.members for case in conformance_cases("pbft")} == {1, 2, 3, 4, 5, 6, 7}
    assert {case.members for case in conformance_cases("pbft", members=[6])} == {6}


@pytest.mark.parametrize(("engine", "typical"), [("pbft", 4), ("raft", 3)])
def test_every_property_runs_once_in_the_typical_group_before_any_runs_twice(engine, typical):
    cases = conformance_cases(engine)
    names = list(dict.fromkeys(case.property.name for case in cases))
    assert [(case.property.name, case.seed) for case in cases[: len(names)]] == [(name, 1) for name in names]
    is_typical = [case.members == (4 if case.property.on_a_chain else typical) for case in cases]
    assert all(is_typical[: len(names)])
    assert is_typical == sorted(is_typical, reverse=True)


def test_the_strongest_properties_follow_the_declarations():
    names = [case.property.name for case in conformance_cases("pbft")]
    assert names[:6] == ["declared", "signing-rules", "options", "commitments", "adversary", "voting-power"]


def test_odd_seeds_have_equal_powers_and_even_seeds_unequal_ones():
    cases = conformance_cases("pbft", properties=["calm"], members=[4], seeds=SEEDS)
    assert [case.seed for case in cases if len(set(_trial(case).quorum.powers)) > 1] == [2, 4, 6, 8]


def test_promises_of_another_fault_model_are_not_tried():
    names = {case.property.name for case in conformance_cases("solo")}
    assert "certificates" not in names
    assert "without-leader" not in names, "a group of one tolerates no crash"
    assert "restarts" in names


def test_an_engine_with_a_fixed_leader_is_spared_the_promises_that_need_a_new_one():
    properties = ["without-leader", "strategies", "chain"]
    report = check_engine(fixed_leader_spec(), properties=properties, members=[4], replaces_leader=False)
    assert [result.name for result in report.results] == ["chain"]
    assert list(report.not_applicable) == properties[:2]
    with pytest.raises(NotConforming, match="without-leader"):
        check_engine(fixed_leader_spec(), properties=properties, members=[4])


def test_invalid_arguments_are_a_clear_error():
    with pytest.raises(ConfigurationError, match="unknown property 'perfect': choose from declared, "):
        conformance_cases("solo", properties=["perfect"])
    with pytest.raises(ConfigurationError, match="tests solo with 1 members, not 3"):
        conformance_cases("solo", members=[3])
    with pytest.raises(ConfigurationError, match="cannot build broken for 1 to 7 members: invalid literal"):
        conformance_cases(broken(solo_spec(), build=lambda *arguments: int("no size")))
