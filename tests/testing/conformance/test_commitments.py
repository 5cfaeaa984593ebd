"""The property `commitments` passes sound engines, and reports a member that helps to decide a rival."""

from functools import partial
from itertools import islice
from random import Random

import pytest

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum, members_needed
from bftkit.testing.conformance import conformance_cases
from bftkit.testing.conformance.case import Case, Trial
from bftkit.testing.conformance.commitments import commitments
from bftkit.testing.conformance.commitments.plans import cast_roles
from bftkit.testing.engines.powers import draw_shared_powers
from bftkit.testing.engines.scenario import replay_scenario
from bftkit.testing.violation import Violation
from tests.testing.conformance.forking import VARIANTS, basic_hotstuff_spec, fast_path_spec, plugin
from tests.testing.conformance.tendermint import FORKING, tendermint_spec

QUICK = (
    "tendermint: compaction loses the lock",
    "tendermint: the valid round needs no polka",
    "basic: the first lock stays",
    "fast path: a restart loses the lock",
    "pbft: only the last view is reported",
    "three-chain: a restart loses the lock",
    "raft: compaction loses the entries",
)


def first_case(spec: EngineSpec) -> Case:
    """Return the case that goes through the list of plans."""
    return conformance_cases(spec, properties=["commitments"], members=[members_needed(spec.fault_model, 1)])[0]


@pytest.mark.slow
def test_a_precommit_without_a_lock_after_a_missed_proposal_is_reported_with_a_scenario_that_repeats_the_fork():
    spec = tendermint_spec(*FORKING["no lock without the proposal"])
    failure = first_case(spec).failure()
    assert failure is not None
    commands, _, trace = failure.scenario.partition("----\n")
    assert "on Proposal v0 p1 lose from" in commands
    assert "FORKS 1" in trace
    with pytest.raises(Violation, match="another instance decided"):
        replay_scenario(commands, spec)
    replay_scenario(commands, tendermint_spec())


@pytest.mark.parametrize(
    "name", [name if name in QUICK else pytest.param(name, marks=pytest.mark.slow) for name in VARIANTS]
)
def test_a_variant_that_forks_is_reported_by_the_first_case(name):
    with VARIANTS[name]() as spec:
        found = first_case(spec).first_problem()
    assert found is not None
    assert "another instance decided" in found[1]


@pytest.mark.slow
def test_the_engines_that_only_these_variants_use_are_sound():
    first_case(basic_hotstuff_spec()).run()
    first_case(fast_path_spec()).run()
    with plugin("three-chain") as spec:
        first_case(spec).run()


def test_the_scenario_of_a_run_repeats_the_run_although_copies_of_the_engines_were_offered_rivals():
    assert commitments.search is not None
    trials = commitments.search(Trial(commitments, basic_hotstuff_spec(), 4, 1))
    for trial in islice(trials, 12):
        trial.traced = True
        assert trial.problem() is None
        again = trial.again(trial.lines, traced=True)
        assert again.problem() is None
        assert again.group.trace[: len(trial.group.trace)] == trial.group.trace


@pytest.mark.parametrize("model", FaultModel)
@pytest.mark.parametrize("members", range(4, 8))
def test_the_link_is_all_that_two_quorums_share_besides_the_tolerated_members(model, members):
    for seed in range(20):
        random = Random(seed)
        quorum = Quorum.of(model, draw_shared_powers(partial(Quorum.of, model), members, random) if seed else members)
        byzantine, link, witnesses, outsiders = roles = cast_roles(model, quorum, random)
        assert sorted(member for role in roles for member in role) == list(range(members))
        assert quorum.tolerates(byzantine)
        assert model is FaultModel.BYZANTINE or not byzantine
        assert quorum.is_quorum(byzantine + link + witnesses)
        assert quorum.is_quorum(byzantine + link + outsiders)
        assert not quorum.is_quorum(byzantine + link[:-1] + witnesses)
        assert not quorum.is_quorum(byzantine + link[1:] + outsiders)
