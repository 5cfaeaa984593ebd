"""Leases, keys and jobs in simulated groups whose clocks drift, jump and lie."""

from collections import Counter

import pytest

from tests.batteries.schedules.__main__ import main
from tests.batteries.schedules.run import run_seed


@pytest.mark.full
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.quick("raft")
def test_no_bodies_overlap_tokens_rise_and_no_job_or_event_is_lost(engine):
    total = Counter[str]()
    for seed in (1, 3, 5):
        problem, counts = run_seed(engine, seed)
        assert problem is None, seed
        total.update(counts)
    names = "bodies under faults", "bodies after the hour", "leases lost", "jobs", "events seen", "swaps"
    assert all(total[name] for name in names), total
    assert total["with a wrong clock" if engine == "raft" else "leases granted an hour late"]


@pytest.mark.full
def test_a_member_that_floods_with_wrong_signatures_may_make_the_batch_for_a_timer():
    assert run_seed("pbft", 10_540)[0] is None


@pytest.mark.full
def test_a_lock_is_taken_although_the_lying_origin_orders_nothing():
    assert run_seed("pbft", 10_812)[0] is None


@pytest.mark.full
def test_a_seed_repeats_its_schedule():
    assert run_seed("raft", 5) == run_seed("raft", 5)


@pytest.mark.slow
def test_the_command_counts_its_schedules(capsys):
    assert main(["raft", "0:2", "--jobs", "1"]) == 0
    assert {"violations: 0", "schedules: 2"} <= set(capsys.readouterr().out.split(", "))
