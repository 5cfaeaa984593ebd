"""Generated attacks on the execution of a class. `fuzz.py` runs longer ones."""

from random import Random

import pytest

from tests.hostile.application import Target
from tests.hostile.execution import execute, mutated, scripts


def test_the_valid_scripts_reach_rows_timers_and_governance():
    ends = [execute(script) for script in scripts()]
    assert all(each.call(Target.everything) for each in (ends[0], *ends[2:13]))
    assert any(each.application.new_events for each in ends)
    assert sum(3 in each.status.validators.values() for each in ends) == 2
    assert any(each.status.limits.max_calls_per_block == 64 for each in ends)


@pytest.mark.parametrize(("seed", "rounds"), [(0, 2), pytest.param(1, 100, marks=pytest.mark.slow)])
def test_no_mutated_block_stops_a_node_or_splits_the_state(seed, rounds):
    random = Random(seed)
    for script in [*scripts()] * rounds:
        execute(mutated(script, random))
