"""Validate the structure and signatures of a decoded message before the replica receives it.

The runtime and the simulator both call this code, so they accept the same messages.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec

from bftkit.core.batch import (
    BatchBody,
    batch_statement,
    cost_us,
    decode_header,
    full_us,
    reading_statement,
    ref_problem,
    request_count,
)
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.epoch import Genesis
from bftkit.core.ids import ReplicaIndex
from bftkit.core.membership import Membership
from bftkit.core.statement import MemberSignature, VerifySignature, statement_bytes
from bftkit.errors import MalformedMessage
from bftkit.protocol.reconfig.commands import (
    CommitChange,
    ReportEvidence,
    control_claims,
    control_problem,
    decode_control,
    evidence_problem,
)
from bftkit.protocol.reconfig.epoch_chain import BrokenChain, EpochTransition, verify_epoch_chain
from bftkit.protocol.wire.permissions import ALLOWED, ENGINE_MESSAGES, SenderRole, denial
from bftkit.replication.replica.messages import (
    AnyReplicaMessage,
    Commits,
    EpochConfirmation,
    EpochTransitions,
    PeerStatus,
    SnapshotAvailable,
    checkpoint_problem,
    message_claims,
    message_problem,
)
from bftkit.replication.replica.rollback.incarnation import NO_MARK, ProgressMark
from bftkit.replication.replica.settings import ReplicaSettings

IsRedundant = Callable[[ReplicaSettings, ReplicaIndex, Any], bool]
"""Predicate for messages that can no longer have any effect (see `EngineSpec.is_redundant`).

Its arguments are the epoch's settings, the sender and the message.
"""


class Redundant(msgspec.Struct, frozen=True):
    """Placeholder for a redundant message, whose signatures were not verified."""


REDUNDANT = Redundant()

_REPLICA_TYPES = frozenset(AnyReplicaMessage.__args__)
_WITH_LINKS = frozenset((EpochTransitions, SnapshotAvailable))


def nothing_is_redundant(settings: ReplicaSettings, sender: ReplicaIndex, message: Any) -> bool:
    """Return False, so that every message is verified."""
    return False


def validate_message(
    settings: ReplicaSettings,
    verify: VerifySignature,
    sender: ReplicaIndex,
    message: Any,
    is_redundant: IsRedundant = nothing_is_redundant,
) -> Any:
    """Validate a message from another replica.

    Return the message, stripped of parts that are neither needed nor verifiable. Return None if verification requires
    an epoch that this replica does not know. Return `REDUNDANT`, without verifying signatures, if the engine has no use
    for the message according to `is_redundant`.

    Raises:
        MalformedMessage: No correct replica would have sent the message.
    """
    kind = type(message)
    _authorize(settings, sender, kind.__name__ if kind in _REPLICA_TYPES else ENGINE_MESSAGES)
    if kind in _WITH_LINKS:
        if message.links and message.links[0].config.epoch > settings.epoch + 1:
            return None  # the chain starts after a later epoch: the sender did not know the epoch of this replica
        # Transitions up to the current epoch cannot be verified from here, and are not needed.
        later = tuple(link for link in message.links if link.config.epoch > settings.epoch)
        message = msgspec.structs.replace(message, links=later)
    if kind is EpochTransitions:
        _verify_links(settings.genesis, message.links, verify)
        return message
    # The members of another epoch signed these proofs.
    if kind is Commits and message.epoch != settings.epoch:
        return None
    if kind is EpochConfirmation:
        if message.epoch != settings.epoch or not message.is_signed(settings.membership, settings.domain, verify):
            raise MalformedMessage(
                f"invalid epoch confirmation from member {message.signer}: not signed for epoch {settings.epoch}"
            )
        return message
    if kind is SnapshotAvailable:
        return _validate_snapshot_offer(settings, verify, message)
    claims: Callable[[ReplicaIndex, Any], Iterable[MemberSignature]] = settings.spec.claims
    # Check the structure before any signature: a malformed message must not cost a verification.
    if kind in _REPLICA_TYPES:
        problem = message_problem(settings.context, settings.spec, message)
        claims = partial(message_claims, settings.spec)
    else:
        problem = settings.spec.check(settings.context, sender, message)
        if problem is None and is_redundant(settings, sender, message):
            return REDUNDANT
    if problem is not None:
        raise MalformedMessage(problem)
    _verify_claims(settings.membership, settings.domain, claims(sender, message), verify, sender)
    return _without_invalid_marks(settings, verify, sender, message) if kind is PeerStatus else message


def _authorize(settings: ReplicaSettings, sender: ReplicaIndex, request: str) -> None:
    role = SenderRole.MEMBER if sender < settings.membership.quorum.members else SenderRole.LEARNER
    if (role, request) not in ALLOWED:
        raise MalformedMessage(denial(role, request))


def _without_invalid_marks(
    settings: ReplicaSettings, verify: VerifySignature, sender: ReplicaIndex, message: PeerStatus
) -> PeerStatus:
    """Remove progress marks with invalid signatures from a peer's status.

    An invalid signature does not count as misbehaviour here, because the signer's key may have changed.
    """

    def is_valid(mark: ProgressMark, signer: ReplicaIndex) -> bool:
        key = settings.membership.public_key(signer)
        return mark == NO_MARK or verify(key, mark.covered(settings.genesis.config), mark.signature)

    mark, receiver_mark = message.mark, message.receiver_mark
    if mark is not None and (mark == NO_MARK or not is_valid(mark, sender)):
        message = msgspec.structs.replace(message, mark=None)
    if receiver_mark is not None and not is_valid(receiver_mark, settings.own):
        # A disk that was restored from before a key rotation cannot verify its later marks yet, and must keep waiting.
        is_later = receiver_mark.epoch > settings.epoch
        message = msgspec.structs.replace(message, receiver_mark=None if is_later else NO_MARK)
    return message


def _verify_claims(
    membership: Membership,
    domain: bytes,
    claims: Iterable[MemberSignature],
    verify: VerifySignature,
    sender: ReplicaIndex | None = None,
) -> None:
    """Verify signatures against an epoch's membership.

    A learner's signature is valid only in its own message.
    """
    for signer, statement, signature in claims:
        # Indices of learners follow those of the members. Only a learner's own message may have the signature of a
        # learner.
        if not 0 <= signer < len(membership) and signer != sender:
            raise MalformedMessage(f"signer index must be between 0 and {len(membership) - 1}, got {signer}")
        if not verify(membership.public_key(signer), statement_bytes(domain, statement), signature):
            raise MalformedMessage(f"invalid signature from {membership.name(signer)}")


def _verify_links(genesis: Genesis, links: Sequence[EpochTransition], verify: VerifySignature) -> Genesis:
    """Verify a chain of epoch transitions and return the genesis of its last epoch.

    Raises:
        MalformedMessage: The chain is invalid.
    """
    try:
        return verify_epoch_chain(genesis, links, verify)
    except BrokenChain as error:
        raise MalformedMessage(str(error)) from error


def _validate_snapshot_offer(settings: ReplicaSettings, verify: VerifySignature, message: SnapshotAvailable) -> Any:
    """Validate a snapshot offer, which must be certified by its epoch's members or be the start of that epoch.

    The signers of an earlier epoch may have left since: `StateTransfer` decides whether to trust them.
    """
    if message.epoch > settings.epoch and not message.links:
        return None  # the sender overestimates the epoch of this replica, which may have lost its data
    known = settings.genesis if message.epoch >= settings.epoch else settings.earlier.get(message.epoch)
    if known is None or (message.epoch < settings.epoch and message.certificate.position >= settings.start):
        return None
    genesis = _verify_links(known, message.links, verify)
    if genesis.config.epoch != message.epoch:
        raise MalformedMessage(
            f"invalid snapshot offer for epoch {message.epoch}: its transitions lead to epoch {genesis.config.epoch}"
        )
    # No checkpoint certifies the start of an epoch. The transition to that epoch does, and `_verify_links` has verified
    # it.
    if message.certificate == CheckpointCertificate(genesis.start, None):
        return message
    membership = genesis.config.membership()
    problem = checkpoint_problem(membership, message.certificate)
    if problem is not None:
        raise MalformedMessage(problem)
    _verify_claims(membership, genesis.domain(), message_claims(settings.spec, 0, message), verify)
    return message


def validate_body(
    settings: ReplicaSettings,
    verify: VerifySignature,
    sender: ReplicaIndex,
    body: BatchBody,
    is_redundant: IsRedundant = nothing_is_redundant,
) -> BatchBody | Redundant | None:
    """Validate a batch body and return it.

    Return None if the body belongs to a later epoch. Return `REDUNDANT`, without verifying signatures, if the replica
    would not store it. A body from an earlier epoch is not checked, because the replica accepts it only if its log
    contains the digest. Client signatures are verified when the batch is executed.

    Raises:
        MalformedMessage: The batch must not be ordered.
    """
    _authorize(settings, sender, BatchBody.__name__)
    ref = body.ref
    if ref.epoch > settings.epoch:
        return None
    is_current = ref.epoch == settings.epoch
    problem = ref_problem(ref, len(settings.membership), settings.limits.max_batch_bytes) if is_current else None
    if problem is None and is_redundant(settings, sender, body):
        return REDUNDANT
    if problem is None and is_current and settings.distrusts:
        problem = _origin_problem(settings, verify, body)
    if problem is None and is_current and ref.time_ms:
        problem = _readings_problem(settings, verify, body)
    if problem is None and is_current and ref.control:
        problem = _control_problem(settings, verify, body)
    if problem is not None:
        raise MalformedMessage(problem)
    return body


def _origin_problem(settings: ReplicaSettings, verify: VerifySignature, body: BatchBody) -> str | None:
    ref, header = body.ref, decode_header(body.header)
    if cost_us(request_count(body.blob), ref.count, ref.size) > full_us(settings.limits.max_batch_bytes):
        return "batch exceeds the maximum processing cost"
    # Verify the signature even if the sender is the origin. Otherwise the origin could make a correct leader propose a
    # batch that no other member accepts.
    statement = batch_statement(settings.domain, header, sha256(body.blob).digest())
    if not verify(settings.membership.public_key(ref.origin), statement, header.signature):
        return "batch lacks a valid signature from its origin"
    return None


def _readings_problem(settings: ReplicaSettings, verify: VerifySignature, body: BatchBody) -> str | None:
    """Return why a batch's clock readings do not prove its timestamp, or None.

    The local clock is not consulted, so all members reach the same result.
    """
    readings, membership = decode_header(body.header).readings, settings.membership
    signers = [reading.signer for reading in readings]
    if len(signers) != membership.quorum.clocks or signers != sorted(set(signers)):
        return "timestamped batch needs clock readings from exactly f + 1 members, sorted by signer"
    if signers[-1] >= len(membership):
        return "batch contains a clock reading from a non-member"
    for signer, time_ms, signature in map(msgspec.structs.astuple, readings):
        statement = statement_bytes(settings.domain, reading_statement(time_ms))
        if not verify(membership.public_key(signer), statement, signature):
            return f"batch contains a clock reading from {membership.name(signer)} with an invalid signature"
    return None


def _control_problem(settings: ReplicaSettings, verify: VerifySignature, body: BatchBody) -> str | None:
    genesis, command = settings.genesis, decode_control(body.blob)
    if command is None or body.ref.count != 1 or command.epoch != body.ref.epoch:
        return "control batch must contain exactly one command for its epoch"
    if isinstance(command, CommitChange) and body.ref.time_ms < command.change.not_before_ms:
        return "batch ends the epoch before the scheduled time of the reconfiguration"
    problem = control_problem(genesis, command)
    if problem is None and isinstance(command, ReportEvidence):
        problem = evidence_problem(command.evidence, settings.spec.signing)
    if problem is None and not all(verify(*claim) for claim in control_claims(genesis, command)):
        return "control command has an invalid signature"
    return problem
