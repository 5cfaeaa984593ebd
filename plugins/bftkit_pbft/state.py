"""The state of a PBFT replica, and the invariants that every handler maintains.

* `view` never decreases, also across restarts. While `active` is False the replica proposes, prepares and commits
  nothing; only a valid NEW-VIEW sets it again (PBFT §4.4).
* `slots` holds positions in (low, low + L + K] only. Votes are cast in (low, high] only (PBFT §4.2),
  and only within `reach` of `settled`.
* The proposals and votes in `slots` belong to `followed_view`.
* A replica accepts at most one proposal for a position in a view, and votes for no other.
* A replica votes only for a valid proposal. In an active view, the host is asked once about each new proposal.
* A slot's `prepared` is kept until a stable checkpoint covers its position.
* `committed` rises by one with each `Commit`, up to `high`, or jumps with `CaughtUp`.
* Once `leader` names a member, it names that member until the view changes or the replica restarts. The host restarts
  its watchdog for each new leader, so a primary must not be able to change this value.
"""

from collections import deque
from dataclasses import dataclass, field

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.engine import EngineContext
from bftkit.core.ids import MemberIndex
from bftkit.core.inputs import Received
from bftkit.core.log import BlockRef, Commit
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit.core.votes import VoteTally
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.messages import NewView, PreparedProof, ViewChange, proposal_digest

RETRANSMIT = "retransmit"
"""The engine's only timer, which repeats unanswered messages. The host times the primary."""


@dataclass(slots=True)
class Slot:
    """The state of one position.

    All fields but `prepared` and `decision` belong to one view.
    """

    position: int
    prepares: VoteTally
    commits: VoteTally
    digest: bytes = b""
    """Digest of the accepted proposal, or empty if there is none."""
    block: BlockRef | None = None
    """The block of the accepted proposal, or None for the null request."""
    is_valid: bool = False
    """Whether this replica may vote for the proposal: the host has offered or validated it, or a NEW-VIEW names it."""
    prepare_voted: bool = False
    """Whether this replica has persisted the proposal and sent its PREPARE."""
    commit_voted: bool = False
    """Whether this replica has sent its COMMIT in this view."""
    prepared: PreparedProof | None = None
    """This position's highest-view prepared certificate, which a VIEW-CHANGE reports in the set P (PBFT §4.4)."""
    decision: Commit | None = None
    """The committed proposal, from any view."""
    accused: tuple[MemberIndex, ...] = ()
    """The members whose equivocation was reported."""

    @property
    def has_proposal(self) -> bool:
        """Return whether this replica has accepted a proposal, which may be the null request."""
        return bool(self.digest)


@dataclass(slots=True)
class PendingNewView:
    """A NEW-VIEW that cannot be verified until the referenced VIEW-CHANGEs arrive."""

    new_view: NewView
    arrived: int
    named: dict[MemberIndex, ViewChange] = field(default_factory=dict)
    """Fetched VIEW-CHANGE messages that conflict with the versions received directly from their signers."""


@dataclass(slots=True)
class State(TimerState):
    """The protocol state of one replica in one epoch."""

    context: EngineContext
    options: PbftOptions
    quorum: Quorum
    stable: Checkpoint
    """The newest stable checkpoint, from the host or from a NEW-VIEW. Its position is the low water mark h."""
    high: int
    """The high water mark H, which is L above the host's stable checkpoint (PBFT §4.3).

    A NEW-VIEW does not raise it, because the host cannot trim its log until it has that checkpoint itself.
    """
    committed: int
    """The last position that this replica has committed, or that the host has reported with `CaughtUp`."""
    early: list[deque[Received]]
    """A bounded buffer per sender of votes for views that this replica has not entered yet."""
    view_changes: list[dict[int, ViewChange]]
    """Each member's most recent VIEW-CHANGEs, keyed by view."""
    reached: list[int]
    """The highest view that each member is known to have reached, from any of its messages."""
    suspected: list[int]
    """The highest view whose primary each member suspects, or -1."""

    view: int = 0
    slots: dict[int, Slot] = field(default_factory=dict)
    top: int = 0
    """The highest position at which this replica has accepted a proposal of `followed_view`, or 0."""
    offers: deque[BlockRef] = field(default_factory=deque)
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
    new_view_votes: dict[MemberIndex, ViewChange] = field(default_factory=dict)
    """The locally available VIEW-CHANGEs (the set V) that `new_view` refers to."""
    candidates: dict[MemberIndex, PendingNewView] = field(default_factory=dict)
    """The latest NEW-VIEW from each sender that cannot be verified yet."""
    sent_at: dict[tuple[MemberIndex, type, MemberIndex | None], int] = field(default_factory=dict)
    """When each rate-limited message was last sent, by receiver, type and original signer."""
    overdue_through: int = 0
    """The value of `top` when the timer was set. Later positions are too recent to be retransmitted when it fires."""
    retransmissions: int = 0
    """How often the timer has fired."""

    # --- Notation from the paper ---

    @property
    def own(self) -> MemberIndex:
        """Return this replica's index."""
        return self.context.own

    @property
    def active(self) -> bool:
        """Return whether the replica is in normal operation rather than in a view change."""
        return self.own_view_change is None

    @property
    def low(self) -> int:
        """Return h, the low water mark (PBFT §4.3)."""
        return self.stable.position

    @property
    def window_end(self) -> int:
        """Return the last position whose messages are kept. Peers may be one checkpoint ahead of this replica."""
        return self.stable.position + self.context.window + self.context.checkpoint_interval

    @property
    def settled(self) -> int:
        """Return the position up to which no votes are needed. It exceeds `committed` while the host catches up."""
        return max(self.committed, self.stable.position)

    @property
    def reach(self) -> int:
        """Return at how many positions on each side of `settled` this replica votes. It may be one decision behind."""
        return self.context.depth + 1

    @property
    def next_position(self) -> int:
        """Return the position of the primary's next proposal."""
        return max(self.top, self.settled) + 1

    @property
    def primary(self) -> MemberIndex:
        """Return the primary of the current view."""
        return self.context.leaders.leader(self.view)

    @property
    def leader(self) -> MemberIndex | None:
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

    def has_entered(self, view: int) -> bool:
        """Return whether this replica has entered or passed a view, and so needs no NEW-VIEW for it."""
        return view <= self.followed_view

    def is_recent(self, time: int) -> bool:
        """Return whether less than one retransmission delay has passed since `time`."""
        return self.now - time < self.options.retransmit_ms

    # --- Invariant-preserving updates ---

    def note_reached(self, member: MemberIndex, view: int) -> None:
        """Record that a member has left all views below `view`."""
        self.reached[member] = max(self.reached[member], view)

    def slot(self, position: int) -> Slot:
        """Return the slot for a log position in the window, creating the slot if necessary."""
        slot = self.slots.get(position)
        if slot is None:
            slot = self.slots[position] = Slot(position, VoteTally(self.quorum), VoteTally(self.quorum))
        return slot

    def accept(self, position: int, block: BlockRef | None, *, is_valid: bool) -> Slot:
        """Assign a proposal to a position that has no other, and return the slot."""
        slot = self.slot(position)
        slot.digest, slot.block, slot.is_valid = proposal_digest(block), block, is_valid
        self.top = max(self.top, position)
        return slot

    def discard_proposals(self) -> None:
        """Discard the proposals and votes of a view, but keep the prepared certificates and the decisions."""
        for position, slot in self.slots.items():
            tallies = VoteTally(self.quorum), VoteTally(self.quorum)
            self.slots[position] = Slot(position, *tallies, prepared=slot.prepared, decision=slot.decision)
        self.top = 0

    def advance_window(self, checkpoint: Checkpoint) -> None:
        """Raise the low water mark to a stable checkpoint, and discard the slots that it covers (PBFT §4.3)."""
        # Checkpoints come from the host and from NEW-VIEWs, and either may be behind the other.
        if checkpoint.position > self.low:
            self.stable = checkpoint
            self.slots = {position: slot for position, slot in self.slots.items() if position > checkpoint.position}


def initial_state(context: EngineContext, checkpoint: Checkpoint) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    members = context.members
    return State(
        context=context,
        options=context.options,
        quorum=context.quorum,
        stable=checkpoint,
        high=checkpoint.position + context.window,
        committed=checkpoint.position,
        early=[deque(maxlen=2 * context.window) for _ in range(members)],  # two votes for each position
        view_changes=[{} for _ in range(members)],
        reached=[0] * members,
        suspected=[-1] * members,
    )
