"""`sim run`, `sim replay` and `sim shrink`."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from bftkit.cli.main import run
from bftkit.testing.campaign import campaign
from bftkit.testing.campaign.shrink import RecordedCase
from bftkit.testing.faults.profile import Profile


@pytest.fixture
def broken(monkeypatch):
    """Replaces the durability gate with one that holds nothing back."""
    from bftkit.replication.replica import durability_gate as gate
    from bftkit.replication.replica.outputs import Append

    monkeypatch.setattr(gate, "_bypasses_barrier", lambda output: not isinstance(output, Append))


def document(capsys) -> dict:
    out = capsys.readouterr().out
    assert out.count("\n") == 1, "one document, and nothing else"
    return json.loads(out)


@pytest.mark.full
def test_a_campaign_has_the_keys_that_scripts_read(capsys):
    assert (
        run(["sim", "run", "--engine", "pbft", "--seeds", "3:9", "--profile", "network", "--jobs", "1", "--json"]) == 0
    )
    found = document(capsys)
    assert found["schedules"] == 6
    for key in ("events", "commits", "swaps"):
        assert isinstance(found[key], int)
    assert found["events_per_s"] > 0
    assert found["violations"] == []
    assert found["faults_hit"]
    assert "node.after_listen" in found["failpoints_not_hit"]
    assert {"silent", "twins"} <= set(found["behaviours_not_hit"])


def test_a_violation_exits_with_4_and_names_the_replay_command(capsys, broken, monkeypatch):
    real = campaign.run_campaign
    # In this process, where the gate is broken.
    monkeypatch.setattr(campaign, "run_campaign", lambda *a, **k: real(*a, **{**k, "executor": ThreadPoolExecutor(1)}))
    assert run(["sim", "run", "--seeds", "0:1", "--profile", "calm", "--jobs", "1", "--json"]) == 4
    (violation, *_) = document(capsys)["violations"]
    assert violation["seed"] == 0
    assert "before record" in violation["property"]
    assert violation["replay"].startswith("bftkit sim replay 0 ")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["sim", "run", "--seeds", "5:5"], "A below B"),
        (["sim", "run", "--seeds", "x"], "A:B"),
        (["sim", "run", "--shard", "3/2", "--seeds", "0:1"], "I/N"),
        (["sim", "run", "--engine", "paxos", "--seeds", "0:1"], "not installed"),
        (["sim", "run", "--profile", "stormy", "--seeds", "0:1"], "unknown profile"),
        (["sim", "replay", "1", "--profile", "stormy"], "unknown profile"),
        (["sim", "replay", "1", "--replicas", "32"], "32"),
        (["sim", "replay", "1", "--engine", "solo", "--replicas", "4"], "cannot build solo for a group of 4"),
        (["sim", "replay", "1", "--engine", "pbft", "--replicas", "3"], "must have 4 to 31 replicas, not 3"),
        (["sim", "shrink", "1", "--engine", "solo", "--profile", "calm"], "does not reproduce"),
    ],
)
def test_impossible_runs_exit_with_2(capsys, arguments, says):
    assert run(arguments) == 2
    assert says in capsys.readouterr().err


def test_a_schedule_is_played_again_in_a_group_of_the_same_size(capsys):
    """`sim run` and `sim replay` use one member if the engine supports no more."""
    assert run(["sim", "replay", "3", "--engine", "solo", "--json"]) == 0
    assert document(capsys)["replicas"] == 1


@pytest.mark.full
def test_a_schedule_is_played_again_with_trace_and_chart(capsys, tmp_path):
    trace, chart = tmp_path / "trace.jsonl", tmp_path / "chart.html"
    assert run(["sim", "replay", "3", "--profile", "network", "--trace", str(trace), "--chart", str(chart)]) == 0
    words = capsys.readouterr().out
    assert "no violation" in words
    events = [json.loads(line) for line in trace.read_text().splitlines()]
    assert {"message", "executes", "timer"} <= {event["kind"] for event in events}
    assert "seed 3" in chart.read_text()
    assert run(["sim", "replay", "3", "--profile", "network", "--json"]) == 0
    found = document(capsys)
    assert len(found["trace"]) == len(events)
    assert found["trace_hash"] in words


@pytest.mark.full
def test_a_failing_schedule_is_made_small_and_replays_from_its_file(capsys, tmp_path, broken):
    out = tmp_path / "case.json"
    assert run(["sim", "shrink", "7", "--profile", "network", "--runs", "120", "--out", str(out), "--json"]) == 0
    found = document(capsys)
    assert len(found["decisions"]) < found["decisions_before"]
    assert "starts" in {event["kind"] for event in found["trace"]}
    assert run(["sim", "replay", "7", "--decisions", str(out), "--json"]) == 4
    assert document(capsys)["trace"] == found["trace"]
    assert run(["sim", "replay", "7", "--decisions", str(out), "--last", "5"]) == 4
    assert f"violation: {found['violation']}" in capsys.readouterr().out
    assert run(["sim", "replay", "8", "--decisions", str(out)]) == 2
    assert "was recorded with seed 7" in capsys.readouterr().err
    for contradiction, says in (
        (["--engine", "hotstuff"], "was recorded with engine pbft, not engine hotstuff"),
        (["--replicas", "7"], "was recorded with 4 replicas, not 7 replicas"),
        (["--profile", "calm"], "was recorded with profile network, not profile calm"),
        (["--option", "view_timeout_ms=900"], "was recorded with no options, not options view_timeout_ms=900"),
    ):
        assert run(["sim", "replay", "7", "--decisions", str(out), *contradiction]) == 2
        assert says in capsys.readouterr().err
    assert run(["sim", "replay", "7", "--decisions", str(out), "--engine", "pbft", "--profile", "network"]) == 4


def test_a_file_that_holds_no_case_is_refused(capsys, tmp_path):
    (tmp_path / "no.json").write_text("[]")
    assert run(["sim", "replay", "1", "--decisions", str(tmp_path / "no.json")]) == 2
    assert "cannot load a recorded case" in capsys.readouterr().err
    RecordedCase(1, "solo", 1, Profile(), []).write(tmp_path / "yes.json")
    assert run(["sim", "replay", "1", "--decisions", str(tmp_path / "yes.json")]) == 0


def test_all_verbs_are_there(capsys):
    for verb in ("run", "replay", "shrink", "twins"):
        assert run(["sim", verb, "--help"]) == 0
    assert "Usage" in capsys.readouterr().out
