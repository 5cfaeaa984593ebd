"""`sim run`, `sim replay` and `sim shrink`."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from bftkit.cli.main import run
from bftkit.testing.campaign import campaign
from bftkit.testing.campaign.shrink import RecordedCase
from bftkit.testing.faults.disk_files import FileOnDisk
from bftkit.testing.faults.profile import Profile


@pytest.fixture
def broken(monkeypatch):
    """Let every disk report syncs that it has not made."""
    monkeypatch.setattr(FileOnDisk, "synced", lambda self: None)


def document(capsys) -> dict:
    out = capsys.readouterr().out
    assert out.count("\n") == 1, "one document, and nothing else"
    return json.loads(out)


@pytest.mark.slow
def test_a_campaign_has_the_keys_that_scripts_read(capsys):
    assert (
        run(["sim", "run", "--engine", "pbft", "--seeds", "4:6", "--profile", "network", "--jobs", "1", "--json"]) == 0
    )
    found = document(capsys)
    assert found["schedules"] == 2
    for key in ("events", "commits", "swaps"):
        assert isinstance(found[key], int)
    assert found["events_per_s"] > 0
    assert found["violations"] == []
    assert found["faults_hit"]
    assert {"is silent", "cheats"} <= set(found["behaviours_not_hit"])


def test_a_violation_exits_with_4_and_names_the_replay_command(capsys, broken, monkeypatch):
    def run_here(*arguments, **options):
        return campaign.run_campaign(*arguments, **options | {"executor": ThreadPoolExecutor(1)})

    # In this process, where the disk is broken.
    monkeypatch.setattr("bftkit.cli.sim.run.run_campaign", run_here)
    assert run(["sim", "run", "--seeds", "0:3", "--profile", "disk", "--jobs", "1", "--json"]) == 4
    (violation, *_) = document(capsys)["violations"]
    assert "failed on a healthy disk" in violation["property"]
    assert violation["replay"].startswith(f"bftkit sim replay {violation['seed']} ")


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["sim", "run", "--seeds", "5:5"], "A below B"),
        (["sim", "run", "--seeds", "3"], "3:4 for only 3"),
        (["sim", "run", "--seeds", "1,2"], "0:3 for 0, 1 and 2"),
        (["sim", "run", "--seeds", "x"], "A:B"),
        (["sim", "run", "--shard", "3/2", "--seeds", "0:1"], "I/N"),
        (["sim", "run", "--engine", "paxos", "--seeds", "0:1"], "not installed"),
        (["sim", "run", "--profile", "stormy", "--seeds", "0:1"], "unknown profile"),
        (["sim", "replay", "1", "--profile", "stormy"], "unknown profile"),
        (["sim", "replay", "1", "--validators", "32"], "32"),
        (["sim", "replay", "1", "--engine", "solo", "--validators", "4"], "cannot build solo for 4 validators"),
        (["sim", "run", "--validators", "4,32"], "must have 1 to 31 validators, not 32"),
        (["sim", "run", "--dask", "nowhere"], "expected host:port"),
        (["sim", "shrink", "1", "--engine", "raft", "--validators", "1", "--profile", "calm"], "does not reproduce"),
    ],
)
def test_impossible_runs_exit_with_2(capsys, arguments, says):
    assert run(arguments) == 2
    assert says in capsys.readouterr().err


@pytest.mark.full
def test_a_schedule_is_played_again_with_trace_and_chart(capsys, tmp_path):
    trace, chart = tmp_path / "trace.jsonl", tmp_path / "chart.html"
    assert run(["sim", "replay", "0", "--profile", "network", "--trace", str(trace), "--chart", str(chart)]) == 0
    words = capsys.readouterr().out
    assert "no violation" in words
    events = [json.loads(line) for line in trace.read_text().splitlines()]
    assert {"message", "executes", "starts"} <= {event["kind"] for event in events}
    assert "seed 0" in chart.read_text()
    assert run(["sim", "replay", "0", "--profile", "network", "--json"]) == 0
    found = document(capsys)
    assert len(found["trace"]) == len(events)
    assert found["trace_hash"] in words


@pytest.mark.full
def test_a_failing_schedule_is_made_small_and_replays_from_its_file(capsys, tmp_path, broken):
    out = tmp_path / "case.json"
    assert run(["sim", "shrink", "2", "--profile", "crash", "--runs", "30", "--out", str(out), "--json"]) == 0
    found = document(capsys)
    assert len(found["decisions"]) < found["decisions_before"]
    assert "starts" in {event["kind"] for event in found["trace"]}
    assert run(["sim", "replay", "2", "--decisions", str(out), "--json"]) == 4
    assert document(capsys)["trace"] == found["trace"]
    assert run(["sim", "replay", "2", "--decisions", str(out), "--last", "5"]) == 4
    assert f"violation: {found['violation']}" in capsys.readouterr().out
    assert run(["sim", "replay", "8", "--decisions", str(out)]) == 2
    assert "was recorded with seed 2" in capsys.readouterr().err
    for contradiction, says in (
        (["--engine", "hotstuff"], "was recorded with engine pbft, not engine hotstuff"),
        (["--validators", "7"], f"was recorded with {found['validators']} validators, not 7 validators"),
        (["--profile", "calm"], "was recorded with profile crash, not profile calm"),
        (["--option", "retransmit_ms=900"], "was recorded with no options, not options retransmit_ms=900"),
    ):
        assert run(["sim", "replay", "2", "--decisions", str(out), *contradiction]) == 2
        assert says in capsys.readouterr().err
    assert run(["sim", "replay", "2", "--decisions", str(out), "--engine", "pbft", "--profile", "crash"]) == 4


def test_a_file_that_holds_no_case_is_refused(capsys, tmp_path):
    (tmp_path / "no.json").write_text("[]")
    assert run(["sim", "replay", "1", "--decisions", str(tmp_path / "no.json")]) == 2
    assert "cannot load a recorded case" in capsys.readouterr().err
    RecordedCase(1, "raft", 1, Profile(), []).write(tmp_path / "yes.json")
    assert run(["sim", "replay", "1", "--decisions", str(tmp_path / "yes.json")]) == 0


def test_all_verbs_are_there(capsys):
    for verb in ("run", "replay", "shrink", "twins"):
        assert run(["sim", verb, "--help"]) == 0
    assert "Usage" in capsys.readouterr().out
