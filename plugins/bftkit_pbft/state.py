"""The state of a PBFT replica, and the invariants that every handler maintains.

* `view` never decreases, also across restarts. While `active` is False the replica proposes, prepares and commits
  nothing; only a valid NEW-VIEW sets it again (PBFT §4.4).
* `slots` holds positions in (low, low + L + K] only. Votes are cast in (low, low + L] only (PBFT §4.3).
* A replica accepts at most one proposal for a position in a view, and votes for no other.
* A slot's `prepared` is kept until a stable checkpoint covers its position.
* `committed` rises by one with each `Commit`, or jumps with `CaughtUp`. The bodies of each `Commit` are here.
* A held batch that is not committed is in `pending`, or in an accepted proposal (`ordered`).
"""

from collections import deque
from dataclasses import dataclass, field

from bftkit.core.batch import BatchRef
from bftkit.core.batch_queue import PendingBatches
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.outputs import Commit
from bftkit.core.quorum import Quorum
from bftkit.core.timers import TimerState
from bftkit.core.votes import VoteTally
from bftkit_pbft.config import PbftOptions
from bftkit_pbft.messages import (
    CommitVote,
    NewView,
    Prepare,
    PreparedProof,
    PrePrepare,
    ViewChange,
    proposal_digest,
)
from bftkit_pbft.window import window_length


@dataclass(slots=True)
class ViewTimer:
    """Computes the view timeout, in milliseconds.

    The timeout doubles with each failed view and resets after a commit (PBFT §4.5.2). The cap bounds the recovery time
    after an outage of any length.
    """

    base_ms: int
    """Initial timeout, which is restored after each commit."""
    cap_factor: int = 8
    """Upper limit of the timeout, in multiples of the base."""
    failures: int = 0
    """Consecutive views without a commit."""

    @property
    def timeout_ms(self) -> int:
        """Return the current timeout."""
        return self.base_ms * min(self.cap_factor, 1 << min(self.failures, 16))

    def failed(self) -> None:
        """Record that a view ended without a commit."""
        self.failures += 1

    def progressed(self) -> None:
        """Reset the timeout backoff after a commit."""
        self.failures = 0


@dataclass(slots=True)
class Slot:
    """The state of one position.

    All fields but `prepared` and `decision` belong to the current view.
    """

    position: int
    prepares: VoteTally
    commits: VoteTally
    refs: tuple[BatchRef, ...] | None = None
    """Batches of the accepted proposal."""
    digest: bytes = b""
    """Digest of the accepted proposal."""
    pre_prepare: PrePrepare | None = None
    """The PRE-PREPARE that carried the proposal, or None if the proposal came from a NEW-VIEW."""
    missing: dict[bytes, BatchRef] = field(default_factory=dict)
    """Proposed batches whose bodies have not arrived.

    The replica does not vote while any are missing.
    """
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
class TrackedBatch:
    """An uncommitted, locally stored batch that this replica expects the primary to propose."""

    ref: BatchRef
    arrived: int
    since: int | None = None
    """When the batch was forwarded to or proposed by the current primary, or None if neither has happened."""
    is_proposed: bool = False
    """Whether the current primary has proposed the batch."""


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
    view_timer: ViewTimer
    pending: PendingBatches
    """Batches waiting to be proposed.

    Their bodies are stored locally.
    """
    early: list[deque[tuple[ReplicaIndex, Prepare | CommitVote | PrePrepare]]]
    """A bounded buffer per sender of messages for views that this replica has not entered yet."""
    view_changes: list[dict[int, ViewChange]]
    """Each member's most recent VIEW-CHANGEs, keyed by view."""
    tracked: list[dict[bytes, TrackedBatch]]
    """For each origin, its uncommitted batches in order of arrival."""
    head_since: list[int]
    """For each origin, when its oldest tracked batch reached the head of the queue."""
    window_full_at: list[int | None]
    """For each origin, the committed position when a full window first held up its oldest tracked batch."""
    ahead: list[int]
    """The highest log position beyond the window that each member has voted for."""
    suspected: list[tuple[int, int]]
    """The view and arrival time of each member's latest `Suspect` message."""
    seen_view: list[int]
    """The highest future view in which each member has been seen proposing or voting."""
    fetched_at: list[int]
    """Time of the last NEW-VIEW request sent to each member."""
    resent_at: list[dict[ReplicaIndex | None, int]]
    """Time of the last retransmission to each member, keyed by VIEW-CHANGE signer or by None for the NEW-VIEW."""

    view: int = 0
    active: bool = True
    """Whether the replica is in normal operation rather than in a view change."""
    slots: dict[int, Slot] = field(default_factory=dict)
    top: int = 0
    """Highest log position for which a proposal is known to exist in the current view."""
    next_position: int = 1
    """Position of the primary's next proposal."""
    held: dict[bytes, BatchRef] = field(default_factory=dict)
    """Batches that the engine still needs and whose bodies are durably stored, by digest."""
    waiting: dict[bytes, list[int]] = field(default_factory=dict)
    """The log positions that are waiting for each missing batch body, keyed by digest."""
    ordered: dict[bytes, int] = field(default_factory=dict)
    """The log position of each batch in an accepted or decided proposal above the low water mark."""
    unforwarded: dict[bytes, TrackedBatch] = field(default_factory=dict)
    """Tracked batches that have been neither forwarded to nor proposed by the current primary."""
    tracked_count: int = 0
    """Number of tracked batches."""
    entered_at: int = 0
    """When this replica entered the current view."""
    progress_at: int = 0
    """Time of the last commit, or of the first proposal after an idle period."""
    unheard_since: tuple[int, int] | None = None
    """Time and position at which this primary began to learn of commits only through catch-up."""
    last_commit_votes: dict[ReplicaIndex, int] = field(default_factory=dict)
    """Position of the last COMMIT received from each member, even if it arrived too late to count."""
    committed_in_view: bool = False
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
    away: tuple[ReplicaIndex, ...] = ()
    """Members that the host reports as away."""
    unreachable: tuple[ReplicaIndex, ...] = ()
    """Members that are not connected to this replica."""
    repeats_from: dict[ReplicaIndex, tuple[int, bool, int]] = field(default_factory=dict)
    """The (`view`, `active`, `committed`) state to reach before messages are resent to each reconnected member."""
    skipped_view: int = -1
    """The last view whose primary this replica has suspected without waiting for a timeout."""
    follows_again_at: int = 0
    """Earliest time at which this replica may again abandon a view to join members that have left it."""
    behind_reported: int = 0
    """Highest log position for which this replica has requested catch-up."""
    unsettled_since: int | None = None
    """Time since which messages have been awaiting a reply, or None if no reply is outstanding."""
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
    def leads(self) -> bool:
        """Return whether this replica is the primary and may propose."""
        return self.active and self.primary == self.own

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """List the other members in circular order, beginning with the primary."""
        members = self.quorum.members
        order = ((self.primary + step) % members for step in range(members))
        return tuple(index for index in order if index != self.own)

    # --- Invariant-preserving updates ---

    def batches_in_flight(self) -> list[BatchRef]:
        """List the batches in the primary's undecided proposals."""
        slots = map(self.slots.get, range(self.committed + 1, self.next_position))
        return [ref for slot in slots if slot is not None and slot.decision is None for ref in slot.refs or ()]

    def slot(self, position: int) -> Slot:
        """Return the slot for a log position in the window, creating the slot if necessary."""
        slot = self.slots.get(position)
        if slot is None:
            slot = self.slots[position] = Slot(position, VoteTally(self.quorum), VoteTally(self.quorum))
        return slot

    def place(self, slot: Slot, refs: tuple[BatchRef, ...], digest: bytes) -> None:
        """Assign a proposal to a slot that is still empty in the current view."""
        slot.refs, slot.digest = refs, digest
        if self.top <= self.committed:
            self.progress_at = self.now
        self.top = max(self.top, slot.position)
        for ref in refs:
            if self.held.get(ref.digest) != ref:
                slot.missing[ref.digest] = ref
                self.waiting.setdefault(ref.digest, []).append(slot.position)
            # At a committed position, a Byzantine primary may propose anything: it orders nothing here.
            if slot.position > self.committed:
                self.ordered.setdefault(ref.digest, slot.position)
                self.pending.discard(ref.digest)

    def leave_proposals(self) -> list[BatchRef]:
        """Reset all slots at the end of a view, and return the stored batches that are no longer proposed."""
        freed: list[BatchRef] = []
        self.waiting.clear()
        for position in sorted(self.slots):
            slot = self.slots[position]
            if slot.refs is not None and slot.decision is None:
                released = self._release(slot)
                if position > self.committed:
                    freed.extend(released)
                else:
                    self._drop_bodies(released)
            slot.refs, slot.digest, slot.pre_prepare = None, b"", None
            slot.missing = {}
            slot.voted = slot.commit_voted = False
            slot.prepares, slot.commits = VoteTally(self.quorum), VoteTally(self.quorum)
            slot.accused = 0
            if slot.decision is not None and position > self.committed:
                self._await_bodies(slot, slot.decision.refs)
        self.top = self.committed
        return freed

    def _await_bodies(self, slot: Slot, refs: tuple[BatchRef, ...]) -> None:
        for ref in refs:
            if self.held.get(ref.digest) != ref:
                slot.missing[ref.digest] = ref
                self.waiting.setdefault(ref.digest, []).append(slot.position)

    def _stop_waiting(self, slot: Slot) -> None:
        """Remove a slot from `waiting` without affecting other slots that need the same batch bodies."""
        for digest in slot.missing:
            positions = [position for position in self.waiting.pop(digest, ()) if position != slot.position]
            if positions:
                self.waiting[digest] = positions

    def _release(self, slot: Slot) -> list[BatchRef]:
        """Remove a slot's batches from `ordered`, and return the batches whose bodies are stored locally."""
        freed: list[BatchRef] = []
        for ref in (slot.refs if slot.decision is None else slot.decision.refs) or ():
            if self.ordered.get(ref.digest) == slot.position:
                del self.ordered[ref.digest]
                # The held reference, not the proposed one: a Byzantine primary may have named the batch with another
                # size.
                if (held := self.held.get(ref.digest)) is not None:
                    freed.append(held)
        return freed

    def _drop_bodies(self, refs: list[BatchRef]) -> None:
        for ref in refs:
            self.held.pop(ref.digest, None)

    def drop_through(self, position: int) -> list[BatchRef]:
        """Discard all slots up to and including `position`.

        Returns:
            The locally stored batches from discarded proposals that were not committed.
        """
        freed: list[BatchRef] = []
        for done in sorted(self.slots):
            if done > position:
                break
            slot = self.slots.pop(done)
            self._stop_waiting(slot)
            released = self._release(slot)
            if done > self.committed:
                freed.extend(released)
            else:
                self._drop_bodies(released)
        return freed

    def body_arrived(self, ref: BatchRef) -> list[Slot]:
        """Record that a batch body is durable, and return the slots that now have all their bodies."""
        self.held[ref.digest] = ref
        complete: list[Slot] = []
        for position in self.waiting.pop(ref.digest, ()):
            slot = self.slots.get(position)
            if slot is not None and slot.missing.get(ref.digest) == ref:
                del slot.missing[ref.digest]
                if not slot.missing:
                    complete.append(slot)
        return complete


def initial_state(context: EngineContext, checkpoint: CheckpointCertificate) -> State:
    """Create the initial engine state at a stable checkpoint, before any records are replayed."""
    options: PbftOptions = context.options
    members = len(context.membership)
    bound = 2 * window_length(context) + options.in_flight
    return State(
        context=context,
        options=options,
        quorum=context.membership.quorum,
        stable=checkpoint,
        own_stable=checkpoint.position,
        window=window_length(context),
        committed=checkpoint.position,
        view_timer=ViewTimer(options.view_timeout_ms, options.timeout_cap_factor),
        pending=PendingBatches(members),
        early=[deque(maxlen=bound) for _ in range(members)],
        view_changes=[{} for _ in range(members)],
        tracked=[{} for _ in range(members)],
        head_since=[0] * members,
        window_full_at=[None] * members,
        ahead=[0] * members,
        suspected=[(-1, 0)] * members,
        seen_view=[0] * members,
        fetched_at=[-MAX_SILENCE_MS] * members,
        resent_at=[{} for _ in range(members)],
        top=checkpoint.position,
        next_position=checkpoint.position + 1,
    )


MAX_SILENCE_MS = 1 << 40
"""A duration longer than any real delay, negated to form a timestamp that means "never"."""


def place_again(state: State, position: int, refs: tuple[BatchRef, ...], *, voted: bool) -> None:
    """Restore an accepted proposal from a persisted record.

    If `voted` is true, the batch bodies are marked as available, because they were durable before the vote.
    """
    if position <= state.low:
        return
    slot = state.slot(position)
    if voted:
        for ref in refs:
            state.body_arrived(ref)
    if slot.refs is None:
        state.place(slot, refs, proposal_digest(refs))
    slot.voted = slot.voted or voted
