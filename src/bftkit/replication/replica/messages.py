"""Engine-independent messages between replicas, for batch bodies, checkpoints, catch-up and epochs."""

from collections.abc import Iterator, Sequence
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.app.execution.blocks import BlockSummary
from bftkit.core.batch import BatchBody, BatchRef, ReadingMs, SignedReading, reading_statement, ref_problem
from bftkit.core.bounds import Digest, Integer, Number, OptionalDigest, Payload, Positive, RunSignature, Signature
from bftkit.core.certificate import certificate_problem
from bftkit.core.checkpoint import ROOT_KIND, Checkpoint, CheckpointCertificate
from bftkit.core.engine import EngineContext, EngineSpec
from bftkit.core.ids import MAX_MEMBERS, ZERO_DIGEST, ReplicaIndex, canonical, digest_of
from bftkit.core.log import CommitEntry
from bftkit.core.membership import Membership
from bftkit.core.merkle import MerkleRoot
from bftkit.core.statement import MemberSignature, SignedMessage, Statement, VerifySignature
from bftkit.protocol.reconfig.change import request_statement
from bftkit.protocol.reconfig.commands import ready_statement
from bftkit.protocol.reconfig.epoch_chain import MAX_LINKS, EpochTransition, Links, transition_statement
from bftkit.protocol.state.subtrees import MAX_CHUNK_NODES
from bftkit.replication.replica.rollback.incarnation import ProgressMark, mark_problem

MAX_LISTED = 512
"""Maximum number of digests, references or entries in one message."""


LINKS_BYTES = 56 * 1024
"""Maximum size of the epoch transitions in one message.

This leaves room for a certificate in the 64 KiB frame.
"""


MAX_RECENT_SNAPSHOTS = 8

RecentSnapshots = Annotated[tuple[Digest, ...], Meta(max_length=MAX_RECENT_SNAPSHOTS)]
"""The digests of a member's recent snapshots, including deleted snapshots (see `snapshot_digest`)."""


def snapshot_digest(certificate: CheckpointCertificate, head: MerkleRoot) -> bytes:
    """Return the digest that identifies a snapshot's checkpoint, length and bytes."""
    return digest_of("snapshot", (certificate.checkpoint, head))


class ReplicaMessage(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of unsigned messages."""


class FetchBodies(ReplicaMessage, frozen=True, tag="fetch-bodies"):
    """Request batch bodies by digest."""

    digests: Annotated[tuple[Digest, ...], Meta(min_length=1, max_length=MAX_LISTED)]


class OfferBodies(ReplicaMessage, frozen=True, tag="offer-bodies"):
    """Offer the bodies of undecided batches, which the receiver may then fetch."""

    refs: Annotated[tuple[BatchRef, ...], Meta(min_length=1, max_length=MAX_LISTED)]


class Probe(ReplicaMessage, frozen=True, tag="probe"):
    """A message that a member echoes, so that the sender can measure the round-trip time.

    Like a proposal, a probe queues behind batch bodies.
    """

    sent_ms: Number
    """Send time on the probing member's monotonic clock, in milliseconds."""
    is_echo: bool = False


class FetchVotedPosition(ReplicaMessage, frozen=True, tag="fetch-voted"):
    """Request a `VotedPosition`, which the sender needs to serve local reads."""

    token: Number


class VotedPosition(ReplicaMessage, frozen=True, tag="voted"):
    """The sender's `EngineSpec.voted_position` when the request with this token arrived."""

    token: Number
    position: Number


class Ping(ReplicaMessage, frozen=True, tag="ping"):
    """A heartbeat that also names the leader that the sender supports (see `member.leadership`)."""

    is_fit: bool = False
    """Whether the sender votes in this message's epoch and can reach a quorum."""
    backs: ReplicaIndex | None = None
    leads: bool = False
    """Whether a quorum supports the sender as leader."""
    asks: bool = False
    """Whether the sender requests a reply to this ping."""
    answers: bool = False
    time_ms: Integer = 0
    """In a reply, the sender's wall clock in Unix milliseconds.

    The value is unsigned and used only for metrics.
    """


class CheckpointVote(
    SignedMessage, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="checkpoint"
):
    """A vote for the sender's state roots at a checkpoint position (CHECKPOINT in PBFT §4.3)."""

    checkpoint: Checkpoint
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the checkpoint's statement."""
        return self.checkpoint.statement()


class RootVote(SignedMessage, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="root"):
    """A vote for the sender's roots at the position of a root request."""

    origin: ReplicaIndex
    """The member that ordered the request."""
    position: Number
    content: Digest
    """The `Checkpoint.content` of the roots."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the `root_statement` of the roots."""
        return Statement(ROOT_KIND, 0, self.position, self.content)


class StableCheckpoint(ReplicaMessage, frozen=True, tag="stable"):
    """A checkpoint certificate, for a replica that may have missed the votes."""

    certificate: CheckpointCertificate


class PeerStatus(ReplicaMessage, frozen=True, tag="progress"):
    """The sender's replication progress.

    Replicas send their status when they connect, and repeat it after the last commit until all have converged.
    """

    position: Number
    height: Number
    stable: Number
    wants_reply: bool = False
    """Whether the receiver should reply with its status, because that status is unknown or has not converged."""
    mark: ProgressMark | None = None
    """The sender's progress mark as of its last signature, or None if it has signed nothing since it started."""
    receiver_mark: ProgressMark | None = None
    """The receiver's newest progress mark, as stored by the sender.

    The value is `NO_MARK` if the sender has stored no mark, and None in a broadcast.
    """
    is_away: bool = False
    """Whether the sender is stopping or temporarily unable to lead, so that members should not wait for it."""
    receiver_is_away: bool = False
    """Whether the sender considers the receiver unavailable as a leader (always False in a broadcast)."""
    backlog: Number = 0
    """The number of decided positions that the sender has yet to execute. A learner need not be faster than that."""


class FetchCommits(ReplicaMessage, frozen=True, tag="fetch-commits"):
    """Request the commits that follow position `after`."""

    after: Number
    through: Number = 0
    """The log position at which the response must end, or 0 for no constraint.

    The sender sets this field when it is verifying commits backwards from a certified hash.
    """


class FetchState(ReplicaMessage, frozen=True, tag="fetch-state"):
    """Request a snapshot offer for `position` or later, because the sender has no state or no proven offer."""

    position: Number


class Commits(ReplicaMessage, frozen=True, tag="commits"):
    """The response to `FetchCommits`, which contains consecutive commits with their proofs."""

    entries: Annotated[tuple[CommitEntry, ...], Meta(max_length=MAX_LISTED)]
    position: Number
    """The sender's last decided position."""
    epoch: Number = 0
    """The epoch whose members signed the proofs, which must be the receiver's current epoch."""
    parent: Digest = ZERO_DIGEST
    """The commit hash before the first entry."""


class SnapshotAvailable(ReplicaMessage, frozen=True, tag="snapshot"):
    """An offer of a certified snapshot, sent when the requested commits are no longer in the sender's log."""

    certificate: CheckpointCertificate
    head: MerkleRoot
    """Size and Merkle root of the encoded state."""
    epoch: Number = 0
    """Epoch whose members signed the certificate."""
    links: Links = ()
    """The transitions that lead from the receiver's epoch to `epoch`."""
    gone: MerkleRoot | None = None
    """The snapshot that the receiver requested, if the sender no longer has it."""


class ConfirmEpoch(ReplicaMessage, frozen=True, tag="confirm-epoch"):
    """Request an `EpochConfirmation`.

    A member of a later epoch answers with the transitions instead.
    """

    nonce: Digest
    wants_relay: bool = False
    """Whether the receiver should also collect the confirmations of the other members."""


class EpochConfirmation(ReplicaMessage, frozen=True, tag="confirmation"):
    """A member's signed statement that it was still in `epoch` when it received `nonce`.

    Any party may relay it.
    """

    epoch: Number
    nonce: Digest
    signer: ReplicaIndex
    snapshots: RecentSnapshots = ()
    """The member's recent snapshots, which an observer counts as snapshot offers."""
    signature: RunSignature = b""
    first_schema: OptionalDigest = b""
    """Digest of the initial schema.

    An observer with a different schema must not replay the log from the start.
    """

    def covered(self, domain: bytes) -> bytes:
        """Return the bytes that the signature covers, given the epoch's signature domain."""
        return b"bftkit/epoch\x00" + domain + canonical((self.epoch, self.nonce, self.snapshots, self.first_schema))

    def is_signed(self, members: Membership, domain: bytes, verify: VerifySignature) -> bool:
        """Return whether this confirmation has a valid signature from one of `members` in `domain`."""
        return self.signer < len(members) and verify(
            members.public_key(self.signer), self.covered(domain), self.signature
        )


class EpochTransitions(ReplicaMessage, frozen=True, tag="handoffs"):
    """The certified transitions that lead from the receiver's epoch to later epochs."""

    links: Links
    state_is_behind: bool = False
    """Whether the sender has trimmed the earlier epochs' log and only has snapshots from beyond `links`."""


class FetchSnapshot(ReplicaMessage, frozen=True, tag="fetch-snapshot"):
    """Request a chunk of the snapshot at a position."""

    position: Positive
    head: MerkleRoot
    number: Number
    """A number that the answer repeats."""
    offsets: Annotated[tuple[Number, ...], Meta(max_length=MAX_CHUNK_NODES)] = ()
    """The stream offsets of the wanted tree nodes. An empty tuple requests the roots."""


class SnapshotChunk(ReplicaMessage, frozen=True, tag="chunk"):
    """The tree nodes that a `FetchSnapshot` has requested, whose digests the receiver knows."""

    position: Number
    head: MerkleRoot
    number: Number
    data: Payload


HISTORY_PAGE_BYTES = 256 * 1024
"""Maximum size of the block bodies in one `HistoryPage`."""


class FetchHistory(ReplicaMessage, frozen=True, tag="fetch-history"):
    """Request executed blocks, from height `last` down to height `first`."""

    first: Number
    last: Number
    offset: Number
    """The number of bytes of the body at `last` that the sender already has."""


class HistoryPage(ReplicaMessage, frozen=True, tag="history"):
    """The newest blocks that a `FetchHistory` asks for, or no blocks if the sender lacks the block at `last`."""

    request: FetchHistory
    summaries: Annotated[tuple[BlockSummary, ...], Meta(max_length=MAX_LISTED)]
    """Consecutive blocks, newest first."""
    data: Annotated[bytes, Meta(max_length=HISTORY_PAGE_BYTES)]
    """The concatenated bodies, or one piece of a body that is larger than a page."""


class ReadyVote(SignedMessage, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="ready"):
    """A vote attesting that the sender has the engine and configuration needed to start the next epoch."""

    prepared_at: Number
    """Height of the batch with the PREPARE command."""
    change: Digest
    """Digest of the requested configuration."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that all ready members sign."""
        return ready_statement(self.prepared_at, self.change)


class ChangeVote(SignedMessage, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="requested"):
    """A vote attesting that the sender's application has requested a reconfiguration."""

    change: Digest
    """Digest of the requested reconfiguration."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that members sign to authorize the reconfiguration instead of the operators."""
        return request_statement(self.change)


class ClockReading(ReplicaMessage, frozen=True, tag="clock"):
    """A signed reading of the sender's wall clock, which the receiver may include in a batch header."""

    time_ms: ReadingMs
    """The wall-clock time, in Unix milliseconds."""
    asks: bool
    """Whether the receiver should answer with its own reading."""
    signature: RunSignature
    """The sender's signature of `reading_statement`."""
    lacks_quorum: bool = False
    """Whether fewer than a quorum of members answered the sender's last request for clock readings."""
    others: Annotated[tuple[SignedReading, ...], Meta(max_length=MAX_MEMBERS)] = ()
    """Recent readings from other members, relayed in reply to `lacks_quorum` if the members trust each other."""
    is_periodic: bool = False
    """Whether the request only keeps readings fresh, so that the receiver's own periodic requests can answer it."""


class TransitionVote(SignedMessage, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False, tag="handoff"):
    """A vote for the next epoch's genesis, which the sender computed after executing the current epoch's last batch."""

    genesis: Digest
    """Digest of the genesis of the next epoch."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that ends an epoch."""
        return transition_statement(self.genesis)


def first_links(links: Sequence[EpochTransition]) -> tuple[EpochTransition, ...]:
    """Return the longest prefix of `links` that fits in one message, but at least one transition."""
    size = 0
    for count, link in enumerate(links[:MAX_LINKS]):
        size += len(canonical(link))
        # The first transition is always sent, however large, or the receiver would never get past it.
        if count and size > LINKS_BYTES:
            return tuple(links[:count])
    return tuple(links[:MAX_LINKS])


AnyReplicaMessage = (
    FetchBodies
    | OfferBodies
    | Probe
    | FetchVotedPosition
    | VotedPosition
    | Ping
    | CheckpointVote
    | RootVote
    | StableCheckpoint
    | PeerStatus
    | FetchCommits
    | FetchState
    | Commits
    | SnapshotAvailable
    | FetchSnapshot
    | SnapshotChunk
    | FetchHistory
    | HistoryPage
    | EpochTransitions
    | ConfirmEpoch
    | EpochConfirmation
    | ReadyVote
    | ChangeVote
    | ClockReading
    | TransitionVote
)
"""The union of all engine-independent message types, from which the codec is built."""

CROSS_EPOCH_MESSAGES = (
    FetchBodies,
    Ping,
    PeerStatus,
    FetchCommits,
    FetchState,
    Commits,
    SnapshotAvailable,
    FetchSnapshot,
    SnapshotChunk,
    FetchHistory,
    HistoryPage,
    EpochTransitions,
)
"""Messages that are valid between replicas in different epochs.

Positions continue across epochs, and each proof inside names its epoch.
"""

LEARNER_MESSAGES = (BatchBody, CheckpointVote, TransitionVote, EpochTransitions, PeerStatus)
"""Message types that are broadcast to learners as well as to voting members."""


BULK_MESSAGES = (Commits, SnapshotChunk, HistoryPage, Probe)
"""Messages that are sent with the lowest priority."""


def message_claims(spec: EngineSpec, sender: ReplicaIndex, message: Any) -> Iterator[MemberSignature]:
    """Return the signed statements in a message, for verification."""
    match message:
        case CheckpointVote() | RootVote() | ReadyVote() | ChangeVote() | TransitionVote():
            yield MemberSignature(sender, message.statement(), message.signature)
        case ClockReading():
            yield MemberSignature(sender, reading_statement(message.time_ms), message.signature)
            for other in message.others:
                yield MemberSignature(other.signer, reading_statement(other.time_ms), other.signature)
        case StableCheckpoint() | SnapshotAvailable():
            if message.certificate.certificate is not None:
                yield from message.certificate.certificate.claims()
        case Commits():
            for entry in message.entries:
                yield from spec.proof_claims(entry)
        case _:
            return


def checkpoint_problem(membership: Membership, proof: CheckpointCertificate) -> str | None:
    """Return why a checkpoint is not certified by a quorum of these members, or None.

    The caller verifies signatures.
    """
    if proof.certificate is None or not proof.matches_checkpoint():
        return "checkpoint lacks a matching certificate"
    return certificate_problem(proof.certificate, membership.quorum)


def _commits_problem(context: EngineContext, spec: EngineSpec, message: Commits) -> str | None:
    # The receiver appends entries in order and would ignore every entry after a gap.
    for earlier, later in zip(message.entries, message.entries[1:], strict=False):
        if later.position != earlier.position + 1:
            return "commit positions have a gap"
    for entry in message.entries:
        for ref in entry.refs:
            problem = ref_problem(ref, len(context.membership), context.limits.max_batch_bytes)
            if problem is not None:
                return problem
        problem = spec.commit_problem(context, entry)
        if problem is not None:
            return problem
    return None


def message_problem(context: EngineContext, spec: EngineSpec, message: Any) -> str | None:
    """Return why a message is malformed, or None.

    The caller verifies signatures.
    """
    match message:
        case OfferBodies():
            for ref in message.refs:
                problem = ref_problem(ref, len(context.membership), context.limits.max_batch_bytes)
                if problem is not None:
                    return problem
        case ClockReading() if len(message.others) >= len(context.membership):
            return "too many clock readings"
        case RootVote() if message.origin >= len(context.membership):
            return f"root request origin {message.origin} is not a member"
        case CheckpointVote():
            interval = context.limits.checkpoint_interval
            # `Checkpoints` opens a tally for each position that is voted for. Votes between two checkpoints would
            # multiply them.
            if message.checkpoint.position < 1 or message.checkpoint.position % interval:
                return f"checkpoint position {message.checkpoint.position} is not a positive multiple of {interval}"
        case StableCheckpoint() | SnapshotAvailable():
            return checkpoint_problem(context.membership, message.certificate)
        case Commits():
            return _commits_problem(context, spec, message)
        case PeerStatus():
            return next(
                filter(None, (mark_problem(mark) for mark in (message.mark, message.receiver_mark) if mark)), None
            )
    return None
