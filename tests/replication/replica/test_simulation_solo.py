"""Everything above an engine, on the smallest one: crashes, a disk that forgets, clients that repeat themselves."""

from __future__ import annotations

import pytest

from tests.portions import one_in
from tests.replication.replica.schedules import run_range, total

SEEDS = 60


@pytest.mark.full
@pytest.mark.parametrize("first", one_in(16, range(0, 240, 15)))
def test_schedules_of_all_faults(first):
    run_range(first, 15, engine="solo", replicas=1)


@pytest.mark.slow
def test_schedules_of_crashes_exercise_what_they_are_for():
    outcomes = run_range(10_000, SEEDS, engine="solo", replicas=1, profile="crash")
    assert total(outcomes, "crashes") > SEEDS
    assert total(outcomes, "stable") > SEEDS
    # A single member cannot fetch what its disk has lost from another one.
    whole = [outcome for outcome in outcomes if not outcome.counters.get("stopped permanently")]
    assert len(whole) > 0.9 * SEEDS
    assert all(outcome.commands >= outcome.acknowledged > 0 for outcome in whole)
    kept = [outcome for outcome in whole if not {"sessions lost", "clients left"} & outcome.counters.keys()]
    assert len(kept) > SEEDS // 2
    assert all(outcome.acknowledged == outcome.commands for outcome in kept)


@pytest.mark.full
def test_a_calm_schedule_acknowledges_every_command_and_loses_nothing():
    for outcome in run_range(0, 20, engine="solo", replicas=1, profile="calm"):
        assert outcome.acknowledged == outcome.commands
        assert outcome.counters.get("crashes", 0) == 0
