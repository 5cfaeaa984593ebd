"""The leader's record of each follower's replication progress (Raft §10.2.1)."""

from collections import deque
from enum import Enum

from bftkit.core.batch import REF_BYTES
from bftkit_raft.config import ENTRY_BYTES, HEARTBEATS_PER_TIMEOUT
from bftkit_raft.messages import LogEntry

STALLED_TICKS = HEARTBEATS_PER_TIMEOUT // 2
"""Number of heartbeats without a new acknowledgement after which the leader sends in-flight entries again.

This is for a follower that has dropped entries beyond its window, and so rejects no heartbeat. The heartbeats should
outlast a round trip, or the leader sends every entry twice and stops pipelining.
"""


class Mode(Enum):
    """The leader's replication mode for a follower."""

    PROBE = "probe"
    """The follower has rejected or missed entries, so the leader sends one message at a time."""
    REPLICATE = "replicate"
    """The leader pipelines entries without waiting for replies. Every term begins in this mode."""
    SNAPSHOT = "snapshot"
    """The follower needs entries that the leader has compacted."""


class Progress:
    """Replication progress of one member.

    The leader tracks its own disk writes in the same way.
    """

    __slots__ = (
        "_bytes",
        "_in_flight",
        "commit_sent",
        "heard_at",
        "match",
        "match_at_tick",
        "mode",
        "next",
        "probe_sent",
        "round_sent",
        "ticks",
    )

    def __init__(self, next_position: int, now: int) -> None:
        self.mode: Mode = Mode.REPLICATE
        self.match: int = 0
        """Highest position that the follower is known to have persisted from the leader's log."""
        self.next: int = next_position
        """Position of the next entry to send."""
        self.probe_sent: bool = False
        """Whether a probe is awaiting a reply."""
        self.heard_at: int = now
        self.round_sent: int = 0
        self.commit_sent: int = 0
        self.ticks: int = 0
        """Heartbeats without a new acknowledgement while entries are in flight."""
        self.match_at_tick: int = 0
        self._in_flight: deque[tuple[int, int]] = deque()
        self._bytes = 0

    def sent(self, last: int, size: int) -> None:
        """Record that a message of `size` bytes, with entries up to position `last`, is in flight."""
        self._in_flight.append((last, size))
        self._bytes += size
        self.next = last + 1

    def is_full(self, messages: int, size: int) -> bool:
        """Return whether the data in flight has reached the limit of `messages` messages or `size` bytes."""
        return len(self._in_flight) >= messages or self._bytes >= size

    def accepted(self, position: int) -> bool:
        """Record an acknowledgement up to `position`, and return whether the match position advanced."""
        self.probe_sent = False
        while self._in_flight and self._in_flight[0][0] <= position:
            self._bytes -= self._in_flight.popleft()[1]
        is_new = position > self.match
        if is_new:
            self.match = position
            self.ticks = 0
        if self.mode is not Mode.REPLICATE:
            self.next = self.match + 1
        self.mode = Mode.REPLICATE
        self.next = max(self.next, self.match + 1)
        return is_new

    def probe(self, next_position: int) -> None:
        """Switch to probing for the match position, and forget the entries in flight."""
        self.mode = Mode.PROBE
        self.next = max(next_position, self.match + 1)
        self.probe_sent = False
        self.ticks = 0
        self._in_flight.clear()
        self._bytes = 0

    def tick(self) -> None:
        """Count a heartbeat, allow another probe, and fall back to probing if replication has stalled."""
        self.probe_sent = False
        if self.match == self.match_at_tick and self.next > self.match + 1:
            self.ticks += 1
            if self.ticks >= STALLED_TICKS:
                self.probe(self.match + 1)
        else:
            self.ticks = 0
        self.match_at_tick = self.match


def size_of(entries: tuple[LogEntry, ...]) -> int:
    """Return the approximate encoded size of entries, in bytes."""
    return sum(ENTRY_BYTES + REF_BYTES * len(entry.refs) for entry in entries)
