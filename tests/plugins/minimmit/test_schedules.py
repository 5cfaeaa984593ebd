"""Random schedules of a whole chain: all validators agree despite faults, and go on once the faults end."""

import pytest

from bftkit.testing import run_schedule
from tests.portions import one_in


@pytest.mark.full
@pytest.mark.parametrize("members", one_in(4, [None, 3, 7, 11]))
def test_a_chain_comes_through(members):
    outcome = run_schedule(members or 6, engine="minimmit", validators=members)
    assert (outcome.violations, outcome.validators) == ((), members or 6)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["all", "byzantine"])
@pytest.mark.parametrize("seed", range(100, 130))
def test_a_chain_comes_through_many_more(profile, seed):
    assert run_schedule(seed, engine="minimmit", profile=profile).violations == ()
