"""Each story of the endurance run in a short form, with one engine or another: what must hold, and no timings."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.endurance_plan import STORIES, EndurancePlan, latencies, throughput
from tests.integration.runner import Run, run_plan
from tests.integration.small_disk import can_have_small_disks

ENGINES = {
    "rolling-restarts": "hotstuff",
    "crash-loop": "raft",
    "slow-disk": "hotstuff",
    "full-disk": "pbft",
    "away": "raft",
    "join": "pbft",
}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("story", STORIES)
def test_a_member_comes_back_and_nothing_is_lost(story: str, tmp_path: Path) -> None:
    if story == "full-disk" and not can_have_small_disks():
        pytest.skip("this user may not mount file systems")
    state_mib = 4 if story == "join" else 0
    plan = EndurancePlan(
        story=story, engine=ENGINES[story], seconds=4.0, calm_s=2.0, rate=1_000.0, outstanding=400, state_mib=state_mib
    )
    report = run_plan(plan, tmp_path)
    # tmp_path may be in memory, and throughput depends on the machine.
    assert report["problems"].keys() <= {"fsync", "throughput"}
    assert report["hurt"]
    assert all(report["throughput_tx_s"].values())
    assert set(report["memory_mib"]) == {"n0", "n1", "n2", "n3", *report["hurt"]}


def test_throughput_is_counted_by_what_was_going_on():
    # Ten answers a second, none for two seconds from second 12 on, and double after second 16.
    replies_ms = [at for at in range(10_000, 20_000, 100) if not 12_000 <= at < 14_000]
    acknowledged_by, total = [], 0
    for at in replies_ms:
        total += 2 if at >= 16_000 else 1
        acknowledged_by.append(total)
    done = {"replies_ms": replies_ms, "acknowledged_by": acknowledged_by}
    found = throughput(done, [9.95, 11.95, 14.95, 15.95, 19.95])
    assert found["throughput_tx_s"] == {"before": 10, "during": 5, "after": 20}
    assert found["kept"] == 0.5
    assert found["slow_seconds"] == 0.5
    assert found["longest_pause_ms"] == 2_050


@pytest.mark.parametrize(
    ("kept", "limit", "problems"), [(0.8, 200, []), (0.8, 0, []), (0.8, 199, ["memory"]), (0.79, 200, ["throughput"])]
)
def test_throughput_and_memory_are_bounded(kept, limit, problems, tmp_path):
    run = Run(tmp_path)
    run.figures = {"kept": kept, "memory_mib": {"n0": {"peak": 200}, "n1": {"peak": 95}}}
    EndurancePlan(memory_mib=limit).check_bounds(run)
    assert list(run.problems) == problems


def test_latencies_are_medians_of_the_seconds_of_each_phase():
    seconds: list[dict[str, float | None]] = [
        {"at": float(at), "p50": p50, "max": 2 * p50} for at, p50 in ((1, 5), (2, 7), (3, 9), (4, 50), (5, 70))
    ]
    seconds.append({"at": 6.0, "p50": None, "max": None})
    assert latencies(seconds, [0.0, 3.0, 4.0, 5.0, 6.0]) == {
        "before": {"p50": 7, "max": 14},
        "during": {"p50": 60, "max": 120},
        "after": {"p50": None, "max": None},
    }
