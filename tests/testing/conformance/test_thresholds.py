"""The kit passes a sound engine that tolerates a fifth of faults, and reports its variants that fork."""

import re
from fractions import Fraction
from itertools import islice
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from bftkit.core.engine import EngineSpec
from bftkit.plugins import load_engine
from bftkit.testing.conformance import check_engine, conformance_cases
from bftkit.testing.conformance.case import Case, Trial
from bftkit.testing.conformance.report import sizes_of
from bftkit.testing.conformance.thresholds import thresholds
from bftkit.testing.conformance.thresholds.roles import draw_cast
from bftkit.testing.engines.scenario import replay_scenario
from bftkit.testing.violation import Violation
from tests.portions import briefly
from tests.testing.conformance.minimmit_variants import VARIANTS, minimmit

MINIMMIT = load_engine("minimmit")
MANUAL = Path(__file__).resolve().parents[3] / "docs/engines/test-an-engine.md"

QUICK = (
    "a timeout nullifies an earlier view after a vote",
    "a leader nullifies after its proposal",
    "a member contradicts twice",
    "a vote follows a nullify vote",
    "a restart forgets the votes",
    "a finalization forgets the later votes",
    "only the last skipped view is checked",
    "a nullification covers the view before it",
    "2f notarize a block",
    "a notarization proves a commit",
)


def first_case(spec: EngineSpec, name: str = "thresholds") -> Case:
    return conformance_cases(spec, properties=[name])[0]


@pytest.mark.parametrize("name", ["voting-power", "leader-of-quorum", "one-clock", "certificates"])
def test_a_view_that_ends_without_a_quorum_is_no_violation(name):
    for case in conformance_cases(MINIMMIT, properties=[name], members=[6], seeds=[2]):
        briefly(case).run()


def test_a_timeout_after_a_vote_is_reported_with_a_scenario_that_repeats_the_fork():
    with minimmit(*VARIANTS["a timeout nullifies after a vote"]) as spec:
        failure = Case(spec, replace(thresholds, max_runs=20), 6, 1).failure()
        assert failure is not None
        commands, _, trace = failure.scenario.partition("----\n")
        assert " FORKS " in trace
        with pytest.raises(Violation, match="another instance decided"):
            replay_scenario(commands, spec)
    replay_scenario(commands, MINIMMIT)


def test_the_script_in_the_manual_forks_only_the_variant():
    (script,) = re.findall(r"```text\n(cluster 6 .*?)```", MANUAL.read_text(encoding="utf-8"), re.DOTALL)
    replay_scenario(script, MINIMMIT)
    with (
        minimmit(*VARIANTS["a timeout nullifies after a vote"]) as spec,
        pytest.raises(Violation, match=r"n1 decides \[f1\] at position 1, but another instance decided \[b1\]"),
    ):
        replay_scenario(script, spec)


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in VARIANTS]
)
def test_a_variant_that_forks_is_reported(name):
    with minimmit(*VARIANTS[name]) as spec:
        cases = conformance_cases(spec, properties=["proofs", "thresholds"], members=[6])
        problem = next((found[1] for case in cases if (found := case.first_problem())), "")
    assert re.search("another instance decided|conflicting statement|validated its block|unsound commit proof", problem)


def test_a_certificate_below_the_small_threshold_is_reported():
    with minimmit(*VARIANTS["check accepts f + 1 signatures"]) as spec:
        found = first_case(spec, "certificates").first_problem()
    assert found is not None
    assert "accepted without a quorum" in found[1]


def test_a_leader_of_a_view_that_too_few_have_ended_is_reported():
    with minimmit(*VARIANTS["2f nullify a view"]) as spec, pytest.raises(Violation, match="no quorum has reached"):
        check_engine(spec, properties=["leader-of-quorum"])


def test_the_scenario_of_a_run_repeats_the_run():
    assert thresholds.search is not None
    for trial in islice(thresholds.search(Trial(thresholds, MINIMMIT, 6, 2)), 8):
        trial.traced = True
        assert trial.problem() is None
        again = trial.again(trial.lines, traced=True)
        assert again.problem() is None
        assert again.group.trace == trial.group.trace


@pytest.mark.parametrize("powers", [6, 7, 11, (2, 1, 1, 1, 1, 1)])
def test_the_voters_are_a_bare_quorum_and_the_others_can_decide_without_the_witness(powers):
    for seed in range(10):
        quorum, (byzantine, outsiders, witness, voters) = draw_cast(MINIMMIT, MINIMMIT.quorum(powers), Random(seed))
        assert sorted([*byzantine, *outsiders, witness, *voters]) == list(range(quorum.members))
        assert quorum.tolerates(byzantine)
        assert quorum.is_quorum(quorum.others(outsiders))
        assert not any(quorum.is_quorum(quorum.others([*outsiders, voter])) for voter in voters)
        assert quorum.is_quorum(quorum.others([witness]))


def test_sizes_and_powers_are_those_that_the_engine_accepts():
    assert sizes_of(MINIMMIT) == (1, 2, 3, 6, 7)
    cases = conformance_cases(MINIMMIT)
    assert {case.members for case in cases if case.property.once} == {6}
    assert cases[0].members == 6
    check_engine(MINIMMIT, properties=["first-leader"], members=[2, 3], seeds=range(2, 30, 2))


def test_a_bound_that_needs_more_than_seven_members_gets_them():
    assert sizes_of(replace(MINIMMIT, fault_bound=Fraction(1, 8)))[-1] == 9


def test_the_property_does_not_apply_without_a_lower_bound():
    assert not conformance_cases("pbft", properties=["thresholds"])
    assert not conformance_cases(replace(load_engine("pbft"), fault_bound=Fraction(1, 3)), properties=["thresholds"])
