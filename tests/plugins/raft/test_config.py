"""The options of Raft."""

import msgspec
import pytest

from bftkit.core.batch import BatchRef
from bftkit.core.engine import MESSAGE_BYTES
from bftkit.core.ids import canonical
from bftkit_raft.config import RaftOptions
from bftkit_raft.messages import MAX_ENTRIES, AppendEntries, LogEntry


def test_an_election_timeout_is_ten_heartbeats_at_least():
    """ "broadcastTime << electionTimeout" (§3.9)."""
    RaftOptions(election_timeout_ms=500, heartbeat_ms=50)
    with pytest.raises(ValueError, match="heartbeat_ms must be between 1 and 50"):
        RaftOptions(election_timeout_ms=500, heartbeat_ms=51)


@pytest.mark.parametrize(
    "setting",
    [
        {"in_flight": 0},
        {"batches_per_entry": 65},
        {"election_timeout_ms": 9},
        {"heartbeat_ms": 0},
        {"uncommitted_bytes": 0},
        {"window_factor": 1},
    ],
)
def test_values_out_of_range_are_refused(setting):
    with pytest.raises(ValueError, match=next(iter(setting))):
        RaftOptions(**setting)
    with pytest.raises(msgspec.ValidationError, match=next(iter(setting))):
        msgspec.convert(setting, RaftOptions)


def test_unknown_options_are_refused():
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"in_fligth": 3}, RaftOptions)


@pytest.mark.parametrize("batches", [1, 16, 64])
def test_a_full_message_fits_the_limit_with_any_options(batches):
    options = RaftOptions(batches_per_entry=batches)
    ref = BatchRef(bytes(32), 1 << 15, 1 << 30, 1 << 30, 1 << 62, bytes(32), bytes(32))
    entries = (LogEntry(1 << 40, (ref,) * batches),) * options.entries_per_message
    assert len(canonical(AppendEntries(1 << 40, 1 << 40, 1 << 40, entries, 1 << 40, 1 << 40))) < MESSAGE_BYTES
    assert RaftOptions().entries_per_message == MAX_ENTRIES
