"""The budgets for one command: a change that makes a command dearer fails here.

Calls are counted in the pure layers only. In the event loop and the node, a slow machine causes more of them.
"""

import pytest

from benchmarks.command_counts import PURE_LAYERS, count_command

pytestmark = pytest.mark.network

BUDGETS = {
    ("raft", 3, 1): {"calls": 1_220, "steps": 11, "messages": 6, "writes": 5, "syncs": 3},
    ("pbft", 4, 1): {
        "calls": 3_230,
        "steps": 33,
        "messages": 27,
        "writes": 31,
        "syncs": 8,
        "signed": 9,
        "verified": 23,
    },
    ("raft", 3, 100): {"calls": 14},
    ("pbft", 4, 100): {"calls": 33},
    ("hotstuff", 4, 100): {"calls": 91},  # 66 if the next call comes before the rounds that end a chain
}
"""Of all members together, by engine, members, and commands that one caller signs together."""

TIMERS = 1.2
"""Checkpoints add a little; on a machine with three times as much work as cores, timers and further turns add 12 %."""


@pytest.mark.parametrize(("engine", "members", "bulk"), BUDGETS)
@pytest.mark.quick("*-1", "raft-3-100")
def test_a_command_stays_within_its_budget(engine, members, bulk):
    """Timers add to a run in which the machine is slow, but dearer code adds to all: the lowest of three counts."""
    budget, runs = BUDGETS[engine, members, bulk], []
    while True:
        runs.append(count_command(engine, members, calls=32, bulk=bulk))
        spent = {name: min(getattr(counts, name) for counts in runs) for name in budget}
        spent["calls"] = min(counts.calls_in(*PURE_LAYERS) for counts in runs)
        if all(0 < spent[name] <= TIMERS * most for name, most in budget.items()):
            break  # further runs could only lower the counts
        assert len(runs) < 3, spent
