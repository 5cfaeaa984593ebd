"""The text output about changes of a running cluster."""

from __future__ import annotations

from bftkit.cli.reconfiguration import dry_run_text, live_text

SWAP = "pbft -> hotstuff"
REPORT = {"epoch": 1, "engine": "hotstuff", "sealed_at": 640, "pause_ms": 31, "live": True, "from_time": None}
READY = {"id": "n0", "engine": "hotstuff", "installed": True, "version": "1", "problem": None, "state_bytes": 12_345}


def test_the_outcome_is_one_line():
    assert live_text(SWAP, REPORT) == "pbft -> hotstuff: live after height 640 · pause 31 ms"
    assert live_text(SWAP, {**REPORT, "pause_ms": None}) == "pbft -> hotstuff: live after height 640"
    assert live_text(SWAP, {**REPORT, "live": False}) == "pbft -> hotstuff: ordered; epoch 1 begins after height 640"
    at_a_time = {**REPORT, "live": False, "sealed_at": 0, "from_time": "2030-01-31T12:00:00Z"}
    assert live_text(SWAP, at_a_time) == "pbft -> hotstuff: ordered; epoch 1 begins at 2030-01-31T12:00:00Z"


def test_a_dry_run_lists_which_replicas_are_ready():
    document = {"possible": True, "predicted_pause_ms": 30, "replicas": [READY, {"id": "n1", "problem": "not there"}]}
    document["tolerance"] = {"epoch": 1, "target": 1, "now": 1}
    assert dry_run_text(document).splitlines() == [
        "n0: hotstuff 1 is ready, with 12,345 bytes of state",
        "n1: not there",
        "afterwards: safe against 1 Byzantine member",
        "possible, with a pause of about 30 ms",
    ]
    assert dry_run_text({**document, "possible": False}).endswith("not possible now")
