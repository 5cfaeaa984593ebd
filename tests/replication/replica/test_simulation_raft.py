"""Raft under the replica: random schedules of crashes, loss, cuts and slow disks, for groups of every kind of size."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from bftkit.plugins import load_engine
from bftkit.testing.faults.profile import Profile, draw_profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import liveness_bound_ms, run, run_schedule
from tests.portions import one_in
from tests.replication.replica.schedules import run_range, total, unchanged

SEEDS = 40
AWAY = Profile(
    duration_ms=4_000,
    clients=4,
    envelopes=60,
    think_ms=150,
    crashes=1,
    down_ms=(3_000, 500),
    checkpoint_interval=2,
    snapshot_positions=4,
    segment_bytes=4_096,
)
"""One member is down for long while the others take checkpoints and snapshots in quick succession."""


@pytest.mark.full
@pytest.mark.parametrize("first", one_in(15, range(0, 120, 8)))
def test_three_members(first):
    run_range(first, 8, engine="raft", replicas=3)


@pytest.mark.full
@pytest.mark.parametrize("members", [1, 2])
@pytest.mark.parametrize("first", one_in(8, range(0, 40, 5)))
def test_groups_that_tolerate_no_fault(members, first):
    run_range(first, 5, engine="raft", replicas=members)


@pytest.mark.parametrize("members", one_in(3, [5, 4, 7]))
@pytest.mark.slow
def test_larger_groups(members):
    run_range(0, 15, engine="raft", replicas=members)


@pytest.mark.slow
def test_schedules_of_the_network_exercise_what_they_are_for():
    outcomes = run_range(20_000, SEEDS, engine="raft", replicas=3, profile="network")
    assert total(outcomes, "lost") > 1_000
    hits = Counter(name for outcome in outcomes for name in outcome.faults_hit)
    assert {"cuts", "partitions", "flaps", "clogs", "throttles", "resets", "replay"} <= set(hits)
    assert total(outcomes, "view") > 4 * SEEDS
    assert total(outcomes, "caught up") > 0


@pytest.mark.slow
def test_schedules_of_crashes_exercise_what_they_are_for():
    outcomes = run_range(30_000, SEEDS, engine="raft", replicas=3, profile="crash")
    assert total(outcomes, "crashes") > 2 * SEEDS
    assert total(outcomes, "stable") > 4 * SEEDS


@pytest.mark.slow
def test_a_member_that_was_away_for_long_takes_over_a_state():
    outcomes = run_range(0, 8, engine="raft", replicas=3, profile=AWAY)
    assert total(outcomes, "state transfers") > 0


@pytest.mark.full
def test_a_member_that_lags_is_not_left_behind_by_what_it_offers():
    """Batches that it cannot know to be decided are ordered once more, and must not keep it from catching up."""
    assert run_schedule(7, engine="raft", replicas=3, profile=AWAY).commits < 500


def test_nor_where_each_batch_takes_a_position(monkeypatch):
    """Two members offered what was decided before their state, again and again, and never got hold of a newer one."""
    monkeypatch.setattr("bftkit_raft.config.MAX_ENTRIES", 1)
    monkeypatch.setattr("bftkit_raft.replication.MAX_INFLIGHT_BYTES", 100)
    settings = (("batches_per_entry", "1"), ("in_flight", "1"))
    outcome = run_schedule(213, engine="raft", replicas=5, profile=unchanged("crash", 213), settings=settings)
    assert outcome.violations == ()


@pytest.mark.full
@pytest.mark.parametrize("first", one_in(6, range(0, 12, 2)))
def test_leases_change_nothing_about_what_is_decided(first):
    spec = load_engine("raft")
    for seed in range(first, first + 2):
        options = spec.options_type(election_timeout_ms=200, heartbeat_ms=20, lease_reads=True)
        world = World(seed, Profile(crashes=4, partitions=2, loss=0.05), engine=spec, replicas=3, options=options)
        run(world)
        assert world.checkers.commits > 0


def test_only_crashes_are_injected_where_only_crashes_are_tolerated():
    for seed in range(60):
        profile = draw_profile("byzantine", Random(seed))
        world = World(seed, profile, engine=load_engine("raft"), replicas=5)
        assert world.checkers.suspects == {}
        assert world.tolerated == 0


def test_it_heals_within_ten_elections():
    world = World(1, Profile(), engine=load_engine("raft"), replicas=3)
    assert liveness_bound_ms(world) == 10 * 2 * 200


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["byzantine", "clock", "disk"])
def test_other_profiles(profile):
    run_range(40_000, 10, engine="raft", replicas=3, profile=profile)


@pytest.mark.full
def test_the_same_seed_gives_the_same_run():
    first, second = (run_schedule(4, engine="raft", replicas=3) for _ in range(2))
    assert first.trace_hash == second.trace_hash


def test_what_was_decided_and_is_heard_of_again_may_be_kept_for_longer():
    assert run_schedule(343, engine="raft", replicas=3, profile=unchanged("all", 343)).violations == ()
