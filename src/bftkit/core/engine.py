"""The contract between a consensus engine and its host.

The *host* runs the engine: it signs, sends, stores and keeps time. That is `Validator`, or `EngineGroup` in tests.

An engine author implements `ConsensusEngine` and describes it by an `EngineSpec`, which the plugin's hook
`bftkit_engine()` returns. `bftkit.core.inputs` and `bftkit.core.outputs` list what goes into `step` and comes out of
it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeVar

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.bounds import find_instances, unbounded_fields
from bftkit.core.checkpoint import CHECKPOINT_KIND, EMPTY_CHECKPOINT, Checkpoint, CheckpointCertificate
from bftkit.core.epoch import EngineLimits, EpochStart
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import EngineInput
from bftkit.core.leader_schedule import LeaderSchedule, RoundRobin
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.core.membership import Membership
from bftkit.core.outputs import EngineOutput
from bftkit.core.quorum import FaultModel, members_needed
from bftkit.core.statement import MemberSignature

# The ends of the window are the low and the high water mark of PBFT §4.2. Without an upper limit, a faulty primary
# could use up all positions by choosing a very large one.
MAX_WINDOW_CHECKPOINTS = 8
"""Maximum length of an engine's window, in checkpoint intervals."""

MESSAGE_BYTES = 1_048_576 - 4_096
"""Maximum size of an encoded engine message.

The message and its envelope must fit in a 1 MiB frame.
"""

# Sentinel default of `EngineContext.leaders`; `__post_init__` replaces it with the membership's schedule.
_BY_MEMBERSHIP = RoundRobin(0)

Message_co = TypeVar("Message_co", covariant=True)


class EngineStatus(msgspec.Struct, frozen=True):
    """An engine's current state and what it is waiting for, as reported to its host and to operators."""

    view: int
    """Current term, view or round. It never decreases within a position, but may return to 0 at the next one."""
    leader: ReplicaIndex | None
    """The leader of the current view, or None until a quorum has reached the view or has voted to leave the last one.

    The host offers batches only to the leader, and its watchdog runs only while there is a leader. A member that
    reported the leader of a view that it has entered alone would time out alone, and could stay ahead permanently.
    """
    position: int
    """The last log position that the engine committed or learnt through `CaughtUp`."""
    mode: str
    """A short name for the protocol phase, such as "normal" or "view change"."""
    waiting_for: str = ""
    """A description of the event that the engine is waiting for, or empty if nothing is pending."""
    waiting_on: tuple[ReplicaIndex, ...] = ()
    """The members whose messages the engine is waiting for.

    Omit missing checkpoint votes, because the host tracks those itself.
    """
    has_voted: bool = True
    """Whether a vote of this member may have contributed to a decision in this epoch, even before a restart.

    The conformance tests use the value to check that each decision has a quorum.
    """


class ConsensusEngine(Protocol[Message_co]):
    """A state machine that orders batches within one epoch.

    The host calls the methods one at a time. It creates one engine for each epoch with `EngineSpec.build`, calls
    `start` once, and then `step` for each input.

    An engine must keep these promises, which `bftkit.testing.conformance` checks:

    - Deterministic: equal inputs give equal outputs, regardless of the hash seed. No clock, no randomness, no I/O.
    - Total: no message that passed `EngineSpec.check` makes `step` raise. Report a faulty member with `Reject`.
    - Ordered: committed positions have no gap.
    - Bounded: the state grows only with the window above the last stable checkpoint.
    - Quiet: with nothing to order, it sends nothing except heartbeats that the protocol needs.
    - Live: a leader orders the batches that it is offered, and `SuspectLeader` replaces a leader that does not.

    An exception from any method is a bug in the engine. It stops the host, because outputs may be lost.
    """

    def start(self, now: int) -> list[EngineOutput]:
        """Start participating in the epoch.

        The host calls this once, before any `step`. After a restart, `EngineSpec.build` has already restored the
        engine from its persisted records.

        An epoch lasts for one leader's term, which may be a single block, so starting must be cheap. In a new epoch,
        member `context.leaders.leader(0)` must lead at once, without an exchange of messages.

        Args:
            now: The host's monotonic clock in milliseconds.

        Returns:
            The initial outputs, such as setting the election timer.
        """
        ...

    def step(self, event: EngineInput) -> list[EngineOutput]:
        """Process one input.

        Messages that the engine sends to itself come back as `Received`, so its own votes take the same path as all
        others.

        Args:
            event: A received message, an expired timer, or a notification from the host.

        Returns:
            The outputs, which the host performs in order. A vote must come after the `Persist` that it depends on.
        """
        ...

    @property
    def view(self) -> int:
        """Return the current term, view or round, as in `status`.

        The host reads it after most steps, so it must be cheap.
        """
        ...

    def status(self) -> EngineStatus:
        """Report the engine's state.

        The host calls this after each burst of steps to learn the leader, so it must be cheap.

        Returns:
            The view, the leader, and what the engine is waiting for.
        """
        ...


class EngineContext(msgspec.Struct, frozen=True):
    """The configuration of one engine instance, fixed for its epoch."""

    own: ReplicaIndex
    """Index of this member in `membership`."""
    membership: Membership
    options: Any
    """Instance of the spec's `options_type`."""
    limits: EngineLimits
    leaders: LeaderSchedule = _BY_MEMBERSHIP
    """The leader of each view. The schedule counts views from 0, even if the protocol counts them from 1.

    By default, leadership rotates in proportion to the members' voting powers.
    """
    start: Checkpoint = EMPTY_CHECKPOINT
    """The checkpoint after which this epoch's log starts."""
    domain: bytes = b""
    """Domain separator for all signatures in this epoch (see `statement_bytes`)."""

    @property
    def others(self) -> tuple[ReplicaIndex, ...]:
        """The other members in circular order, starting after this member."""
        members = len(self.membership)
        return tuple((self.own + step) % members for step in range(1, members))

    def __post_init__(self) -> None:
        # A default value of a Struct cannot depend on another field, and the Struct is frozen. So the schedule is
        # computed and set here.
        if self.leaders is _BY_MEMBERSHIP:
            msgspec.structs.force_setattr(self, "leaders", self.membership.leaders())


# PBFT §4.4: a member that has sent a VIEW-CHANGE accepts no more proposals of the view that it leaves. Jolteon Fig. 2:
# a member that has sent a timeout votes in higher rounds only. A member that broke this could help to decide two
# contents for one position.
class SigningRule(msgspec.Struct, frozen=True):
    """A rule for how signing one kind of statement restricts later signatures.

    The host's double-signing guard enforces the rule.
    """

    guarded: bool = True
    """Whether to refuse statements of this kind below the member's minimum view, that is, in an abandoned view."""
    raises_floor: int | None = None
    """Offset from a signed statement's view to the member's new minimum view.

    If None, signing this kind of statement leaves the minimum view unchanged.
    """
    per_position: bool = False
    """Whether each log position has its own minimum view, as in Tendermint, whose rounds restart at each height.

    With `raises_floor=0`, the rule means "no earlier round at this position". A position's minimum view also binds the
    guarded kinds without this flag. A statement without a position is subject to the member's minimum view.
    """


def widest_window(context: EngineContext) -> int:
    """Return the largest window for which members keep checkpoint votes.

    This function is the default for `EngineSpec.window`.

    Args:
        context: The engine's configuration.

    Returns:
        The window size in positions.
    """
    return MAX_WINDOW_CHECKPOINTS * context.limits.checkpoint_interval


def unnamed_protocol(options: Any) -> str:
    """Return an empty name, so that reports use the engine's.

    Args:
        options: The engine's options.

    Returns:
        An empty string.
    """
    return ""


def never_redundant(engine: Any, sender: ReplicaIndex, message: Any) -> bool:
    """Declare that the engine needs every message.

    This function is the default for `EngineSpec.is_redundant`.

    Args:
        engine: Ignored.
        sender: Ignored.
        message: Ignored.

    Returns:
        Always False.
    """
    return False


def contained_batches(message: Any) -> Iterable[BatchRef]:
    """Find the batch references in a message, however deeply they are nested.

    This function is the default for `EngineSpec.references`.

    Args:
        message: One of the engine's messages.

    Returns:
        The references, in the order of the fields.
    """
    return find_instances(message, BatchRef)


def no_claims(sender: ReplicaIndex, message: Any) -> Iterable[MemberSignature]:
    """Declare that the engine's messages are unsigned.

    This function is the default for `EngineSpec.claims`.

    Args:
        sender: Ignored.
        message: Ignored.

    Returns:
        An empty tuple.
    """
    return ()


def single_shard(message: Any) -> bytes:
    """Route all messages to the same shard.

    This function is the default for `EngineSpec.routing_key`.

    Args:
        message: Ignored.

    Returns:
        An empty key.
    """
    return b""


def empty_proof_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Accept only empty commit proofs.

    This function is the default for `EngineSpec.commit_problem`.

    Members of a crash-tolerant group trust each other's decisions without seeing the votes.

    Args:
        context: Ignored.
        entry: A decided position received from a peer.

    Returns:
        An error message, or None if the proof is empty.
    """
    return None if entry.proof == CommitProof() else "unexpected commit proof: this engine does not use proofs"


def certificate_claims(entry: CommitEntry) -> Iterable[MemberSignature]:
    """List the signatures in a commit certificate.

    This function is the default for `EngineSpec.proof_claims`.

    Args:
        entry: A decided position.

    Returns:
        One signature per signer, or nothing if the proof has no certificate.
    """
    certificate = entry.proof.certificate
    return () if certificate is None else certificate.claims()


class EngineSpec(msgspec.Struct, frozen=True):
    """The description of an engine, returned by the plugin hook `bftkit_engine()`.

    All functions must be pure. For each received message, the host calls `check`, `is_redundant` and `claims`, in that
    order. Only messages that pass `check` and have valid signatures reach `ConsensusEngine.step`. The defaults suit a
    crash-tolerant engine that signs nothing.

    Raises:
        ValueError: A message field is unbounded, an engine that signs lacks `claims`, or a Byzantine fault-tolerant
            engine lacks `claims` or `commit_problem`.
    """

    name: str
    """Name of the engine in configurations, equal to the name of its entry point."""
    version: str
    """The engine's protocol version, which must be the same on all members of an epoch."""
    fault_model: FaultModel
    messages: Any
    """Union of the engine's message types, which must be tagged, frozen, array-like Structs.

    Every field needs a bounded type: see `bftkit.core.bounds`.
    """
    records: Any
    """Union of the types of records in `Persist` outputs."""
    options_type: type[msgspec.Struct]
    """Struct with a default for each option.

    Its `__post_init__` may raise ValueError to reject values.
    """
    build: Callable[[EngineContext, EpochStart, CheckpointCertificate, Sequence[Any]], "ConsensusEngine[Any]"]
    """Create an engine from the start of the epoch, the latest stable checkpoint, and the records persisted since.

    The host calls this at the start of each epoch, with no records, and after a restart. The engine must recover
    every vote that it has cast from the records.
    """
    check: Callable[[EngineContext, ReplicaIndex, Any], str | None]
    """Return why a message from this sender is malformed, or None.

    Signatures are verified separately.
    """
    references: Callable[[Any], Iterable[BatchRef]] = contained_batches
    """Return every batch that a message refers to."""
    claims: Callable[[ReplicaIndex, Any], Iterable[MemberSignature]] = no_claims
    """Return every signed statement that the host must verify in a message, including nested certificates."""
    routing_key: Callable[[Any], bytes] = single_shard
    """Return up to 32 bytes that identify the proposal that a message is about.

    The sharded message router sends messages with equal keys to the same worker for signature verification.
    """
    commit_problem: Callable[[EngineContext, CommitEntry], str | None] = empty_proof_problem
    """Return why an entry's commit proof is invalid, or None if the proof is well-formed.

    The caller verifies the signatures.
    """
    signing: Mapping[str, SigningRule] = {}
    """The signing rule for each kind of statement that the engine signs."""
    # An engine may use certificates of another kind, for example with one signature for all signers. It verifies these
    # itself in `commit_problem`.
    proof_claims: Callable[[CommitEntry], Iterable[MemberSignature]] = certificate_claims
    """Return the signatures in an entry's proof that must be verified.

    `commit_problem` checks everything else.
    """
    proposals: frozenset[type] = frozenset()
    """Message types that may refer to new batches.

    The conformance kit uses them to tell proposals from votes.
    """
    is_redundant: Callable[[Any, ReplicaIndex, Any], bool] = never_redundant
    """Return whether the engine no longer needs a message, such as a vote for a proposal that has a quorum.

    The arguments are the engine that `build` returned, the sender and the message. The host calls this after
    `check`, and drops a redundant message without the cost of verifying its signatures. It is called for each
    message, so it must be fast, and it must not change the engine.

    Return True only if `step` would return no outputs for this message, even with valid signatures, and would decide
    and persist exactly the same afterwards. Requests for help are never redundant, nor is a message that contradicts an
    earlier message from its sender. False is always safe."""
    window: Callable[[EngineContext], int] = widest_window
    """Return how many positions past the latest stable checkpoint the engine may vote on.

    The window must cover at least one checkpoint interval.
    """
    min_members: int = 1
    """Minimum number of members with which the engine runs."""
    replaces_leader: bool = True
    """Whether the group keeps making progress after its leader fails.

    If False, the conformance kit skips the properties that need a new leader.
    """
    protocol: Callable[[Any], str] = unnamed_protocol
    """Return the published name of the protocol that the engine runs with these options, for benchmark reports."""

    def __post_init__(self) -> None:
        if unbounded := unbounded_fields(self.messages):
            raise ValueError(f"unbounded message fields in engine {self.name}: {'; '.join(unbounded)}")
        # The host signs checkpoint votes in the engine's domain, so an engine's vote could pass for one.
        if CHECKPOINT_KIND in self.signing:
            raise ValueError(f"reserved statement kind in engine {self.name}: {CHECKPOINT_KIND!r}; choose another name")
        # With these defaults, the host would accept forged votes and decisions.
        is_byzantine = self.fault_model is FaultModel.BYZANTINE
        if (is_byzantine or self.signing) and self.claims is no_claims:
            raise ValueError(
                f"engine {self.name} must define `claims`; otherwise its message signatures are never verified"
            )
        if is_byzantine and self.commit_problem is empty_proof_problem:
            raise ValueError(
                f"engine {self.name} must define `commit_problem`; otherwise a member could forge decisions"
            )

    @property
    def smallest_cluster(self) -> int:
        """Minimum number of members with which the engine is worth running, for tests and benchmarks.

        A Byzantine fault-tolerant engine needs four, because a smaller group would tolerate no Byzantine member.
        """
        is_byzantine = self.fault_model is FaultModel.BYZANTINE
        return max(self.min_members, members_needed(self.fault_model, 1) if is_byzantine else 1)

    def window_problem(self, context: EngineContext) -> str | None:
        """Check that the engine's window is large enough to reach the first checkpoint.

        Args:
            context: The configuration to check.

        Returns:
            An error message, or None if the window covers a checkpoint interval.
        """
        # The window moves only when a checkpoint becomes stable, and members vote on a checkpoint only once per
        # interval. A shorter window would be full before the first vote, and stay full.
        window, interval = self.window(context), context.limits.checkpoint_interval
        if window >= interval:
            return None
        return (
            f"{self.name} with {len(context.membership)} members and these options orders at most {window} positions "
            f"between checkpoints, but checkpoint_interval is {interval}; lower it or change the options"
        )
