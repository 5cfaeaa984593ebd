"""All variables of a PBFT replica, and the invariants that each handler maintains.

* `view` never falls, also across restarts. While `active` is False the replica proposes, prepares and commits nothing;
  only a valid NEW-VIEW sets it again (PBFT §4.4).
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
from bftkit_pbft.view_timer import ViewTimer
from bftkit_pbft.window import window_length


@dataclass(slots=True)
class Slot:
    """The state of one position. All fields but `prepared` and `decision` belong to the current view."""

    position: int
    prepares: VoteTally
    commits: VoteTally
    refs: tuple[BatchRef, ...] | None = None
    """Batches of the accepted proposal."""
    digest: bytes = b""
    """Its digest."""
    pre_prepare: PrePrepare | None = None
    """The message with the proposal; None if a NEW-VIEW contained it."""
    missing: dict[bytes, BatchRef] = field(default_factory=dict)
    """Batches of the proposal whose bodies are not here yet; they hold the votes back."""
    voted: bool = False
    """Whether this replica has persisted the proposal and sent its PREPARE."""
    commit_voted: bool = False
    """Whether this replica has sent its COMMIT in this view."""
    prepared: PreparedProof | None = None
    """The prepared certificate of the highest view: this position's element of P (PBFT §4.4)."""
    decision: Commit | None = None
    """The committed proposal, from any view."""
    accused: int = 0
    """Bit mask of the members whose equivocation was reported."""


@dataclass(slots=True)
class TrackedBatch:
    """A batch that is here and not committed. This replica sees to it that a primary proposes it."""

    ref: BatchRef
    arrived: int
    since: int | None = None
    """When the primary of this view got it: forwarded to it, or proposed by it."""
    is_proposed: bool = False
    """Whether the primary has proposed it."""


@dataclass(slots=True)
class PendingNewView:
    """A NEW-VIEW that waits for the VIEW-CHANGEs that it names."""

    new_view: NewView
    arrived: int
    named: dict[ReplicaIndex, ViewChange] = field(default_factory=dict)
    """Fetched VIEW-CHANGEs that differ from the ones that their signers sent to this replica."""


@dataclass(slots=True)
class State(TimerState):
    """All variables of one replica in one epoch."""

    context: EngineContext
    options: PbftOptions
    quorum: Quorum
    stable: CheckpointCertificate
    """The newest known stable checkpoint: the low water mark h, and C in a VIEW-CHANGE."""
    own_stable: int
    """The position of the newest stable checkpoint whose state this replica has. A NEW-VIEW may move h above it."""
    window: int
    """L, how many positions above h may be voted on."""
    committed: int
    """The last position that was committed here or learnt from peers."""
    view_timer: ViewTimer
    pending: PendingBatches
    """Batches that wait to be proposed; all bodies are here."""
    early: list[deque[tuple[ReplicaIndex, Prepare | CommitVote | PrePrepare]]]
    """For each sender, its latest messages of views that have not begun here; bounded."""
    view_changes: list[dict[int, ViewChange]]
    """For each member, its VIEW-CHANGEs for the highest few views above the current one."""
    tracked: list[dict[bytes, TrackedBatch]]
    """For each origin, its uncommitted batches in order of arrival."""
    head_since: list[int]
    """For each origin, since when its oldest tracked batch is the oldest."""
    window_full_at: list[int | None]
    """For each origin, the committed position when a full window first held up its oldest tracked batch."""
    ahead: list[int]
    """For each member, the highest position above the window that it voted for."""
    suspected: list[tuple[int, int]]
    """For each member, the view whose primary it suspected last, and when its message arrived."""
    seen_view: list[int]
    """For each member, the highest view of its proposals and votes that came before that view began here."""
    fetched_at: list[int]
    """For each member, when it was last asked for a NEW-VIEW."""
    resent_at: list[dict[ReplicaIndex | None, int]]
    """For each member, when it was last sent a signer's VIEW-CHANGE, or the NEW-VIEW (key None)."""

    view: int = 0
    active: bool = True
    """False from this replica's VIEW-CHANGE until the NEW-VIEW."""
    slots: dict[int, Slot] = field(default_factory=dict)
    top: int = 0
    """Highest position with a proposal in this view, or with votes of a correct member for one."""
    next_position: int = 1
    """Position of the primary's next proposal."""
    held: dict[bytes, BatchRef] = field(default_factory=dict)
    """Batches whose bodies are durable here, as long as the engine needs them."""
    waiting: dict[bytes, list[int]] = field(default_factory=dict)
    """For each missing body, the positions that need it."""
    ordered: dict[bytes, int] = field(default_factory=dict)
    """For each batch in an accepted or decided proposal above h, its position."""
    unforwarded: dict[bytes, TrackedBatch] = field(default_factory=dict)
    """Tracked batches that the primary of this view has neither been sent nor proposed."""
    tracked_count: int = 0
    """Number of tracked batches."""
    entered_at: int = 0
    """When this view began here."""
    progress_at: int = 0
    """When the last commit was, or when the first proposal after it arrived."""
    unheard_since: tuple[int, int] | None = None
    """Time and position since which this primary has learnt its decisions only from the commits of peers."""
    last_commit_votes: dict[ReplicaIndex, int] = field(default_factory=dict)
    """Position of the last COMMIT that has arrived from each member, also if it came too late to count."""
    committed_in_view: bool = False
    view_change_rounds: int = 0
    """Retransmissions of this replica's VIEW-CHANGE since another member last moved."""
    view_change_sent_at: int = 0
    """When it was broadcast last."""
    own_view_change: ViewChange | None = None
    """This replica's VIEW-CHANGE for `view`, unsigned, while `active` is False."""
    new_view: NewView | None = None
    """The NEW-VIEW of the last view that began here; None in view 0."""
    new_view_votes: dict[ReplicaIndex, ViewChange] = field(default_factory=dict)
    """The VIEW-CHANGEs (V) that `new_view` names, as far as they are here."""
    candidates: dict[ReplicaIndex, PendingNewView] = field(default_factory=dict)
    """For each member, the latest NEW-VIEW from it that can't be verified yet."""
    away: tuple[ReplicaIndex, ...] = ()
    """Members that have said that they stop or cannot lead."""
    unreachable: tuple[ReplicaIndex, ...] = ()
    """Members without a connection to this one."""
    repeats_from: dict[ReplicaIndex, tuple[int, bool, int]] = field(default_factory=dict)
    """For a member that has connected: `view`, `active` and `committed` from which it may be sent messages again."""
    skipped_view: int = -1
    """The last view whose primary this replica has suspected without waiting for a timeout."""
    follows_again_at: int = 0
    """From when it may give up another view for the sake of members that have left it."""
    behind_reported: int = 0
    """Highest position for which this replica asked to catch up."""
    unsettled_since: int | None = None
    """Since when messages of this replica have waited for their effect without a break; None while none does."""
    retransmissions: int = 0

    # --- Names of the paper ---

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
        """Return H = h + L, the high water mark: the last position that may get a vote."""
        return self.stable.checkpoint.position + self.window

    @property
    def window_end(self) -> int:
        """Return the last position of which messages are kept: one checkpoint interval above H."""
        return self.vote_limit + self.context.limits.checkpoint_interval

    @property
    def is_left_behind(self) -> bool:
        """Return whether a NEW-VIEW has moved h more than a window above this replica's own stable checkpoint.

        If it followed further views while its application hangs, each would add a window to its memory and log.
        """
        return self.stable.checkpoint.position > self.own_stable + self.window

    @property
    def primary(self) -> ReplicaIndex:
        """Return the primary of the current view."""
        return self.context.leaders.leader(self.view)

    @property
    def leads(self) -> bool:
        """Return whether this replica is the primary and may propose."""
        return self.active and self.sealed is None and self.primary == self.own

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """List the other members in the order of the schedule, beginning with the primary."""
        members = self.quorum.members
        order = ((self.primary + step) % members for step in range(members))
        return tuple(index for index in order if index != self.own)

    # --- Changes that keep the invariants ---

    def batches_under_way(self) -> list[BatchRef]:
        """List the batches in the primary's undecided proposals."""
        slots = map(self.slots.get, range(self.committed + 1, self.next_position))
        return [ref for slot in slots if slot is not None and slot.decision is None for ref in slot.refs or ()]

    def slot(self, position: int) -> Slot:
        """Return the slot of a position in the window; create it if needed."""
        slot = self.slots.get(position)
        if slot is None:
            members = self.quorum.members
            slot = self.slots[position] = Slot(position, VoteTally(members), VoteTally(members))
        return slot

    def place(self, slot: Slot, refs: tuple[BatchRef, ...], digest: bytes) -> None:
        """Accept a proposal in a slot without one in this view."""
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
        """Reset all slots at the end of a view; return the held batches that have no proposal any more."""
        freed: list[BatchRef] = []
        members = self.quorum.members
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
            slot.prepares, slot.commits = VoteTally(members), VoteTally(members)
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
        """Remove a slot from `waiting`; other slots may need the same bodies."""
        for digest in slot.missing:
            positions = [position for position in self.waiting.pop(digest, ()) if position != slot.position]
            if positions:
                self.waiting[digest] = positions

    def _release(self, slot: Slot) -> list[BatchRef]:
        """Remove a slot's batches from `ordered`; return those that are held."""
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
        """Discard all slots up to a position; return the held batches of proposals that were not committed."""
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
        """Record a durable body; return the slots that lacked only this one."""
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
    """Return the state of a replica that has persisted nothing since a checkpoint."""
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
"""Longer than any delay: a time that far in the past means "never"."""


def place_again(state: State, position: int, refs: tuple[BatchRef, ...], *, voted: bool) -> None:
    """Accept a proposal from a record. If this replica voted for it, its bodies are durable."""
    if position <= state.low:
        return
    slot = state.slot(position)
    if voted:
        for ref in refs:
            state.body_arrived(ref)
    if slot.refs is None:
        state.place(slot, refs, proposal_digest(refs))
    slot.voted = slot.voted or voted
