"""The soak run in a short form, and that its verdict can be bad."""

import pytest

from tests.integration.runner import Run, run_plan
from tests.integration.soak_load import Books
from tests.integration.soak_plan import Soak, SoakPlan, growth


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_a_short_run_has_all_faults_and_no_problem(tmp_path):
    report = run_plan(SoakPlan(minutes=0.02, rows=2_000, kill_s=1, swap_s=2, member_s=0, stall_s=900), tmp_path)
    assert report["problems"] == {}
    assert report["kills"] >= 4
    assert report["swaps"] >= 3
    assert report["additions"] >= report["removals"] >= 1
    assert list(report["events"].values()) == [report["writes"]] * 3


@pytest.mark.parametrize(
    ("figure", "thirds", "is_level"),
    [
        (("n3", "memory_mib"), [[40, 80], [99, 100, 101], [100, 102, 300]], True),
        (("n3", "memory_mib"), [[80, 90], [95, 100, 110], [115, 120, 125]], False),
        (("n0", "memory_mib"), [[40], [40, 60, 100], [90, 100, 100]], True),
        (("n0", "state_mib"), [[100], [200, 250], [350, 400]], False),
        (("o1", "log_mib"), [[60], [10], [70]], True),
        (("o1", "log_mib"), [[50], [100], [150]], False),
        (("n0", "files"), [[30], [30], []], False),
    ],
)
def test_lasting_growth_is_found(figure, thirds, is_level):
    assert (not growth({figure: thirds})) == is_level


@pytest.mark.parametrize(
    ("seen", "problems"), [([7, 5], 0), ([7, 5, 6], 0), ([7], 1), ([5, 7], 1), ([7, 5, 5], 1), ([7, 5, 8], 1)]
)
def test_events_must_match_the_answers(seen, problems):
    books = Books()
    books.acknowledged, books.unknown, books.events = {7: 1, 5: 2}, {6}, {"watcher": seen}
    assert len(books.problems()) == problems


def test_growth_stalls_and_an_idle_cluster_fail_the_run(tmp_path):
    soak = Soak(run := Run(tmp_path), SoakPlan())
    soak.samples["o1", "files"] = [[30], [60], [90]]
    soak.books.stalls_s["callers"] = 31
    soak.report()
    assert run.problems.keys() == {"growth", "stalls_s", "sparse_history", "throughput", "state_transfers", "removals"}
    assert run.problems["growth"] == ["o1: files grew from 60 to 90"]
