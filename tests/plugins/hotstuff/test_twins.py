"""Twins: a member that is two. All 45,760 scenarios of three views: `bftkit sim twins --engine hotstuff --views 3`."""

import pytest

from bftkit.testing.engines.twins import TwinsPlan, run_twins
from bftkit.testing.engines.twins_run import run_twins_case
from bftkit.testing.engines.twins_scenarios import parse_scenario
from bftkit_hotstuff.config import HotStuffOptions
from tests.mutants.hotstuff.chains import GAPS
from tests.mutants.runner import applied, load_mutants
from tests.portions import one_in

OPTIONS = [
    HotStuffOptions(leaders="round_robin"),
    HotStuffOptions(leaders="round_robin", rules="three_chain"),
    HotStuffOptions(leaders="reputation"),
]


@pytest.mark.full
@pytest.mark.parametrize("options", OPTIONS, ids=lambda options: f"{options.rules}, {options.leaders}")
@pytest.mark.parametrize("views", one_in(2, [3, 7]))
def test_no_scenario_divides_or_stops_the_honest(options, views):
    result = run_twins(TwinsPlan("hotstuff", views=views, seed=5, options=options), range(60))
    assert result.violations == ()
    assert result.views == 60 * views


@pytest.mark.full
def test_losses_and_restarts_do_not_either():
    plan = TwinsPlan("hotstuff", losses=("", "votes", "proposals", "view changes"), restarts=True, seed=3)
    assert run_twins(plan, range(60)).violations == ()


@pytest.mark.full
def test_the_scenarios_find_the_rule_without_consecutive_rounds():
    """The flaw of an early Fast-HotStuff, which relab/hotstuff keeps on purpose."""
    with applied(load_mutants()["hotstuff: rounds of a chain may have gaps"]):
        assert run_twins(TwinsPlan("hotstuff", views=3, seed=1), range(20)).violations
        assert run_twins_case("hotstuff", parse_scenario(GAPS)).problem is not None
    assert run_twins_case("hotstuff", parse_scenario(GAPS)).problem is None
