"""A short run of the `kill` plan, and its coverage checks."""

import pytest

from tests.integration.kill_plan import ALL_ONE_IN, FULL_RUN, SWAP_EVERY, KillPlan
from tests.integration.runner import Run, run_plan

KILLS = ALL_ONE_IN + SWAP_EVERY


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(600)
def test_kills_and_hot_swaps_lose_no_acknowledged_command(tmp_path):
    report = run_plan(KillPlan(kills=KILLS, seed=7), tmp_path)
    assert report["problems"].keys() <= {"fsync"}  # tmp_path may be in memory
    assert report["linearizable"]
    assert (report["kills"], report["kills_of_all"]) == (KILLS, 1)
    assert report["processes_killed"] > KILLS
    assert report["acknowledged"] > 0


@pytest.mark.parametrize(
    ("engines", "problems"),
    [
        ({"pbft": FULL_RUN - 2, "hotstuff": 1, "raft": 1}, []),
        ({"pbft": FULL_RUN - 3, "hotstuff": 1, "raft": 1}, ["missing_kills"]),
        ({"pbft": FULL_RUN - 1, "raft": 1}, ["missing_engines"]),
    ],
)
def test_a_full_run_needs_all_kills_and_all_engines(engines, problems, tmp_path):
    KillPlan(kills=FULL_RUN).check_coverage(run := Run(tmp_path), engines)
    assert list(run.problems) == problems
