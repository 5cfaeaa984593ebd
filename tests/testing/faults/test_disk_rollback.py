"""Members whose disk is set back in a simulated schedule: they say no word of their engine, and the others go on."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.testing.faults.damage_map import Spare
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule
from tests.mutants.library.rollback import SET_BACK, WIPED

PROMISED = "set back, to be recognised"


@pytest.mark.parametrize(("engine", "replicas", "seed"), [("raft", 3, 0), ("pbft", 4, 0), ("hotstuff", 4, 3)])
@pytest.mark.quick("pbft-*")
def test_a_rollback_is_detected_if_enough_peers_hold_a_mark(engine, replicas, seed):
    world = World(seed, SET_BACK, engine=engine, replicas=replicas)
    outcome = finish(world)
    assert outcome.violations == ()
    assert outcome.faults_hit["set_backs"] == outcome.counters[PROMISED] == outcome.counters["forgot"] == 1
    (stopped,) = [node.stopped for node in world.nodes if node.stopped]
    assert "restored from a backup" in stopped


@pytest.mark.parametrize(
    ("engine", "replicas"),
    [
        ("raft", 3),
        ("pbft", 4),
        *(pytest.param(*more, marks=pytest.mark.slow) for more in [("raft", 5), ("hotstuff", 4)]),
    ],
)
@pytest.mark.quick("raft-3")
def test_a_member_with_an_empty_disk_never_votes_again(engine, replicas):
    for seed in range(20):
        world = World(seed, WIPED, engine=engine, replicas=replicas)
        outcome = finish(world)
        assert outcome.violations == ()
        if "wipes" in outcome.faults_hit:
            break
    (stopped,) = [node.stopped for node in world.nodes if node.stopped]
    assert "has run before with another log" in stopped


@pytest.mark.slow
def test_no_disk_is_rolled_back_if_the_group_could_not_tolerate_it():
    """Of two, none may be lost; and where every disk may rot, more than the faulty ones forget already."""
    for replicas, profile in ((2, SET_BACK), (4, replace(SET_BACK, spare=Spare.NOTHING))):
        outcome = finish(World(0, profile, engine="raft", replicas=replicas))
        assert outcome.violations == ()
        assert "set_backs" not in outcome.faults_hit


def test_a_rollback_can_be_left_out_of_a_recorded_run():
    outcome = finish(World(0, SET_BACK, engine="pbft", decisions={}))
    assert outcome.violations == ()
    assert "set_backs" not in outcome.faults_hit


def test_a_mark_of_another_member_does_not_prove_a_rollback():
    """Regression: a Byzantine member sent one mark to two members, and the second trusted the first one's check."""
    assert run_schedule(7, engine="pbft", replicas=5).ok
