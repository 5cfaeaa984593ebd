"""`engine history`: one line for each epoch; the chain itself is tried in tests/integration."""

from __future__ import annotations

from bftkit.cli.engine.history import _line

EPOCH = {
    "epoch": 1,
    "engine": "hotstuff",
    "application_version": 1,
    "sealed_at": 640,
    "pause_ms": 31,
    "signers": ["n0", "n2"],
}


def test_each_epoch_is_one_line():
    assert _line(EPOCH) == "   1  hotstuff     after height 640  pause 31 ms  signed by n0, n2"
    upgraded = _line({**EPOCH, "application_version": 2})
    assert upgraded.startswith("   1  hotstuff     after height 640  application version 2  pause")
    first = {**EPOCH, "epoch": 0, "engine": "pbft", "sealed_at": 0, "pause_ms": None, "signers": []}
    assert _line(first) == "   0  pbft         after height 0"
