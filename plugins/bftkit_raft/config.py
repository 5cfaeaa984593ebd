"""The options of Raft."""

import msgspec

from bftkit.core.batch import REF_BYTES
from bftkit.core.engine import MAX_WINDOW_CHECKPOINTS
from bftkit_raft.messages import MAX_ENTRIES

MAX_TIMEOUT_MS = 3_600_000
"""Upper limit of every timeout: an hour."""

HEARTBEATS_PER_TIMEOUT = 10
"""Minimum of heartbeats in an election timeout: broadcast time << election timeout (Raft §3.9)."""

ENTRY_BYTES = 8
"""Upper limit for the encoded size of an entry, without its references."""

MESSAGE_BYTES = 524_288
"""Upper limit for the entries in one AppendEntries: half of what fits a frame."""


class RaftOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What can be set. All members of an epoch share it. ValueError if a value is out of range."""

    election_timeout_ms: int = 600
    """T: without a message of a leader, a member starts an election after T to 2 T."""
    heartbeat_ms: int = 50
    """Interval between heartbeats; at most a tenth of the election timeout."""
    in_flight: int = 16
    """Entries that a leader may append before they are committed."""
    batches_per_entry: int = 16
    """Batches that one entry orders at most."""
    uncommitted_bytes: int = 67_108_864
    """Bytes of uncommitted batches above which a leader appends nothing more."""
    relay_delay_ms: int | None = None
    """How long a batch waits here before it is forwarded to the leader; a quarter of the election timeout by default.

    It is at least one heartbeat interval.
    """
    lease_reads: bool = False
    """Whether a leader serves reads by its clock, without a new round, while a quorum has replied lately.

    This is correct only if no member's clock is off by more than `clock_drift_percent`, or jumps (Raft §6.4.1). The
    clock of a suspended machine stands still: a leader that wakes up may serve stale reads for a moment.
    """
    clock_drift_percent: int = 10
    """Maximum error of any clock's rate, for reads by lease."""
    window_factor: int = 4
    """Positions above the stable checkpoint that may be ordered, in checkpoint intervals."""

    def __post_init__(self) -> None:
        ranges = {
            "election_timeout_ms": (self.election_timeout_ms, HEARTBEATS_PER_TIMEOUT, MAX_TIMEOUT_MS),
            "heartbeat_ms": (self.heartbeat_ms, 1, self.election_timeout_ms // HEARTBEATS_PER_TIMEOUT),
            "in_flight": (self.in_flight, 1, 1_024),
            "batches_per_entry": (self.batches_per_entry, 1, 64),
            "uncommitted_bytes": (self.uncommitted_bytes, 1, 1 << 34),
            "relay_delay_ms": (self.relay_delay_ms or 0, 0, MAX_TIMEOUT_MS),
            "clock_drift_percent": (self.clock_drift_percent, 0, 50),
            "window_factor": (self.window_factor, 2, MAX_WINDOW_CHECKPOINTS),
        }
        for name, (value, lowest, highest) in ranges.items():
            if not lowest <= value <= highest:
                raise ValueError(f"{name} is {value}, not between {lowest} and {highest}")

    @property
    def relay_after_ms(self) -> int:
        """Return how long a batch waits before it is forwarded to the leader, and the interval between checks."""
        delay = self.election_timeout_ms // 4 if self.relay_delay_ms is None else self.relay_delay_ms
        return max(delay, self.heartbeat_ms)

    @property
    def entries_at_once(self) -> int:
        """Return how many entries of any size fit one message; at least one."""
        longest = ENTRY_BYTES + REF_BYTES * self.batches_per_entry
        return min(MAX_ENTRIES, MESSAGE_BYTES // longest)

    @property
    def lease_ms(self) -> int:
        """Return how long a lease lasts by the leader's clock, from when its round was sent.

        The follower waits T by a clock that may be fast, and the leader's clock may be slow.
        """
        drift = self.clock_drift_percent
        return self.election_timeout_ms * (100 - drift) // (100 + drift)

    @property
    def silence_ms(self) -> int:
        """Return how long a restarted member neither grants nor requests votes, with leases.

        It may have replied to a heartbeat just before it stopped: one longest election timeout, and its clock's drift.
        """
        return 2 * self.election_timeout_ms * (100 + self.clock_drift_percent) // 100
