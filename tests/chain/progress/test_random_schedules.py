"""Random schedules, without any script, find the stall or the unfairness that a simpler rule of the host causes."""

from itertools import count, islice

import pytest

from bftkit.testing import run_schedule
from bftkit.testing.faults.profile import profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.schedule import ChainSchedule
from tests.mutants.chain import leaders, stalls, votes
from tests.mutants.runner import applied

MOST_SEEDS = 150

MUTANTS = (*leaders.MUTANTS, *stalls.MUTANTS, *votes.MUTANTS)

# Each rule has the role that attacks it. Seeds without that role are skipped, only to save time.
ROLES = {
    "only a child of the last block counts": "builds on rivals",
    "an engine without a block is told to replace its leader": "never proposes",
    "a silent leader is suspected": "never proposes",
    "one leader does not lengthen the timeout": "never proposes",
    "a void decision is no progress": "orders void references",
    "all validators watch the term": "censors",
    "a vote that waits goes to all": "keeps certificates",
    "one voucher is too few": "lies",
    "a view that no quorum has reached is not timed": "frames in private",
    "a block that nothing needs is dropped": "floods rivals",
    "no block is due without work": None,
    "turns go by power": None,
}


def has_role(seed: int, role: str) -> bool:
    schedule = ChainSchedule(Choices(seed), profile_of("byzantine", seed), "pbft", 4)
    return f"validator {role}" in schedule.world.environment.hits


@pytest.mark.slow
@pytest.mark.parametrize("rule", ROLES)
def test_a_random_schedule_fails_under_the_simpler_rule_and_passes_without_it(rule):
    role, (mutant,) = ROLES[rule], [each for each in MUTANTS if each.name.endswith(f": {rule}")]
    profile = "calm" if role is None else "byzantine"
    seeds = islice((seed for seed in count() if role is None or has_role(seed, role)), MOST_SEEDS)
    with applied(mutant):
        found = next((seed for seed in seeds if not run_schedule(seed, profile=profile).ok), None)
    assert found is not None
    assert run_schedule(found, profile=profile).violations == ()
