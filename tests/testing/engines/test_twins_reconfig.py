"""Twins scenarios during a reconfiguration: the correct code passes, and broken variants fail."""

from __future__ import annotations

import pytest

from bftkit.testing.engines.twins import TwinsPlan, run_twins, twins_cases
from bftkit.testing.engines.twins_reconfig import DividedWorld, run_change_case
from bftkit.testing.engines.twins_scenarios import VIEW_CHANGES, VOTES, parse_scenario
from tests.mutants.runner import applied, load_mutants

TWO_SIDES = """
members 4
twins 1
leader n0, blocks n0 n1 n2 | n3 n0'
leader n1, blocks n0 n3 | n1 n2 n0'
"""
"""The end of the epoch is decided on one side; then the twin that heard of it goes over to the member that did not."""


@pytest.mark.parametrize(
    ("plan", "count"),
    [
        (TwinsPlan("pbft", views=2, seed=1, change=True), 8),
        (TwinsPlan("pbft", losses=("", VOTES), aimed=True, restarts=True, seed=2, change=True), 4),
        (TwinsPlan("hotstuff", views=4, seed=3, change=True), 6),
        (TwinsPlan("raft", members=3, twins=0, restarts=True, seed=4, change=True), 4),
    ],
    ids=["pbft", "pbft with losses and restarts", "hotstuff", "raft without twins"],
)
@pytest.mark.quick("pbft with*", "raft*")
def test_an_epoch_has_one_end_even_if_twins_sign_for_both_sides(plan, count):
    assert plan.problem() is None
    result = run_twins(plan, range(count))
    assert (result.scenarios, result.violations) == (count, ())


def test_one_side_ends_the_epoch_before_the_other_learns_of_it(monkeypatch):
    epochs, original = [], DividedWorld.heal

    def heal(world):
        epochs.append([node.replica.settings.epoch for node in world.nodes])
        original(world)

    monkeypatch.setattr(DividedWorld, "heal", heal)
    case = run_change_case(TwinsPlan("pbft").spec(), parse_scenario(TWO_SIDES))
    assert case.problem is None
    assert epochs[0] == [1, 1, 1, 0, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("broken", "says"),
    [
        ("epochs: the end is wherever a member is", "in epoch 1 instead of epoch 0"),
        ("epochs: the engine goes on after the end", "after the end of the epoch"),
        ("handoff: one signature is enough", "only 1 members"),
        ("epochs: everything is said once", "no timer to retry it"),
    ],
)
def test_a_broken_rule_of_the_change_is_caught(broken, says):
    plan = TwinsPlan("pbft", losses=("", VIEW_CHANGES), aimed=True, seed=5, change=True)
    with applied(load_mutants()[broken]):
        cases = twins_cases(plan, range(40))
        problem = next((case.problem for _, case in cases if case.problem is not None), "")
    assert says in problem


def test_more_twins_than_an_engine_tolerates_are_rejected():
    assert "at most 1 twins of 4 members" in (TwinsPlan("pbft", twins=2, change=True).problem() or "")
    assert "at most 0 twins of 3 members" in (TwinsPlan("raft", members=3, change=True).problem() or "")
