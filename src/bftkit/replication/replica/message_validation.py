"""Validate a decoded message before the replica receives it: its form, and every signature in it.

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
    decode_header,
    full_us,
    price_us,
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
"""Arguments: settings of the epoch, sender, message. Return whether the message has no effect any more, see
`EngineSpec.is_redundant`."""


class Redundant(msgspec.Struct, frozen=True):
    """Stands for a redundant message. Its signatures were not verified."""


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
    """Return a valid message; raise MalformedMessage if no correct replica would have sent it.

    Return None if it needs an epoch that this replica does not know, so that it cannot be verified. Return `REDUNDANT`
    without verifying signatures if `is_redundant` says that the engine has no use for it. Parts that cannot be verified
    here, and are not needed, are removed from the returned message.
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
            raise MalformedMessage("the signature of an epoch confirmation is not valid")
        return message
    if kind is SnapshotAvailable:
        return _validate_snapshot_offer(settings, verify, message)
    claims: Callable[[ReplicaIndex, Any], Iterable[MemberSignature]] = settings.spec.claims
    # Check the form before any signature: a malformed message must not cost a verification.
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
    """Remove progress marks whose signature is not valid. That is no fault: a replica may have changed its key."""

    def is_valid(mark: ProgressMark, signer: ReplicaIndex) -> bool:
        key = settings.membership.public_key(signer)
        return mark == NO_MARK or verify(key, mark.covered(settings.genesis.config), mark.signature)

    mark, receiver_mark = message.mark, message.receiver_mark
    if mark is not None and (mark == NO_MARK or not is_valid(mark, sender)):
        message = msgspec.structs.replace(message, mark=None)
    if receiver_mark is not None and not is_valid(receiver_mark, settings.own):
        message = msgspec.structs.replace(message, receiver_mark=NO_MARK)
    return message


def _verify_claims(
    membership: Membership,
    domain: bytes,
    claims: Iterable[MemberSignature],
    verify: VerifySignature,
    sender: ReplicaIndex | None = None,
) -> None:
    """Verify signatures of members of an epoch. A learner can sign only for itself."""
    for signer, statement, signature in claims:
        # Indices of learners follow those of the members. Only a learner's own message may have the signature of a
        # learner.
        if not 0 <= signer < len(membership) and signer != sender:
            raise MalformedMessage("a signer is not a member")
        if not verify(membership.public_key(signer), statement_bytes(domain, statement), signature):
            raise MalformedMessage(f"a signature of {membership.name(signer)} is not valid")


def _verify_links(genesis: Genesis, links: Sequence[EpochTransition], verify: VerifySignature) -> Genesis:
    """Return the genesis to which a chain of epoch transitions leads; raise MalformedMessage if it is not valid."""
    try:
        return verify_epoch_chain(genesis, links, verify)
    except BrokenChain as error:
        raise MalformedMessage(str(error)) from error


def _validate_snapshot_offer(settings: ReplicaSettings, verify: VerifySignature, message: SnapshotAvailable) -> Any:
    """Return the offer of a snapshot if the members of its epoch certified it, or if it is the start of that epoch.

    The signers of an earlier epoch may have left since: `StateTransfer` decides whether to believe them.
    """
    if message.epoch > settings.epoch and not message.links:
        return None  # the sender takes this replica to be further than it is: it has lost its data, for example
    known = settings.genesis if message.epoch >= settings.epoch else settings.earlier.get(message.epoch)
    if known is None or (message.epoch < settings.epoch and message.certificate.position >= settings.start):
        return None
    genesis = _verify_links(known, message.links, verify)
    if genesis.config.epoch != message.epoch:
        raise MalformedMessage("the epoch transitions do not lead to the epoch of a certificate")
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
    """Return a valid batch body; raise MalformedMessage if it must not be ordered.

    Return None for one of a later epoch, and `REDUNDANT`, before any signature is verified, for one that the replica
    would not take. It takes one of an earlier epoch only if its log names the digest, so that one is not checked. The
    signatures of clients are verified when the batch is executed.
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
    if price_us(request_count(body.blob), ref.count, ref.size) > full_us(settings.limits.max_batch_bytes):
        return "a batch costs more than a full one"
    # Also if the origin itself has sent it: else it could have a correct leader propose what no other member takes.
    statement = batch_statement(settings.domain, header, sha256(body.blob).digest())
    if not verify(settings.membership.public_key(ref.origin), statement, header.signature):
        return "a batch without the signature of its origin"
    return None


def _readings_problem(settings: ReplicaSettings, verify: VerifySignature, body: BatchBody) -> str | None:
    """Return why the readings of a batch do not prove its time, or None. No clock is read: all members judge alike."""
    readings, membership = decode_header(body.header).readings, settings.membership
    signers = [reading.signer for reading in readings]
    if len(signers) != membership.quorum.clocks or signers != sorted(set(signers)):
        return "a batch with a time lacks the clock readings of f + 1 members"
    if signers[-1] >= len(membership):
        return "a clock reading in a batch is not that of a member"
    for signer, time_ms, signature in map(msgspec.structs.astuple, readings):
        statement = statement_bytes(settings.domain, reading_statement(time_ms))
        if not verify(membership.public_key(signer), statement, signature):
            return f"the clock reading of {membership.name(signer)} in a batch has no valid signature"
    return None


def _control_problem(settings: ReplicaSettings, verify: VerifySignature, body: BatchBody) -> str | None:
    genesis, command = settings.genesis, decode_control(body.blob)
    if command is None or body.ref.count != 1 or command.epoch != body.ref.epoch:
        return "a control batch does not hold one command of its epoch"
    if isinstance(command, CommitChange) and body.ref.time_ms < command.change.not_before_ms:
        return "a batch ends the epoch before the time of its change"
    problem = control_problem(genesis, command)
    if problem is None and isinstance(command, ReportEvidence):
        problem = evidence_problem(command.evidence, settings.spec.signing)
    if problem is None and not all(verify(*claim) for claim in control_claims(genesis, command)):
        return "a signature in a control command is not valid"
    return problem
