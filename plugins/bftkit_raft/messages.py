"""Messages between Raft members, and the records that they persist. The channel authenticates; no message is signed.

An entry's index in the log is called its *position*. Every message carries its sender's term (Raft §3.3).
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import Refs
from bftkit.core.bounds import Number, Positive
from bftkit.core.ids import ReplicaIndex

MAX_ENTRIES = 64
"""Maximum number of entries in one AppendEntries message."""


class WireStruct(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base of all structures here: encoded as an array, without unknown fields."""


class LogEntry(WireStruct, frozen=True):
    """An entry of the log."""

    term: Positive
    """Term of the leader that appended it."""
    refs: Refs
    """Batches in order; none in the entry with which a leader begins its term (Raft §6.4)."""


# --- Elections, Raft §3.4 ---------------------------------------------------------------------------------------------


class RequestVote(WireStruct, tag="request-vote", frozen=True):
    """A candidate's request for a vote; with `pre` a pre-vote, which asks whether it would get one (Raft §9.6)."""

    term: Positive
    """The candidate's term; with `pre`, the term in which it would be a candidate."""
    last_position: Number
    last_term: Number
    pre: bool = False
    transfer: bool = False
    """The leader has asked for this election, so voters ignore that it is alive (Raft §4.2.3)."""


class RequestVoteReply(WireStruct, tag="vote", frozen=True):
    """The reply to a `RequestVote`."""

    term: Number
    """The voter's own term, also in a refusal: the candidate adopts it."""
    asked: Number
    """The term in the request."""
    granted: bool
    pre: bool = False


class TimeoutNow(WireStruct, tag="timeout-now", frozen=True):
    """The leader tells the target of a leadership transfer to start an election (Raft §3.10)."""

    term: Positive


# --- Replication, Raft §3.5 -------------------------------------------------------------------------------------------


class AppendEntries(WireStruct, tag="append-entries", frozen=True):
    """The leader's entries after a position; a heartbeat if there are none."""

    term: Positive
    previous_position: Number
    previous_term: Number
    """Term of the entry there; 0 if the leader does not know it, which only happens at committed positions."""
    entries: Annotated[tuple[LogEntry, ...], Meta(max_length=MAX_ENTRIES)]
    commit: Number
    """The leader's commit index."""
    round: Number
    """Number of the leader's round of heartbeats. A reply confirms that the sender was the leader then (Raft §6.4)."""


class AppendAccepted(WireStruct, tag="append-accepted", frozen=True):
    """The sender's log equals the leader's up to a position, and is persisted up to there."""

    term: Positive
    position: Number
    round: Number
    """Newest round that the sender has received."""


class AppendRejected(WireStruct, tag="append-rejected", frozen=True):
    """The sender's log differs from the leader's at `previous_position`, or the sender is in a later term."""

    term: Positive
    position: Number
    """The rejected `previous_position`."""
    conflict_term: Number
    """Term of the sender's entry there; 0 if it has none (Raft §3.5, end)."""
    conflict_position: Number
    """First position of that term in the sender's log; without an entry there, the position after its last."""
    round: Number


class SnapshotNeeded(WireStruct, tag="snapshot-needed", frozen=True):
    """The leader has compacted entries that the receiver lacks; the receiver must catch up otherwise (Raft §5)."""

    term: Positive
    position: Number
    """The leader's log begins after this position; everything up to it is committed."""
    round: Number


# --- Reads, Raft §6.4 -------------------------------------------------------------------------------------------------


class ReadIndex(WireStruct, tag="read-index", frozen=True):
    """A follower's request for the position up to which it must execute before it serves its reads."""

    term: Positive
    incarnation: Number
    """Number of the sender's process lifetime: replies to requests from before a crash are ignored."""
    number: Number


class ReadIndexReply(WireStruct, tag="read-index-reply", frozen=True):
    """The reply of a leader that has confirmed its leadership."""

    term: Positive
    incarnation: Number
    number: Number
    position: Number


RaftMessage = (
    RequestVote
    | RequestVoteReply
    | TimeoutNow
    | AppendEntries
    | AppendAccepted
    | AppendRejected
    | SnapshotNeeded
    | ReadIndex
    | ReadIndexReply
)
"""Every message between members."""


# --- Records ----------------------------------------------------------------------------------------------------------


class HardState(WireStruct, tag="hard-state", frozen=True):
    """Term and vote in one record: with two records, a crash between them would allow a second vote."""

    term: int
    vote: ReplicaIndex | None


class Appended(WireStruct, tag="appended", frozen=True):
    """Entries from a position on; they replace all entries from there on."""

    position: int
    """Position of the first entry. If the log ends before it, the entries between were committed and skipped."""
    previous_term: int
    """Term of the entry before them; 0 if it is unknown."""
    entries: tuple[LogEntry, ...]


class ReadIndexSession(WireStruct, tag="reader", frozen=True):
    """Number of the process lifetime in which this member requests read indices."""

    incarnation: int


class CompactedState(WireStruct, tag="snapshot", frozen=True):
    """Replaces all earlier records at a stable checkpoint."""

    term: int
    vote: ReplicaIndex | None
    position: int
    """The log begins after this position; everything up to it is committed."""
    position_term: int
    """Term of the entry there; 0 if it is unknown."""
    highest_term: int
    """Highest term of any entry that the log ever held."""
    incarnation: int
    entries: tuple[LogEntry, ...]
    """All entries after `position`."""


RaftRecord = HardState | Appended | ReadIndexSession | CompactedState
"""Every record that a member persists."""
