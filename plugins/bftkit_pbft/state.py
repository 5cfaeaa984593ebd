"""The state of a PBFT replica, and the invariants that every handler maintains.

* `view` never decreases, also across restarts. While `active` is False the replica proposes, prepares and commits
  nothing; only a valid NEW-VIEW sets it again (PBFT §4.4).
* `slots` holds positions in (low, low + L + K] only. Votes are cast in (low, low + L] only (PBFT §4.3).
* The proposals and votes in `slots` belong to `followed_view`.
* A replica accepts at most one proposal for a position in a view, and votes for no other.
* A slot's `prepared` is kept until a stable checkpoint covers its position.
* `committed` rises by one with each `Commit`, or jumps with `CaughtUp`.
* Once `leader` names a member, it names that member until the view changes or the replica restarts. The host restarts
  its watchdog for each new leader, so a primary must not be able to change this value.
"""

from collections import deque
from dataclasses import dataclass, field

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Commit
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit.core.votes import VoteTally
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.messages import CommitVote, NewView, Prepare, PreparedProof, PrePrepare, ViewChange
from bftkit_pbft.window import window_length

RETRANSMIT = "retransmit"
"""The engine's only timer, which repeats unanswered messages. The host times the primary."""

MAX_SILENCE_MS = 1 << 40
"""A duration longer than any real delay, negated to form a timestamp that means "never"."""


@dataclass(slots=True)
class Slot:
    """The state of one position.

    All fields but `prepared` and `decision` belong to one view.
    """

    position: int
    prepares: VoteTally
    commits: VoteTally
    refs: tuple[BatchRef, ...] | None = None
    """The accepted proposal: one batch, or none in a null proposal."""
    digest: bytes = b""
    """Digest of the accepted proposal."""
    pre_prepare: PrePrepare | None = None
    """The PRE-PREPARE that carried the proposal, or None if the proposal came from a NEW-VIEW."""
    is_available: bool = False
    """Whether the host has reported the proposal's batch as available. The replica does not vote before that."""
    voted: bool = False
    """Whether this replica has persisted the proposal and sent its PREPARE."""
    commit_voted: bool = False
    """Whether this replica has sent its COMMIT in this view."""
    prepared: PreparedProof | None = None
    """This position's highest-view prepared certificate, which a VIEW-CHANGE reports in the set P (PBFT §4.4)."""
    decision: Commit | None = None
    """The committed proposal, from any view."""
    accused: int = 0
    """Bit mask of the members whose equivocation was reported."""


@dataclass(slots=True)
class PendingNewView:
    """A NEW-VIEW that cannot be verified until the referenced VIEW-CHANGEs arrive."""

    new_view: NewView
    arrived: int
    named: dict[ReplicaIndex, ViewChange] = field(default_factory=dict)
    """Fetched VIEW-CHANGE messages that conflict with the versions received directly from their signers."""


@dataclass(slots=True)
class State(TimerState):
    """The protocol state of one replica in one epoch."""

    context: EngineContext
    options: PbftOptions
    quorum: Quorum
    stable: CheckpointCertificate
    """The newest known stable checkpoint, which defines the low water mark h."""
    own_stable: int
    """Position of the newest stable checkpoint whose state is stored locally.

    A NEW-VIEW may raise the low water mark above this position.
    """
    window: int
    """The window length L: the number of positions above the low water mark that may receive votes."""
    committed: int
    """The last log position that was committed locally or obtained through catch-up."""
    early: list[deque[tuple[ReplicaIndex, Prepare | CommitVote | PrePrepare]]]
    """A bounded buffer per sender of messages for views that this replica has not entered yet."""
    view_changes: list[dict[int, ViewChange]]
    """Each member's most recent VIEW-CHANGEs, keyed by view."""
    ahead: list[int]
    """The highest log position beyond the window that each member has voted for."""
    reached: list[int]
    """The highest view that each member is known to have reached, from any of its messages."""
    suspected: list[int]
    """The highest view whose primary each member suspects, or -1."""
    fetched_at: list[int]
    """Time of the last NEW-VIEW request sent to each member."""
    resent_at: list[dict[ReplicaIndex | None, int]]
    """Time of the last retransmission to each member, keyed by VIEW-CHANGE signer or by None for the NEW-VIEW."""

    view: int = 0
    active: bool = True
    """Whether the replica is in normal operation rather than in a view change."""
    slots: dict[int, Slot] = field(default_factory=dict)
    top: int = 0
    """Highest log position for which a proposal is known to exist in `followed_view`."""
    next_position: int = 1
    """Position of the primary's next proposal."""
    offers: dict[bytes, BatchRef] = field(default_factory=dict)
    """The host's offers that are neither proposed nor withdrawn, oldest first. Only a primary has any."""
    entered_at: int = 0
    """When this replica entered the current view."""
    view_change_rounds: int = 0
    """Number of VIEW-CHANGE retransmissions since a new VIEW-CHANGE last arrived from a peer."""
    view_change_sent_at: int = 0
    """When this replica last broadcast its VIEW-CHANGE."""
    own_view_change: ViewChange | None = None
    """This replica's unsigned VIEW-CHANGE for `view`, or None if no view change is in progress."""
    new_view: NewView | None = None
    """The NEW-VIEW of the last view that this replica entered, or None in view 0."""
    new_view_votes: dict[ReplicaIndex, ViewChange] = field(default_factory=dict)
    """The locally available VIEW-CHANGEs (the set V) that `new_view` refers to."""
    candidates: dict[ReplicaIndex, PendingNewView] = field(default_factory=dict)
    """The latest NEW-VIEW from each sender that cannot be verified yet."""
    behind_reported: int = 0
    """Highest log position for which this replica has requested catch-up."""
    overdue_through: int = 0
    """The value of `top` when the timer was set. Later positions are too recent to be retransmitted when it fires."""
    retransmissions: int = 0

    # --- Notation from the paper ---

    @property
    def own(self) -> ReplicaIndex:
        """Return this replica's index."""
        return self.context.own

    @property
    def low(self) -> int:
        """Return h, the low water mark (PBFT §4.3)."""
        return self.stable.checkpoint.position

    @property
    def vote_limit(self) -> int:
        """Return the high water mark H = h + L, which is the last log position that may receive a vote."""
        return self.stable.checkpoint.position + self.window

    @property
    def window_end(self) -> int:
        """Return the last position whose messages are kept, one checkpoint interval above the high water mark."""
        return self.vote_limit + self.context.limits.checkpoint_interval

    @property
    def is_left_behind(self) -> bool:
        """Return whether the low water mark is more than a window above this replica's own stable checkpoint.

        Such a replica stops following view changes. Otherwise, while it gets no checkpoint, every new view would add
        another window to its memory and log.
        """
        return self.stable.checkpoint.position > self.own_stable + self.window

    @property
    def primary(self) -> ReplicaIndex:
        """Return the primary of the current view."""
        return self.context.leaders.leader(self.view)

    @property
    def leader(self) -> ReplicaIndex | None:
        """Return the primary, or None while no quorum is known to have reached the view (PBFT §4.5.2).

        The host times only a primary that is named here. Otherwise a replica that has left a view alone would go on to
        suspect the next one, and could stay ahead of the others forever.
        """
        return self.primary if self.active or self.quorum.reached_by_quorum(self.reached) >= self.view else None

    @property
    def suspects(self) -> bool:
        """Return whether this replica suspects the primary of the current view."""
        return self.suspected[self.own] == self.view

    @property
    def followed_view(self) -> int:
        """Return the view whose proposals and votes this replica collects.

        During a view change that is the previous view, in which the other members may still be deciding positions.
        """
        return self.view if self.active else self.view - 1

    @property
    def leads(self) -> bool:
        """Return whether this replica is the primary and may propose."""
        return self.active and self.primary == self.own

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """List the other members in circular order, beginning with the primary."""
        primary, own = self.primary, self.own
        return tuple(index for index in (*range(primary, self.quorum.members), *range(primary)) if index != own)

    # --- Invariant-preserving updates ---

    def note_reached(self, member: ReplicaIndex, view: int) -> None:
        """Record that a member has left all views below `view`."""
        self.reached[member] = max(self.reached[member], view)

    def slot(self, position: int) -> Slot:
        """Return the slot for a log position in the window, creating the slot if necessary."""
        slot = self.slots.get(position)
        if slot is None:
            slot = self.slots[position] = Slot(position, VoteTally(self.quorum), VoteTally(self.quorum))
        return slot

    def place(self, slot: Slot, refs: tuple[BatchRef, ...], digest: bytes) -> None:
        """Assign a proposal to an empty slot."""
        slot.refs, slot.digest = refs, digest
        slot.is_available = slot.is_available or not refs
        self.top = max(self.top, slot.position)

    def leave_proposals(self) -> None:
        """Discard the proposals and votes of a view, but keep the prepared certificates and the decisions."""
        for position, slot in self.slots.items():
            tallies = VoteTally(self.quorum), VoteTally(self.quorum)
            self.slots[position] = Slot(position, *tallies, prepared=slot.prepared, decision=slot.decision)
        self.top = self.committed


def initial_state(context: EngineContext, checkpoint: CheckpointCertificate) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    options: PbftOptions = context.options
    members = len(context.membership)
    window = window_length(context)
    return State(
        context=context,
        options=options,
        quorum=context.membership.quorum,
        stable=checkpoint,
        own_stable=checkpoint.position,
        window=window,
        committed=checkpoint.position,
        early=[deque(maxlen=2 * window) for _ in range(members)],  # two votes for each position
        view_changes=[{} for _ in range(members)],
        ahead=[0] * members,
        reached=[0] * members,
        suspected=[-1] * members,
        fetched_at=[-MAX_SILENCE_MS] * members,
        resent_at=[{} for _ in range(members)],
        top=checkpoint.position,
        next_position=checkpoint.position + 1,
    )
