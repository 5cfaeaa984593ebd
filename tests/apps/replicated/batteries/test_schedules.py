"""Leases, keys and jobs on a chain with delays, losses, outages and wrong clocks."""

from collections import Counter

import pytest

from tests.apps.replicated.batteries.schedules.__main__ import main
from tests.apps.replicated.batteries.schedules.run import run_seed


@pytest.mark.slow
def test_no_bodies_overlap_tokens_rise_no_waiter_is_overtaken_and_no_job_is_lost():
    total = Counter[str]()
    for seed in range(6):
        problem, counts = run_seed(seed)
        assert problem is None, seed
        total.update(counts)
    locks = "bodies under faults", "locks after waiting", "leases lost", "leases that had ended"
    assert all(total[name] for name in (*locks, "jobs after waiting", "redeliveries", "cancelled callers", "outages"))


@pytest.mark.full
def test_a_seed_repeats_its_schedule():
    assert run_seed(5) == run_seed(5)


@pytest.mark.slow
def test_the_command_counts_its_schedules(capsys):
    assert main(["0:2", "--jobs", "1"]) == 0
    assert {"violations: 0", "schedules: 2"} <= set(capsys.readouterr().out.split(", "))
