"""Groups that change while everything else goes wrong, too."""

from __future__ import annotations

import pytest

from bftkit.core.quorum import FaultModel
from bftkit.testing.faults.profile import Profile, profile_of
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule

BUSY = Profile(swaps=4, clients=2, envelopes=10, think_ms=100, duration_ms=2_500)


def played(seed: int, profile: Profile, engine: str) -> World:
    world = World(seed, profile, engine=engine, replicas=4)
    assert finish(world).violations == ()
    return world


@pytest.mark.slow
def test_groups_change_to_every_engine():
    engines: set[str] = set()
    for seed in range(9):
        world = played(seed, BUSY, "raft")
        links = world.nodes[0].replica.transitions
        assert world.checkers.swaps == len(links)
        engines |= {link.config.engine for link in links}
    assert {"pbft", "hotstuff", "raft"} <= engines


def test_groups_with_byzantine_members_never_change_to_a_crash_tolerant_engine():
    models: list[FaultModel] = []
    for seed in range(5, 9):
        world = World(seed, BUSY, engine="pbft", replicas=4, byzantine={3: "silent"})
        assert finish(world).violations == ()
        models += [link.config.fault_model for link in world.nodes[0].replica.transitions]
    assert set(models) == {FaultModel.BYZANTINE}


@pytest.mark.parametrize("name", ["calm", "all"])
def test_a_share_of_the_schedules_changes_its_group(name):
    drawn = [profile_of(name, seed).swaps for seed in range(200)]
    assert 100 < sum(swaps > 0 for swaps in drawn) < 160
    assert profile_of(BUSY, 7) is BUSY


def test_a_fault_counts_from_the_beginning_of_a_change_in_the_log_to_the_next_epoch():
    world = World(0, BUSY, engine="pbft", replicas=4)
    injector, hits = world.injector, world.hits
    hits["crashes"] += 1
    injector.observe_log(0, 5, is_changing=True)
    hits["hand_overs"] += 1
    injector.observe_log(0, 7, is_changing=False)  # it was taken back
    hits["crashes"] += 1
    injector.observe_log(0, 9, is_changing=True)
    injector.observe_log(1, 9, is_changing=False)
    hits["crashes"] += 1
    injector.observe_log(0, 9, is_changing=True)  # from a lagging member
    hits["crashes"] += 1
    assert not injector.hit_reconfiguration
    injector.observe_log(1, 12, is_changing=True)
    hits["crashes"] += 1
    assert injector.hit_reconfiguration
    injector.observe_log(2, 12, is_changing=False)
    assert injector.hit_reconfiguration


def test_faults_of_the_profile_changes_strike_during_one():
    outcomes = [run_schedule(seed, engine="pbft", profile="changes") for seed in range(6)]
    assert not any(outcome.violations for outcome in outcomes)
    assert sum(outcome.counters["schedules with faults in a change"] for outcome in outcomes) >= 4
