"""The state of a Raft member, and the invariants that every handler maintains.

* `term` never decreases, and `vote` names at most one member in each term. Both are persisted before any message
  reveals them.
* log.base <= `commit` <= log.last. Entries up to `commit` are committed, and the log holds no others there.
* A leader only appends to its log (Raft Fig. 3.2, Leader Append-Only).
* Entries and their batch bodies are durable before the acknowledgement for them is sent.
* `matched` is the last position up to which a follower's log is known to equal that of this term's leader.
* `deferred` holds entries of this term's leader, directly after `matched`; the first one lacks a batch body.
* A held batch that is not committed is in `pending`, or in an entry of the log (`ordered`).
* `held` and `ordered` ignore entries up to `low`. The log keeps some of those for followers that lag.
"""

from dataclasses import dataclass, field
from enum import Enum

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit_raft.config import RaftOptions
from bftkit_raft.log import RaftLog
from bftkit_raft.messages import LogEntry
from bftkit_raft.progress import Progress
from bftkit_raft.validation import window_length


class Role(Enum):
    """The role of a member in its term (Raft §3.3)."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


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
    pending: PendingBatches
    """Batches waiting to be appended.

    Their bodies are stored locally.
    """
    others: tuple[ReplicaIndex, ...]
    """The other members in circular order, starting after this member."""

    term: int = 0
    vote: ReplicaIndex | None = None
    role: Role = Role.FOLLOWER
    leader: ReplicaIndex | None = None
    heard_at: int = 0
    """Time at which the last message from the current leader arrived."""
    quiet_since: int = 0
    """When the election timer was last reset by a leader's message, a granted vote or a new election."""
    ignored_until: dict[ReplicaIndex, int] = field(default_factory=dict)
    """For each suspected leader, the time until which this member neither follows nor elects it."""
    votes: int = 0
    """Bit mask of the members that have granted this member's (pre-)vote."""
    held: dict[bytes, BatchRef] = field(default_factory=dict)
    """Batches that the engine still needs and whose bodies are durably stored, by digest."""
    ordered: dict[bytes, int] = field(default_factory=dict)
    """The last log position of each batch, by digest."""
    forward_at: dict[bytes, int] = field(default_factory=dict)
    """Time at which to forward each pending batch to the leader."""

    matched: int = 0
    leader_commit: int = 0
    """Newest commit index that this term's leader has sent."""
    leader_round: int = 0
    """Latest heartbeat round received from the current leader."""
    decided_to: int = 0
    """Highest position that a leader reported as compacted, and therefore committed."""
    deferred: list[LogEntry] = field(default_factory=list)
    """The leader's entries after `matched` that cannot be appended until missing batch bodies arrive."""

    progress: list[Progress] = field(default_factory=list)
    """Replication progress of every member, including this one (leader only)."""
    round: int = 0
    """Latest heartbeat round in this term (leader only)."""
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

    # --- Invariant-preserving updates ---

    def append(self, entry: LogEntry) -> None:
        """Append an entry whose batch bodies are stored locally."""
        log = self.log
        log.append(entry)
        position = log.last
        for ref in entry.refs:
            self.ordered[ref.digest] = position
            if self.pending.discard(ref.digest) is not None:
                self.forward_at.pop(ref.digest, None)

    def truncate(self, position: int) -> None:
        """Delete the entries at and after `position`, and requeue their batches."""
        dropped = self.log.cut(position)
        for place, entry in enumerate(dropped, position):
            for ref in entry.refs:
                if self.ordered.get(ref.digest) == place:
                    del self.ordered[ref.digest]
                    self.queue(ref)

    def queue(self, ref: BatchRef) -> None:
        """Add a batch to the pending queue if its body is stored locally."""
        if self.held.get(ref.digest) == ref and self.pending.add(ref):
            self.forward_at[ref.digest] = self.now + self.options.relay_after_ms

    def discard(self, digest: bytes) -> None:
        """Drop an already committed batch from the pending queue.

        The batch stays in `held` if a log entry still refers to the batch.
        """
        if self.pending.discard(digest) is not None:
            self.forward_at.pop(digest, None)
        if digest not in self.ordered:
            self.held.pop(digest, None)

    def discard_through(self, position: int) -> None:
        """Release the batches in all entries up to `position`, requeuing the batches from uncommitted entries."""
        log = self.log
        for place in range(max(log.base, self.low) + 1, min(position, log.last) + 1):
            for ref in log.entry(place).refs:
                if self.ordered.get(ref.digest) == place:
                    del self.ordered[ref.digest]
                    if place > self.commit:
                        self.queue(ref)
                    else:
                        self.held.pop(ref.digest, None)


def initial_state(context: EngineContext, position: int) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    options: RaftOptions = context.options
    members = len(context.membership)
    return State(
        context=context,
        options=options,
        quorum=context.membership.quorum,
        log=RaftLog(position),
        low=position,
        commit=position,
        pending=PendingBatches(members),
        others=tuple((context.own + step) % members for step in range(1, members)),
        matched=position,
    )
