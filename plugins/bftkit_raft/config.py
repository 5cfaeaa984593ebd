"""Configuration options for the Raft engine."""

import msgspec

from bftkit.core.batch import REF_BYTES
from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS
from bftkit_raft.messages import MAX_ENTRIES

MAX_TIMEOUT_MS = 3_600_000
"""Maximum value of any timeout option (one hour)."""

HEARTBEATS_PER_TIMEOUT = 10
"""Minimum number of heartbeats per election timeout (Raft §3.9: broadcast time << election timeout)."""

ENTRY_BYTES = 8
"""Maximum encoded size of an entry, excluding its batch references."""

MESSAGE_BYTES = 524_288
"""Maximum total size of the entries in one AppendEntries message, about half the limit for an engine message."""


class RaftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of the Raft engine, shared by all members of an epoch.

    Raises:
        ValueError: A value is out of range.
    """

    election_timeout_ms: int = 1_000
    """Election timeout T. A member starts an election after T to 2 T without a message from the leader.

    T must exceed a round trip plus the time between the members' starts of an epoch.
    """
    heartbeat_ms: int = 100
    """Interval between heartbeats; at most a tenth of the election timeout."""
    in_flight: int = 64
    """Number of uncommitted entries at which the leader stops appending.

    Entries of earlier terms count too, so the value should be more than twice the depth of the chain.
    """
    batches_per_entry: int = 16
    """Maximum number of batches per log entry."""
    uncommitted_bytes: int = 67_108_864
    """Total size of uncommitted batches at which the leader stops appending."""
    window_factor: int = 4
    """How far the log may grow past the stable checkpoint, in checkpoint intervals."""

    def __post_init__(self) -> None:
        ranges = {
            "election_timeout_ms": (self.election_timeout_ms, HEARTBEATS_PER_TIMEOUT, MAX_TIMEOUT_MS),
            "heartbeat_ms": (self.heartbeat_ms, 1, self.election_timeout_ms // HEARTBEATS_PER_TIMEOUT),
            "in_flight": (self.in_flight, 1, 1_024),
            "batches_per_entry": (self.batches_per_entry, 1, 64),
            "uncommitted_bytes": (self.uncommitted_bytes, 1, 1 << 34),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} must be between {lowest} and {highest}, got {value}")

    @property
    def entries_per_message(self) -> int:
        """Return the number of entries that are guaranteed to fit in one message."""
        longest = ENTRY_BYTES + REF_BYTES * self.batches_per_entry
        return min(MAX_ENTRIES, MESSAGE_BYTES // longest)
