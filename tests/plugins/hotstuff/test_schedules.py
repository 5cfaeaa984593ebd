"""Random schedules of a whole chain: all validators agree despite faults, and go on once the faults end."""

import pytest

from bftkit.testing import run_schedule
from tests.plugins.hotstuff.parts import RULES


@pytest.mark.slow
@pytest.mark.parametrize("members", [4, 5, 6, 7])
@pytest.mark.parametrize("rules", RULES)
def test_a_chain_comes_through(members, rules):
    for seed in range(2):
        outcome = run_schedule(seed + members, engine="hotstuff", validators=members, settings=(("rules", rules),))
        assert outcome.violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["all", "byzantine"])
@pytest.mark.parametrize("rules", RULES)
def test_a_chain_comes_through_many_more(profile, rules):
    for seed in range(100, 140):
        assert run_schedule(seed, engine="hotstuff", profile=profile, settings=(("rules", rules),)).violations == ()
