"""Stateless validation of PBFT messages and commit proofs.

These functions are pure and run outside the engine, possibly in parallel.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from bftkit.core.batch import BatchRef, refs_problem
from bftkit.core.certificate import certificate_problem
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.log import CommitEntry
from bftkit.core.statement import MemberSignature
from bftkit_pbft.messages import (
    COMMIT_KIND,
    PREPARE_KIND,
    CommitVote,
    FetchProposal,
    FetchViewChange,
    NewView,
    NewViewCopy,
    PbftMessage,
    Prepare,
    PreparedProof,
    PrePrepare,
    PrePrepareCopy,
    ViewChange,
    ViewChangeCopy,
    proposal_digest,
)
from bftkit_pbft.window import window_length

# --- Structure --------------------------------------------------------------------------------------------------------


def check(context: EngineContext, sender: ReplicaIndex, message: PbftMessage) -> str | None:
    """Return why a message is malformed, or None if it is well-formed.

    The caller verifies the signatures.
    """
    rule = _CHECKS.get(type(message))  # the decoder fully validates the other message types
    return None if rule is None else rule(context, sender, message)


def _refs_problem(context: EngineContext, refs: Sequence[BatchRef]) -> str | None:
    return refs_problem("a proposal", refs, 1, len(context.membership), context.limits.max_batch_bytes)


def _check_pre_prepare(context: EngineContext, sender: ReplicaIndex, message: PrePrepare) -> str | None:
    if sender != context.leaders.leader(message.view):
        return "the sender of a pre-prepare is not the primary of its view"
    if not message.refs:
        return "a pre-prepare contains no batch; null proposals are allowed only in a NEW-VIEW"
    return _refs_problem(context, message.refs)


def _checkpoint_problem(context: EngineContext, checkpoint: CheckpointCertificate) -> str | None:
    if checkpoint.certificate is None:
        return (
            None
            if checkpoint.checkpoint == context.start
            else "a checkpoint other than the start of the epoch has no certificate"
        )
    if not checkpoint.matches_checkpoint():
        return "the certificate is for another checkpoint"
    if checkpoint.position <= context.start.position:
        return "a checkpoint at or before the start of an epoch must have no certificate"
    return certificate_problem(checkpoint.certificate, context.membership.quorum)


def _prepared_problem(context: EngineContext, view: int, proof: PreparedProof) -> str | None:
    statement = proof.certificate.statement
    if statement.kind != PREPARE_KIND:
        return "a prepared certificate contains votes other than PREPAREs"
    if statement.view >= view:
        return "a prepared certificate is not from an earlier view"
    if statement.content != proposal_digest(proof.refs):
        return "a prepared certificate is for another proposal"
    quorum = context.membership.quorum
    if len(proof.certificate.signatures) > quorum.max_signers:
        return "a prepared certificate holds more votes than a quorum"  # a forwarded copy might exceed the size limit
    return certificate_problem(proof.certificate, quorum) or _refs_problem(context, proof.refs)


def _check_view_change(context: EngineContext, sender: ReplicaIndex, message: ViewChange) -> str | None:
    problem = _checkpoint_problem(context, message.checkpoint)
    if problem is not None:
        return problem
    last = message.checkpoint.position
    highest = last + window_length(context)
    for proof in message.prepared:
        if not last < proof.position <= highest:
            return "prepared certificates are out of order or out of the window"
        last = proof.position
        problem = _prepared_problem(context, message.view, proof)
        if problem is not None:
            return problem
    return None


def _check_new_view(context: EngineContext, sender: ReplicaIndex, message: NewView) -> str | None:
    members = len(context.membership)
    if sender != context.leaders.leader(message.view):
        return "the sender of a new view is not its primary"
    signers = [name.signer for name in message.votes]
    if signers != sorted(set(signers)) or not all(signer < members for signer in signers):
        return "the view changes in a NEW-VIEW must be from distinct members in order"
    if not context.membership.quorum.is_quorum(signers):
        return "a NEW-VIEW refers to too few view changes for a quorum"
    if len(message.proposals) > window_length(context):
        return "a NEW-VIEW contains more proposals than the window holds"
    for index, proposal in enumerate(message.proposals):
        if proposal.position != message.proposals[0].position + index:
            return "the proposals in a NEW-VIEW have a gap"
        problem = _refs_problem(context, proposal.refs)
        if problem is not None:
            return problem
    return None


def _check_signer(context: EngineContext, signer: ReplicaIndex) -> str | None:
    return None if signer < len(context.membership) else "the signer of a forwarded message is not a member"


def _check_fetch_view_change(context: EngineContext, sender: ReplicaIndex, message: FetchViewChange) -> str | None:
    return _check_signer(context, message.signer)


def _check_view_change_copy(context: EngineContext, sender: ReplicaIndex, message: ViewChangeCopy) -> str | None:
    return _check_signer(context, message.signer) or _check_view_change(context, message.signer, message.view_change)


def _check_new_view_copy(context: EngineContext, sender: ReplicaIndex, message: NewViewCopy) -> str | None:
    return _check_signer(context, message.signer) or _check_new_view(context, message.signer, message.new_view)


def _check_pre_prepare_copy(context: EngineContext, sender: ReplicaIndex, message: PrePrepareCopy) -> str | None:
    return _check_signer(context, message.signer) or _check_pre_prepare(context, message.signer, message.pre_prepare)


_CHECKS: dict[type, Callable[[EngineContext, ReplicaIndex, Any], str | None]] = {
    PrePrepare: _check_pre_prepare,
    ViewChange: _check_view_change,
    NewView: _check_new_view,
    FetchViewChange: _check_fetch_view_change,
    ViewChangeCopy: _check_view_change_copy,
    NewViewCopy: _check_new_view_copy,
    PrePrepareCopy: _check_pre_prepare_copy,
}


# --- Contents ---------------------------------------------------------------------------------------------------------


def claims(sender: ReplicaIndex, message: PbftMessage) -> Iterator[MemberSignature]:
    """Yield every signature in a message, including those in certificates, for the caller to verify."""
    match message:
        case Prepare() | CommitVote() | PrePrepare() | NewView():
            yield MemberSignature(sender, message.statement(), message.signature)
        case ViewChange():
            yield MemberSignature(sender, message.statement(), message.signature)
            if message.checkpoint.certificate is not None:
                yield from message.checkpoint.certificate.claims()
            for proof in message.prepared:
                yield from proof.certificate.claims()
        case ViewChangeCopy(signer, view_change):
            yield from claims(signer, view_change)
        case NewViewCopy(signer, new_view):
            yield from claims(signer, new_view)
        case PrePrepareCopy(signer, pre_prepare):
            yield from claims(signer, pre_prepare)


def routing_key(message: PbftMessage) -> bytes:
    """Return the routing key of a message.

    Messages with the same key are processed in order.

    Each position has its own key, and all view change messages share one key.
    """
    match message:
        case PrePrepare() | Prepare() | CommitVote() | FetchProposal():
            return b"%d" % message.position
        case PrePrepareCopy():
            return b"%d" % message.pre_prepare.position
    return b"view change"


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why an entry's commit proof is invalid, or None if the proof is well-formed.

    The caller must still verify the signatures.
    """
    certificate = entry.proof.certificate
    if certificate is None:
        return "the commit proof has no votes"
    statement = certificate.statement
    if statement.kind != COMMIT_KIND:
        return "the commit proof contains votes other than COMMITs"
    if statement.position != entry.position:
        return "the commit proof is for another position"
    if statement.content != proposal_digest(entry.refs):
        return "the commit proof is for other batches"
    if entry.proof.links:
        return "a PBFT commit proof must have no links"
    return _refs_problem(context, entry.refs) or certificate_problem(certificate, context.membership.quorum)
