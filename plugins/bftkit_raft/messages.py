"""The messages that Raft members exchange, and the records that they persist.

Messages are unsigned, because the connection authenticates the sender.

An entry's index in the log is called its *position*. Every message carries its sender's term (Raft §3.3).
"""

from typing import Annotated

from msgspec import Meta

from bftkit.core.batch import Refs
from bftkit.core.bounds import Number, Positive, WireStruct
from bftkit.core.ids import ReplicaIndex

MAX_ENTRIES = 64
"""Maximum number of entries in one AppendEntries message."""


class LogEntry(WireStruct, frozen=True):
    """An entry in the Raft log."""

    term: Positive
    """Term of the leader that appended the entry."""
    refs: Refs
    """The batches to execute, in order.

    The tuple is empty in the no-op entry that starts an elected leader's term (Raft §6.4).
    """


# --- Elections, Raft §3.4 ---------------------------------------------------------------------------------------------


class RequestVote(WireStruct, tag="request-vote", frozen=True):
    """A candidate's request for a vote, or for a pre-vote if `pre` is set (Raft §9.6)."""

    term: Positive
    """The candidate's term or, for a pre-vote, the term in which the sender would stand for election."""
    last_position: Number
    last_term: Number
    pre: bool = False


class RequestVoteReply(WireStruct, tag="vote", frozen=True):
    """The reply to a `RequestVote`."""

    term: Positive
    """The voter's current term.

    The candidate adopts a higher term even if the vote is refused.
    """
    asked: Number
    """The term of the `RequestVote` that this message answers."""
    granted: bool
    last_position: Number
    last_term: Number
    """The end of the voter's log, from which the winner learns which of its entries cannot be committed."""
    pre: bool = False


# --- Replication, Raft §3.5 -------------------------------------------------------------------------------------------


class AppendEntries(WireStruct, tag="append-entries", frozen=True):
    """The leader's request to append entries after `previous_position`.

    A message without entries serves as a heartbeat.
    """

    term: Positive
    previous_position: Number
    previous_term: Number
    """Term of the entry at `previous_position`, or 0 if unknown, which happens only for committed positions."""
    entries: Annotated[tuple[LogEntry, ...], Meta(max_length=MAX_ENTRIES)]
    commit: Number
    """The leader's commit index."""
    round: Number
    """Heartbeat round number.

    A follower acknowledges the first message of each round, even if the message has no entries.
    """


class AppendAccepted(WireStruct, tag="append-accepted", frozen=True):
    """Acknowledgement that the sender's log is durable and matches the leader's up to `position`."""

    term: Positive
    position: Number


class AppendRejected(WireStruct, tag="append-rejected", frozen=True):
    """A follower's rejection of AppendEntries, caused by a log mismatch or a stale term."""

    term: Positive
    position: Number
    """The rejected `previous_position`."""
    conflict_term: Number
    """Term of the sender's entry at the rejected position, or 0 if there is none (Raft §3.5, end)."""
    conflict_position: Number
    """First position of `conflict_term` in the sender's log, or its next free position if the log is too short."""


class SnapshotNeeded(WireStruct, tag="snapshot-needed", frozen=True):
    """Notice that a follower must catch up, because the leader has compacted the missing entries (Raft §5)."""

    term: Positive
    position: Number
    """The last compacted log position, up to which all entries are committed."""
    round: Number


RaftMessage = RequestVote | RequestVoteReply | AppendEntries | AppendAccepted | AppendRejected | SnapshotNeeded
"""Union of all Raft message types."""


# --- Records ----------------------------------------------------------------------------------------------------------


class HardState(WireStruct, tag="hard-state", frozen=True):
    """Record of the current term and vote.

    Both are stored in one record, because a crash between two separate writes could allow a second vote.
    """

    term: int
    vote: ReplicaIndex | None


class Appended(WireStruct, tag="appended", frozen=True):
    """Record of appended entries, which replace any existing entries at or after `position`."""

    position: int
    """Log position of the first appended entry, or of the first deleted entry if `entries` is empty.

    If this position leaves a gap in the log, the missing entries were committed and obtained through catch-up.
    """
    previous_term: int
    """Term of the entry before `position`, or 0 if unknown."""
    entries: tuple[LogEntry, ...]


class CompactedState(WireStruct, tag="snapshot", frozen=True):
    """Snapshot of the engine's persistent state, which replaces all earlier records at a stable checkpoint."""

    term: int
    vote: ReplicaIndex | None
    position: int
    """The last compacted log position, up to which all entries are committed."""
    position_term: int
    """Term of the entry at `position`, or 0 if unknown."""
    highest_term: int
    """Highest term of any entry that the log ever held."""
    entries: tuple[LogEntry, ...]
    """All entries after `position`."""


RaftRecord = HardState | Appended | CompactedState
"""Union of all persisted record types."""
