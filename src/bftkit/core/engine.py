"""The contract between a consensus engine and the replica that hosts it.

An engine author implements `ConsensusEngine` and describes it by an `EngineSpec`, which the plugin's hook
`bftkit_engine()` returns. `bftkit.core.inputs` and `bftkit.core.outputs` list what goes into `step` and comes out of
it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeVar

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.bounds import unbounded_fields
from bftkit.core.checkpoint import EMPTY_CHECKPOINT, Checkpoint, CheckpointCertificate
from bftkit.core.epoch import Genesis, Limits
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import EngineInput
from bftkit.core.leader_schedule import LeaderSchedule, RoundRobin, schedule_of, weights_problem
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.membership import Membership
from bftkit.core.outputs import EngineOutput
from bftkit.core.quorum import FaultModel
from bftkit.core.statement import MemberSignature

# The ends of the window are the low and the high water mark of PBFT §4.2. Without an upper limit, a faulty primary
# could use up all positions by choosing a very large one.
MAX_WINDOW_CHECKPOINTS = 8
"""Maximum length of an engine's window, in checkpoint intervals."""

MESSAGE_BYTES = 1_048_576 - 4_096
"""Maximum length of an encoded engine message. It travels in one frame of 1 MiB, together with its address."""

# Default of `EngineContext.leaders`: its `__post_init__` replaces it by the schedule that the members' weights give.
_BY_WEIGHT = RoundRobin(0)

Message_co = TypeVar("Message_co", covariant=True)


class EngineStatus(msgspec.Struct, frozen=True):
    """What an engine does and waits for, as `bftkit` shows it to operators."""

    view: int
    """Current term, view or round."""
    leader: ReplicaIndex | None
    """Leader of the view, if the engine knows it."""
    position: int
    """Last position that the engine committed or that `CaughtUp` reported to it."""
    mode: str
    """Phase of the protocol in a word or two: "normal", "view change"."""
    waiting_for: str = ""
    """The event that must happen next, in words; empty if nothing is pending."""
    waiting_on: tuple[ReplicaIndex, ...] = ()
    """Members whose message is missing. Leave it empty for a stable checkpoint: the replica knows whose votes are
    missing."""
    has_voted: bool = True
    """Whether something may have been decided in this epoch with a vote of this member, including votes before a
    restart.

    A member may abandon an epoch without progress only if its engine returns False here."""


class ConsensusEngine(Protocol[Message_co]):
    """A state machine that puts batches into one order within one epoch.

    The replica calls the methods one at a time. It creates one engine for each epoch with `EngineSpec.build`, calls
    `start` once, and then `step` for each input.

    An engine must keep these promises, which `bftkit.testing.conformance` checks:

    - Deterministic: equal inputs give equal outputs, also for another hash seed. No clock, no randomness, no I/O.
    - Total: no message that passed `EngineSpec.check` makes `step` raise. Report a faulty member with `Reject`.
    - Ordered: committed positions have no gap.
    - Bounded: the state grows only with the window above the last stable checkpoint.
    - Quiet: with nothing to order, it sends nothing except heartbeats that the protocol needs.
    - Live: a timer runs whenever work is pending.

    An exception from any method is a defect of the engine. It stops the replica, because outputs may be lost.
    """

    def start(self, now: int) -> list[EngineOutput]:
        """Begin to take part in the epoch; return the first outputs, such as the election timer.

        The replica calls this once, before any `step`. After a restart it calls it on an engine that `EngineSpec.build`
        created from the persisted records. `now` is the replica's monotonic clock in milliseconds.
        """
        ...

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Process one input and return the outputs, which the replica performs in list order.

        The replica calls this for each received message, each timer that fired, and each event of its own. The order
        has meaning: a vote must come after the `Persist` that it depends on. Messages that the engine sends to itself
        come back as `Received`, so that its own votes take the same path as all others.
        """
        ...

    @property
    def view(self) -> int:
        """Return the current term, view or round, as in `status`.

        The replica reads it after most steps, so it must be cheap.
        """
        ...

    def status(self) -> EngineStatus:
        """Return the view, the leader, and what the engine waits for.

        The replica and its operators may ask between any two steps.
        """
        ...


class EngineContext(msgspec.Struct, frozen=True):
    """The configuration of one engine instance, fixed for its epoch."""

    own: ReplicaIndex
    """Index of this replica in `membership`."""
    membership: Membership
    options: Any
    """Instance of the spec's `options_type`."""
    limits: Limits
    leaders: LeaderSchedule = _BY_WEIGHT
    """The leader of each view. By default all members take turns, each as often as its weight says."""
    start: Checkpoint = EMPTY_CHECKPOINT
    """Last checkpoint of the previous epoch. The first position of this epoch is the next one."""
    domain: bytes = b""
    """First bytes of everything that is signed in this epoch, see `statement_bytes`."""

    @property
    def follows(self) -> bool:
        """Return whether another epoch came before, so that the members are already connected and have work to do."""
        return self.start.position > 0

    def __post_init__(self) -> None:
        # A default value of a Struct cannot depend on another field, and the Struct is frozen. So the schedule is
        # computed and set here.
        if self.leaders is _BY_WEIGHT:
            weights = [member.weight for member in self.membership.members]
            msgspec.structs.force_setattr(self, "leaders", schedule_of(weights))


# PBFT §4.4: a replica that has sent a VIEW-CHANGE accepts no more proposals of the view that it leaves. Jolteon Fig. 2:
# a replica that has sent a timeout votes in higher rounds only. A replica that broke this could help to decide two
# contents for one position.
class SigningRule(msgspec.Struct, frozen=True):
    """What a replica may still sign after a statement of one kind. Its signing guard enforces this for every engine."""

    guarded: bool = True
    """Refuse a statement of this kind if its view is below the replica's minimum view: it has abandoned that view."""
    raises_floor: int | None = None
    """Signing this kind in view v raises the minimum view to v + this number; None leaves the minimum as it is."""
    decides: bool = False
    """Whether `EngineStatus.has_voted` holds after each statement of this kind. A signer outside the node then refuses
    to sign that the epoch is empty."""


def widest_window(context: EngineContext) -> int:
    """Return the default window, in positions: the maximum, since replicas keep no checkpoint votes above it."""
    return MAX_WINDOW_CHECKPOINTS * context.limits.checkpoint_interval


def single_leader(options: Any) -> int:
    """Return 1: one view with a live leader is enough to decide."""
    return 1


def never_redundant(engine: Any, sender: ReplicaIndex, message: Any) -> bool:
    """Return False: the engine wants every message."""
    return False


def no_claims(sender: ReplicaIndex, message: Any) -> Iterable[MemberSignature]:
    """Return no signature: the engine signs nothing."""
    return ()


def single_shard(message: Any) -> bytes:
    """Return the same key for every message."""
    return b""


def empty_proof_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Accept only an empty proof: members that may only crash need no votes to accept each other's decisions."""
    return None if entry.proof == CommitProof() else "this engine's decisions have no proof"


def certificate_claims(entry: CommitEntry) -> Iterable[MemberSignature]:
    """Return the signatures in the proof of a decided position, one for each signer of its certificate."""
    certificate = entry.proof.certificate
    return () if certificate is None else certificate.claims()


class EngineSpec(msgspec.Struct, frozen=True):
    """Description of an engine, which the plugin hook `bftkit_engine()` returns.

    All functions must be pure. For each received message the node calls `check`, `is_redundant` and `claims`, in this
    order and before the engine sees it. Only messages that pass `check` and whose signatures are valid reach
    `ConsensusEngine.step`.

    The defaults suit a crash-tolerant engine that signs nothing. Raises ValueError if an engine that signs has no
    `claims`, or a Byzantine one has no `claims` or no `commit_problem`, or if a field of a message is not bounded.
    """

    name: str
    """Name of the engine in configurations, equal to the name of its entry point."""
    version: str
    """Version of the protocol. All members of an epoch must run the same one."""
    fault_model: FaultModel
    messages: Any
    """Union of the message types: tagged, frozen, array-like Structs. The node encodes and decodes them.

    Every field needs a bounded type: see `bftkit.core.bounds`."""
    records: Any
    """Union of the types of records in `Persist` outputs."""
    options_type: type[msgspec.Struct]
    """Struct with a default for each option. Its `__post_init__` may raise ValueError to reject values."""
    build: Callable[[EngineContext, Genesis, CheckpointCertificate, Sequence[Any]], "ConsensusEngine[Any]"]
    """Create an engine from the genesis of its epoch, the newest stable checkpoint, and the records persisted since
    then.

    The replica calls this at the start of each epoch, with no records, and after a restart. The engine must know again
    from the records every vote that it has cast."""
    check: Callable[[EngineContext, ReplicaIndex, Any], str | None]
    """Return why a message from this sender is malformed, or None. Signatures are verified separately."""
    references: Callable[[Any], Iterable[BatchRef]]
    """Return every batch that a message names."""
    claims: Callable[[ReplicaIndex, Any], Iterable[MemberSignature]] = no_claims
    """Return every signed statement in a message, including those in nested certificates. The node verifies them."""
    routing_key: Callable[[Any], bytes] = single_shard
    """Return up to 32 bytes that identify the proposal a message is about. Receivers decode and verify messages with
    equal keys in order, and others in parallel."""
    commit_problem: Callable[[EngineContext, CommitEntry], str | None] = empty_proof_problem
    """Return why an entry's proof does not show that its position is decided, or None. The caller verifies
    signatures."""
    signing: Mapping[str, SigningRule] = {}
    """The signing rule for each kind of statement that the engine signs."""
    # An engine may use certificates of another kind, for example with one signature for all signers. It verifies these
    # itself in `commit_problem`.
    proof_claims: Callable[[CommitEntry], Iterable[MemberSignature]] = certificate_claims
    """Return the signatures in an entry's proof that must be verified. `commit_problem` checks everything else."""
    proposals: frozenset[type] = frozenset()
    """Message types that may name new batches. The node sends such a message after the bodies of its batches, so that
    the receiver need not request them; all other messages go first."""
    is_redundant: Callable[[Any, ReplicaIndex, Any], bool] = never_redundant
    """Return whether the engine has no use for a message any more, such as a vote for a proposal that has its
    quorum.

    The arguments are the engine that `build` returned, the sender and the message. The node calls this after
    `check`, and drops a redundant message without the cost of verifying its signatures. It is called for each
    message, so it must be fast, and it must not change the engine.

    Return True only if `step` would return no outputs for this message, even with valid signatures, and would decide
    and persist the same ever after. Requests for help are never redundant, nor is a message that contradicts an
    earlier one of its sender. False is always safe."""
    window: Callable[[EngineContext], int] = widest_window
    """How many positions above the newest stable checkpoint the engine may vote for: at least one checkpoint interval.

    Replicas keep the bodies of decided batches for this many positions more, because a proposal that the engine voted
    for may name a decided batch again."""
    # A PBFT group stays in a view while its primary works. HotStuff uses a new round for each block.
    view_for_each_position: bool = False
    """Whether each position takes a view of its own: then views rise with the log, and not only when a leader fails."""
    # Jolteon Fig. 2 commits a block when two blocks of consecutive rounds are certified, HotStuff §5 when three are. A
    # silent leader between them prevents that.
    consecutive_leaders_needed: Callable[[Any], int] = single_leader
    """Return how many successive views with live leaders the engine needs to decide anything, given its options."""
    min_members: int = 1
    """Minimum number of members."""
    # Raft thesis §6.4. This needs replicas that trust each other.
    answers_reads: bool = False
    """Whether a crash-tolerant engine answers `ReadIndexRequest` with `ReadIndexReady`. If not, linearizable reads go
    through the log."""
    voted_position: Callable[[Any], int | None] | None = None
    """For a Byzantine engine, which is the argument: return the last position with batches that a vote of this member
    may have helped to decide, in any view and any run; None while it cannot know.

    Whenever a position with batches is decided anywhere, so many members must return it or a later one that every
    quorum has a correct one of them. Reads rely on that (decision 0017), and wait until the position is executed.
    Without this function, linearizable reads go through the log."""
    transfers_lead: bool = False
    """Whether `TransferLeadership` lets another member lead. A leading node then transfers the lead before it stops."""
    replaces_leader: bool = True
    """Whether the other members go on when the leader fails. If not, the conformance kit lists `without-leader` as not
    applicable. `min_faults` and `cluster status` still count only the members."""
    suspects_leaders: bool = False
    """Whether the engine gets `SuspectLeader`. If not, only its timeouts replace a leader that is slow."""
    skips_away_members: bool = False
    """Whether the engine gets `MembersAway`. A node then stops only once the other members know of it."""

    def __post_init__(self) -> None:
        if unbounded := unbounded_fields(self.messages):
            raise ValueError(f"the messages of {self.name} are not bounded: {'; '.join(unbounded)}")
        # With these defaults, a replica would accept forged votes and decisions.
        is_byzantine = self.fault_model is FaultModel.BYZANTINE
        if (is_byzantine or self.signing) and self.claims is no_claims:
            raise ValueError(f"{self.name} needs `claims`, or no signature of its messages is verified")
        if is_byzantine and self.commit_problem is empty_proof_problem:
            raise ValueError(f"{self.name} needs `commit_problem`: a Byzantine member may invent decisions")
        if is_byzantine and self.answers_reads:
            raise ValueError(f"{self.name} cannot have `answers_reads`: a Byzantine engine has `voted_position`")

    def window_problem(self, context: EngineContext) -> str | None:
        """Return why a group with this configuration would stop before its first checkpoint, or None."""
        # The window moves only when a checkpoint becomes stable, and replicas vote on a checkpoint only once per
        # interval. A shorter window would be full before the first vote, and stay full.
        window, interval = self.window(context), context.limits.checkpoint_interval
        if window >= interval:
            return None
        return (
            f"{self.name} with {len(context.membership)} members and these options orders {window} positions at most "
            f"between two checkpoints, and checkpoint_interval is {interval}"
        )

    def leaders_problem(self, membership: Membership, options: Any) -> str | None:
        """Return why the weights of the members could leave the group without a decision for good, or None."""
        weights = [member.weight for member in membership.members]
        return weights_problem(weights, membership.quorum.faults, self.consecutive_leaders_needed(options))
