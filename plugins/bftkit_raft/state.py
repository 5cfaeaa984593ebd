"""The state of a Raft member, and the invariants that every handler maintains.

* `term` never decreases, and `vote` names at most one member in each term. Both are persisted before any message
  reveals them. Every member begins in `FIRST_TERM`, with its vote given to the epoch's first leader.
* log.base <= `commit` <= log.last. Entries up to `commit` are committed, and the log holds no others there.
* A leader only appends to its log (Raft Fig. 3.2, Leader Append-Only).
* Entries and their batch bodies are durable before the acknowledgement for them is sent.
* `matched` is the last position up to which a follower's log is known to equal that of this term's leader.
* `deferred` holds entries of this term's leader, directly after `matched`; the first one lacks a batch body. While
  entries are deferred, the log ends at `matched`.
* A batch leaves `pending` when it enters the log or the host withdraws it. Only a new offer brings it back.
"""

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from bftkit.core.batch import BatchRef
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit_raft.config import RaftOptions
from bftkit_raft.log import RaftLog
from bftkit_raft.messages import LogEntry
from bftkit_raft.progress import Progress
from bftkit_raft.validation import window_length

FIRST_TERM = 1
"""The term in which an epoch begins. Its leader is not elected."""


class Role(Enum):
    """The role of a member in its term (Raft §3.3)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class Suspicion(NamedTuple):
    """The host's suspicion of the leader of one term."""

    term: int
    leader: ReplicaIndex
    until: int
    """Time at which the suspicion expires, unless the host repeats it."""


@dataclass(slots=True)
class State(TimerState):
    """The protocol state of one member in one epoch."""

    context: EngineContext
    options: RaftOptions
    quorum: Quorum
    log: RaftLog
    low: int
    """Position of the newest stable checkpoint."""
    commit: int
    """The commit index, including any positions obtained through catch-up."""
    others: tuple[ReplicaIndex, ...]
    """The other members in circular order, starting after this member."""

    term: int = FIRST_TERM
    vote: ReplicaIndex | None = None
    role: Role = Role.FOLLOWER
    leader: ReplicaIndex | None = None
    heard_at: int = 0
    """Time at which the last message from the current leader arrived."""
    quiet_since: int = 0
    """When the election timer was last reset by a leader's message, a granted vote or a new election."""
    suspicion: Suspicion | None = None
    votes: dict[ReplicaIndex, int] = field(default_factory=dict)
    """For each member that has granted its (pre-)vote, the position after which it lacks this log's entries."""
    pending: dict[bytes, BatchRef] = field(default_factory=dict)
    """The batches that the host has offered and that wait to be appended, by digest, in the order of the offers."""

    matched: int = 0
    leader_commit: int = 0
    """Newest commit index that this term's leader has sent."""
    leader_round: int = 0
    """Latest heartbeat round received from the current leader."""
    deferred: list[LogEntry] = field(default_factory=list)
    """The leader's entries after `matched` that cannot be appended until missing batch bodies arrive."""
    fetched: dict[bytes, BatchRef] = field(default_factory=dict)
    """The batches of deferred entries whose bodies have arrived, by digest."""

    progress: list[Progress] = field(default_factory=list)
    """Replication progress of every member, including this one (leader only)."""
    round: int = 0
    """Latest heartbeat round in this term (leader only)."""
    is_term_durable: bool = False
    """Whether a record of this term is known to be durable (leader only)."""
    uncommitted_bytes: int = 0

    @property
    def own(self) -> ReplicaIndex:
        """Return this member's index."""
        return self.context.own

    @property
    def leads(self) -> bool:
        """Return whether this member is the leader of its term."""
        return self.role is Role.LEADER

    @property
    def window_end(self) -> int:
        """Return the last position at which batches may be ordered."""
        return self.low + window_length(self.context)

    @property
    def suspect(self) -> ReplicaIndex | None:
        """Return the leader of the current term while this member ignores it, or else None."""
        suspicion = self.suspicion
        if suspicion is None or suspicion.term != self.term or self.now >= suspicion.until:
            return None
        return suspicion.leader

    def scheduled_leader(self, term: int) -> ReplicaIndex:
        """Return the member that the leader schedule names for a term."""
        return self.context.leaders.leader(term - FIRST_TERM)

    def has_body(self, ref: BatchRef) -> bool:
        """Return whether the host has reported the body of a batch that is not in the log yet."""
        return ref in (self.fetched.get(ref.digest), self.pending.get(ref.digest))

    def append(self, entry: LogEntry) -> None:
        """Append an entry whose batch bodies are stored locally."""
        self.log.append(entry)
        for ref in entry.refs:
            self.pending.pop(ref.digest, None)


def initial_state(context: EngineContext, position: int) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    options: RaftOptions = context.options
    return State(
        context=context,
        options=options,
        quorum=context.membership.quorum,
        log=RaftLog(position),
        low=position,
        commit=position,
        others=context.others,
        vote=context.leaders.leader(0),
        matched=position,
    )
