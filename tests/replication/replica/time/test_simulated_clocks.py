"""Agreed time in the simulator, with clocks that drift, jump and lie."""

import pytest

from bftkit.testing import Profile, run_schedule

WRONG = Profile(duration_ms=1_000, clock_ms=50, wrong_clocks=1, clients=2, envelopes=4)
LYING = Profile(duration_ms=1_000, clock_ms=50, byzantine=1, false_times=True, clients=3, envelopes=6)


@pytest.mark.full
@pytest.mark.parametrize("seed", [1, 3, 5])
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("*-3")
def test_time_is_never_early_and_timers_run_under_all_faults(engine, seed):
    outcome = run_schedule(seed, engine=engine, profile="clocks")
    assert outcome.ok, outcome.violations


@pytest.mark.full
@pytest.mark.parametrize(("profile", "fault"), [(WRONG, "wrong_clocks"), (LYING, "byzantine: false times")])
def test_wrong_and_lying_clocks_strike_and_do_no_harm(profile, fault):
    outcome = run_schedule(0, profile=profile)
    assert outcome.ok, outcome.violations
    assert outcome.faults_hit[fault]
