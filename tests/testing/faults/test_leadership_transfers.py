"""Leaders that are told to hand over in the middle of a simulated schedule."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import finish, run_schedule
from tests.portions import one_in

EAGER = Profile(hand_overs=6, duration_ms=2_000, crashes=2, cuts=3, partitions=1, reads=0.5, envelopes=20)
UNTOUCHED = msgspec.structs.replace(EAGER, hand_overs=0, crashes=0, cuts=0, partitions=0)


def test_leadership_is_transferred_without_a_fault():
    profile = msgspec.structs.replace(UNTOUCHED, hand_overs=6)
    still, moved = (run_schedule(1, engine="raft", replicas=3, profile=each) for each in (UNTOUCHED, profile))
    assert still.violations == moved.violations == ()
    assert moved.faults_hit["hand_overs"] >= 3
    assert moved.counters["view"] > still.counters["view"]


@pytest.mark.parametrize("settings", [(), (("lease_reads", "true"),)], ids=["asking", "with leases"])
@pytest.mark.parametrize("members", one_in(3, [2, 3, 5]))
def test_transfers_are_safe_during_crashes_and_cuts(members, settings):
    for seed in range(4):
        outcome = run_schedule(seed, engine="raft", replicas=members, profile=EAGER, settings=settings)
        assert outcome.violations == ()


def test_engines_without_transfers_get_no_request():
    assert "hand_overs" not in run_schedule(0, engine="pbft", profile=EAGER).faults_hit


def test_a_transfer_can_be_left_out_of_a_recorded_run():
    outcome = finish(World(1, EAGER, engine="raft", replicas=3, decisions={}))
    assert outcome.violations == ()
    assert "hand_overs" not in outcome.faults_hit
