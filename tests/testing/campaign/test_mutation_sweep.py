"""The mutation sweep covers all message types, and finds a missing check."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from bftkit.testing.campaign.mutation_sweep import (
    DROP_MESSAGE,
    MutationCase,
    mutation_cases,
    run_mutation_case,
    sweep_mutations,
)
from bftkit.testing.simulation import finish
from tests.mutants.runner import Mutant, applied, doing_nothing

ENGINES = [("pbft", 4), ("hotstuff", 4), ("raft", 3)]
SEEDS = {"pbft": 1, "hotstuff": 5, "raft": 6}
"""Schedules in which the first member says something of every type."""

MESSAGES = {
    "pbft": {"PrePrepare", "Prepare", "CommitVote", "ViewChange", "NewViewCopy", "Suspect"},
    "hotstuff": {"Proposal", "Vote", "Timeout", "Certificates", "Blocks", "FetchBlocks"},
    "raft": {"AppendEntries", "AppendAccepted", "RequestVote", "RequestVoteReply"},
}


@pytest.mark.parametrize(("engine", "replicas"), ENGINES)
def test_every_type_of_message_is_changed_in_every_way(engine, replicas):
    cases = mutation_cases(engine, replicas=replicas, seed=SEEDS[engine])
    named: dict[str, list[int]] = {}
    for case in cases:
        named.setdefault(case.message, []).append(case.number)
    assert MESSAGES[engine] | {"BatchBody", "CheckpointVote", "PeerStatus", "Commits"} <= set(named)
    assert all(numbers == list(range(DROP_MESSAGE, len(numbers) - 1)) for numbers in named.values())
    assert all(len(numbers) > 1 for numbers in named.values())


@pytest.mark.parametrize(("engine", "replicas"), ENGINES)
@pytest.mark.slow
def test_no_small_change_breaks_a_rule(engine, replicas):
    told: list[MutationCase] = []
    result = sweep_mutations(
        engine, replicas=replicas, seed=SEEDS[engine], step=67, progress=lambda case, outcome: told.append(case)
    )
    assert result.findings == ()
    assert result.ok
    assert result.cases == len(told) > 5
    assert set(result.messages) == {case.message for case in told}


def test_a_part_of_a_sweep_may_run_elsewhere():
    with ThreadPoolExecutor(1) as executor:
        assert sweep_mutations("raft", replicas=3, step=100, executor=executor) == sweep_mutations(
            "raft", replicas=3, step=100
        )


def test_a_case_is_what_it_says():
    (leaves_out,) = [case for case in mutation_cases() if (case.message, case.number) == ("Prepare", DROP_MESSAGE)]
    world = leaves_out.world()
    speak = world.nodes[0].behaviour
    assert speak is not None
    names: set[str] = set()

    def watched(to, message):
        said = speak(to, message)
        names.update(type(one).__name__ for _, one in said)
        return said

    world.nodes[0].behaviour = watched
    assert finish(world).ok
    assert "Prepare" not in names
    assert "CommitVote" in names


@pytest.mark.slow
def test_a_missing_check_is_found():
    broken = Mutant("mine", "Checks nothing.", "bftkit_pbft.validation:_prepared_problem", doing_nothing, ())
    cases = [case for case in mutation_cases() if case.message == "ViewChange"]
    with applied(broken):
        found = [violation for case in cases[::3] for violation in run_mutation_case(case).violations]
    assert found, "a VIEW-CHANGE without proofs was accepted, and the sweep did not find it"
