"""Regression tests: simulated reconfigurations under faults, each of which once broke a rule."""

from __future__ import annotations

import pytest

from bftkit.testing.faults.disk_files import CrashMode
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulation import run_schedule

CRASHES = Profile(
    crashes=6, crashes_at_output=6, crashes_in_disk=4, power_cuts=3, sync_us=(100, 20_000), envelopes=16, think_ms=20,
    crash_modes=(CrashMode.NOTHING, CrashMode.TORN, CrashMode.REORDERED), checkpoint_interval=2, snapshot_positions=4,
    segment_bytes=4_096, swaps=4,
)  # fmt: skip
LOSSES = Profile(
    duration_ms=1_500, link_us=(200, 20_000), in_order=False, loss=0.1, clients=8, envelopes=20, think_ms=1,
    checkpoint_interval=4, snapshot_positions=8, segment_bytes=4_096, swaps=8,
)  # fmt: skip

SLOW_DISKS = Profile(
    duration_ms=1_500, link_us=(100, 2_000), sync_us=(1_000, 40_000), clients=8, envelopes=10, think_ms=1,
    checkpoint_interval=4, snapshot_positions=8, segment_bytes=4_096, swaps=8,
)  # fmt: skip


@pytest.mark.full
@pytest.mark.parametrize(
    ("seed", "engine", "profile"),
    [
        (4, "raft", CRASHES),  # a member started in a smaller group, and held a batch of one who had left
        (3, "pbft", LOSSES),  # a member that knew the end of an epoch received commits behind it
        (9, "raft", SLOW_DISKS),  # a batch of one who had left was asked for, and came when that was known
    ],
)
def test_a_schedule_that_once_went_wrong_goes_right(seed, engine, profile):
    assert run_schedule(seed, engine=engine, profile=profile).violations == ()


@pytest.mark.full
@pytest.mark.parametrize(
    ("engine", "seed"),
    [
        ("hotstuff", 1_425),  # what was decided before the end of an epoch counted as decided behind it
        (
            "raft",
            11_137,
        ),  # what was decided before the end of an epoch and behind it lost its body, and a restart needed it
        ("raft", 14_127),  # a member with a new snapshot still requested bodies from before it
    ],
)
def test_a_drawn_schedule_that_once_went_wrong_goes_right(engine, seed):
    assert run_schedule(seed, engine=engine, replicas=5).violations == ()


@pytest.mark.full
@pytest.mark.parametrize(
    ("engine", "seed"),
    [
        (
            "pbft",
            1_000_163,
        ),  # a damaged batch had to be executed again, and its origin was removed: peers' copies were refused
        ("raft", 2_000_201),  # the end of an epoch was executed after a leap behind it, and then nothing was
        ("hotstuff", 2_003_635),  # operators had asked one member for many changes at once
    ],
)
def test_a_schedule_aimed_at_changes_that_once_went_wrong_goes_right(engine, seed):
    assert run_schedule(seed, engine=engine, replicas=5, profile="changes").violations == ()
