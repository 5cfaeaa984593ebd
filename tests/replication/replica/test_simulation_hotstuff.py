"""Whole groups on HotStuff, and seeds that have shown a mistake once."""

import pytest

from bftkit.testing.simulation import run_schedule
from tests.replication.replica.schedules import unchanged

THREE_CHAIN = (("leaders", "round_robin"), ("rules", "three_chain"))
REPUTATION = (("leaders", "reputation"),)

ONCE_RED = [
    (67, 4, "all", THREE_CHAIN, "the timer that repeats things kept the patience of the round before"),
    (23, 4, "all", THREE_CHAIN, "a vote of before a crash was said after the round had been given up"),
    (109, 4, "byzantine", THREE_CHAIN, "a proof led over more blocks than the window has"),
    (18, 4, "all", REPUTATION, "no member knew the leader after a restart, and none timed out"),
    (1_064, 4, "all", (), "a snapshot was saved before the record that names the block at its position"),
    (138, 4, "all", REPUTATION, "members without the history led just when two rounds in a row were needed"),
    (3_000_953, 4, "disk", (), "snapshots that wait for space on a full disk were not expected"),
]


@pytest.mark.full
@pytest.mark.parametrize(("seed", "replicas", "profile", "settings", "why"), ONCE_RED)
def test_a_seed_that_was_red_stays_green(seed, replicas, profile, settings, why):
    outcome = run_schedule(
        seed, engine="hotstuff", replicas=replicas, profile=unchanged(profile, seed), settings=settings
    )
    assert outcome.violations == (), why


@pytest.mark.full
@pytest.mark.parametrize("settings", [(), (("leaders", "round_robin"),), THREE_CHAIN], ids=str)
@pytest.mark.parametrize("silent", [(2,), (1, 2), (1, 4)], ids=str)
@pytest.mark.quick(
    "(2,)-()", "(2,)-(('leaders', 'round_robin'), ('rules', 'three_chain'))", "(1, 2)-(('leaders', 'round_robin'),)"
)
def test_a_group_survives_as_many_silent_leaders_as_may_be_faulty(silent, settings):
    """They never speak, also when all else has healed: the others answer within the bound for healed groups."""
    faulty = dict.fromkeys(silent, "silent")
    replicas = 3 * len(silent) + 1
    outcome = run_schedule(1, engine="hotstuff", replicas=replicas, profile="calm", settings=settings, byzantine=faulty)
    assert outcome.violations == ()
    assert outcome.faults_hit["byzantine: silent"] == len(silent)


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [4, 5, 6, 7])
def test_many_schedules_of_all_faults_break_no_rule(replicas):
    for seed in range(1_000, 1_016):
        assert run_schedule(seed, engine="hotstuff", replicas=replicas, profile="all").violations == ()
