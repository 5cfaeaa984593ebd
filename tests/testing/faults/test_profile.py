"""Drawing what goes wrong."""

import pytest

from bftkit.errors import ConfigurationError
from bftkit.testing.faults.profile import CALM, PLANNED, PROFILES, profile_of


@pytest.mark.parametrize("name", PROFILES)
def test_one_seed_draws_one_profile(name):
    assert profile_of(name, 7) == profile_of(name, 7)


def test_calm_is_calm():
    for seed in range(20):
        profile = profile_of("calm", seed)
        assert (profile.loss, profile.duplication, profile.spike) == (0, 0, 0)
        assert not any(getattr(profile, kind) for kind in PLANNED)
    assert not any(getattr(CALM, kind) for kind in PLANNED)


def test_a_swarm_enables_each_fault_in_some_seeds_and_leaves_it_out_in_others():
    drawn = [profile_of("all", seed) for seed in range(100)]
    fields = (*PLANNED, "loss", "duplication", "spike", "replay", "byzantine")
    for field in (*fields, "adversarial", "twins"):
        values = [bool(getattr(profile, field)) for profile in drawn]
        assert any(values), field
        assert not all(values), field
    assert len({profile.crash_modes for profile in drawn}) > 5


def test_one_seed_in_a_hundred_signs_for_real():
    real = sum(profile_of("all", seed).real_signatures for seed in range(2_000))
    assert 10 <= real <= 35


def test_the_named_parts_hold_their_own_faults_only():
    for seed in range(20):
        network, crash = profile_of("network", seed), profile_of("crash", seed)
        assert network.crashes == network.power_cuts == network.sync_errors == network.byzantine == 0
        assert crash.partitions == crash.cuts == crash.loss == 0
        assert profile_of("byzantine", seed).byzantine


def test_an_unknown_name_is_refused_with_the_known_ones():
    with pytest.raises(ConfigurationError, match="calm, network, crash, disk, clock, application, byzantine, all"):
        profile_of("stormy", 1)
