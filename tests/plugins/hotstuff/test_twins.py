"""Twins: a member that is two. All 45,760 scenarios of three views: `bftkit sim twins --engine hotstuff --views 3`."""

import pytest

from bftkit.testing.engines.twins import TwinsPlan, run_twins
from bftkit_hotstuff.config import HotStuffOptions
from tests.mutants.hotstuff import chains, views as view_mutants
from tests.mutants.runner import applied
from tests.plugins.hotstuff.parts import RULES
from tests.portions import one_in

LOSSES = ("", "votes", "proposals", "view changes")


@pytest.mark.quick("3-jolteon")
@pytest.mark.full
@pytest.mark.parametrize("rules", RULES)
@pytest.mark.parametrize("views", one_in(2, [3, 7]))
def test_no_scenario_divides_or_stops_the_honest(rules, views):
    result = run_twins(TwinsPlan("hotstuff", views=views, seed=5, options=HotStuffOptions(rules=rules)), range(60))
    assert result.violations == ()
    assert result.views == 60 * views


@pytest.mark.full
@pytest.mark.parametrize("rules", RULES)
def test_losses_and_restarts_do_not_either(rules):
    plan = TwinsPlan("hotstuff", losses=LOSSES, restarts=True, seed=3, options=HotStuffOptions(rules=rules))
    assert run_twins(plan, range(60)).violations == ()


@pytest.mark.full
def test_the_scenarios_find_the_rule_without_consecutive_rounds():
    """The flaw of an early Fast-HotStuff, which relab/hotstuff keeps on purpose."""
    (mutant,) = (one for one in chains.MUTANTS if one.name == "hotstuff: rounds of a chain may have gaps")
    with applied(mutant):
        assert run_twins(TwinsPlan("hotstuff", seed=1), range(20)).violations


def test_the_scenarios_find_a_vote_after_a_timeout():
    (mutant,) = (one for one in view_mutants.MUTANTS if one.name == "hotstuff: a vote after a timeout")
    with applied(mutant):
        assert run_twins(TwinsPlan("hotstuff", seed=1), range(10)).violations
