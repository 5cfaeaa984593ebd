"""The verdict of the demonstration and the lines that it prints, without any process."""

import pytest
from msgspec import to_builtins
from msgspec.structs import replace

from bftkit.bench import demo as module
from bftkit.bench.demo import (
    Demo,
    DemoPlan,
    chosen_successor,
    no_kill_reason,
    verdict_word,
    what_is_missing,
)
from bftkit.bench.results import LeaderKill
from bftkit.testing.byzantine.process import TRIGGER_FILE
from tests.bench.experiment.test_injector import fake_cluster
from tests.client.status.test_evidence import signed, verified

SAFE = {"lost": 0, "duplicated": 0, "unknown": 0, "equal_state": True}
(EVIDENCE,) = verified(n0=[signed(3)])
KILL = LeaderKill(
    leader="n0",
    committed_after=50_000,
    caught_up_batches=235,
    commit_gap_ms=9,
    longest_pause_ms=9,
    caught_up_under_load=True,
)


def test_the_kill_later_commits_and_catching_up_must_be_shown() -> None:
    assert what_is_missing(KILL, 6400) == []
    assert what_is_missing(None, 6400) == ["no leader was killed"]
    assert what_is_missing(replace(KILL, caught_up_batches=None), 6400) == ["n0 did not catch up"]
    # Commands in flight at the kill may still get replies, so as many prove nothing.
    assert what_is_missing(replace(KILL, committed_after=6400), 6400) == ["no commits after n0 was killed"]


def test_a_missing_part_is_incomplete_and_no_violation() -> None:
    assert verdict_word(SAFE, []) == "ok"
    assert verdict_word(SAFE, ["n0 did not catch up"]) == "incomplete"
    assert verdict_word({**SAFE, "unknown": 100}, []) == "ok"
    assert verdict_word(SAFE, [], wrongly_accused=["n1"]) == "violated"
    for wrong in ({"lost": 1}, {"duplicated": 1}, {"equal_state": False}):
        assert verdict_word({**SAFE, **wrong}, ["anything"]) == "violated"


@pytest.mark.parametrize(("replicas_", "engine"), [(1, "pbft"), (3, "pbft"), (1, "solo")])
def test_without_fault_tolerance_no_leader_is_killed(replicas_: int, engine: str) -> None:
    reason = no_kill_reason(DemoPlan(engine=engine, replicas=replicas_))
    assert reason == f"a cluster of {replicas_} on {engine} tolerates no fault"


def test_the_leader_of_four_replicas_is_killed_by_default() -> None:
    assert no_kill_reason(DemoPlan()) is None
    assert no_kill_reason(DemoPlan(kill=False)) == "disabled by --no-kill"


def test_the_next_engine_can_be_chosen_or_disabled() -> None:
    assert chosen_successor(DemoPlan()) == ("hotstuff", None)
    assert chosen_successor(DemoPlan(swap="raft")) == ("raft", None)
    assert chosen_successor(DemoPlan(swap=None)) == ("", "disabled by --swap none")
    name, reason = chosen_successor(DemoPlan(engine="solo", replicas=1))
    assert (name, bool(reason)) == ("", True)


def cluster_in(directory, monkeypatch):
    cluster = fake_cluster(monkeypatch)
    cluster.directory = directory
    (directory / "n3").mkdir()
    return cluster


@pytest.fixture
def after_the_kill(tmp_path, monkeypatch):
    """A cluster whose leader n0 was killed at height 10, and a function that returns the output for an event."""
    monkeypatch.setattr(module, "process_age_s", lambda: 0.0)
    cluster, lines = cluster_in(tmp_path, monkeypatch), []
    demo = Demo(DemoPlan(), cluster, lambda at, line: lines.append(line), lambda *_: None)

    def output(at, event, view=1, heights=(), holders=(), **fields):
        common = {"epoch": 0, "view": view, "leader": f"n{view}"}
        common["equivocations"] = [to_builtins(replace(EVIDENCE, holders=[name])) for name in holders]
        status = [{"id": f"n{index}", "applied": height, **common} for index, height in enumerate(heights) if height]
        cluster.clock, before = at, len(lines)
        demo.on_event({"event": event, "at": at, "asked_at": at, "status": status, "acknowledged": 0, **fields})
        demo.advance()
        return "\n".join(lines[before:])

    assert not output(3, "measuring", 0, (10, 10))
    assert output(4, "progress", throughput_tx_s=1) == "x killed leader n0"
    return cluster, output


def test_each_step_waits_for_the_previous_one(after_the_kill):
    cluster, output = after_the_kill
    assert not output(4.1, "resumed", after_ms=9000) + output(4.2, "replicas", 0, (0, 10))  # an earlier pause
    assert not output(7, "resumed", after_ms=1510) + output(7.2, "resumed", after_ms=170)
    assert not output(7.3, "replicas", 0, (0, 10), asked_at=6.9)
    resumed = "~ commits again, view 0 -> 1, leader n1 · no commit for 1510 ms"
    assert output(8, "replicas", 1, (0, 20)) == f"{resumed}\n+ started n0 again"
    assert not output(9, "replicas", 1, (20, 1000)) + output(9, "replicas", 1, (5, 5))
    swapped = "> swap pbft -> hotstuff proposed … live at height 641 · pause 31 ms"
    trigger = cluster.directory / "n3" / TRIGGER_FILE
    assert not trigger.exists()
    assert output(10, "replicas", 1, (1010, 1010)).startswith(
        "+ n0 back, caught up 1,000 batches\nx n3 turns Byzantine"
    )
    assert not output(10, "replicas", 1, (1010, 1010), acknowledged=10_000)  # no evidence
    assert not output(10, "replicas", 1, (1010, 1010), ("n0", "n1", "n2"), acknowledged=20_000)  # no commits since
    assert trigger.exists()
    lines = output(10, "replicas", 1, (1010, 1010), acknowledged=30_000).splitlines()
    assert lines[:2] == [
        "# n3 caught: signed evidence from n0, n1, n2",
        "    n3 signed PREPARE in view 1 at position 7 twice:",
    ]
    assert lines[4:] == ["+ n3 stops lying · 10,000 commands committed despite it", swapped]
    assert not trigger.exists()
    assert not output(11, "replicas", 1, (1020, 1020)) + output(11, "resumed", after_ms=200)
    assert output(12, "resumed", after_ms=1400) == "~ commits again · no commit for 1400 ms"
    assert [request.allow_missing for request in cluster.requests] == [False]


def test_no_member_equivocates_while_another_is_faulty(after_the_kill):
    cluster, output = after_the_kill
    assert output(12, "replicas") == "+ started n0 again"
    assert not output(60, "replicas", 1, (20, 500))
    cluster.nodes["n2"].is_running = False
    assert output(61, "replicas") == "x n2 crashed"
    assert "Byzantine" not in output(62, "replicas", 1, (500, 500))
