"""Validation of messages before the engine gets them: form, signatures inside, proofs of commits.

These functions are pure and run outside the engine, possibly in parallel.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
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

# --- Form -------------------------------------------------------------------------------------------------------------


def check(context: EngineContext, sender: ReplicaIndex, message: PbftMessage) -> str | None:
    """Return what is wrong with the form of a message, or None. The caller verifies the signatures."""
    rule = _CHECKS.get(type(message))  # the types of the other messages say all about their form
    return None if rule is None else rule(context, sender, message)


def _refs_problem(context: EngineContext, refs: Sequence[BatchRef]) -> str | None:
    most: int = context.options.batches_per_proposal
    return refs_problem("a proposal", refs, most, len(context.membership), context.limits.max_batch_bytes)


def _check_pre_prepare(context: EngineContext, sender: ReplicaIndex, message: PrePrepare) -> str | None:
    if sender != context.leaders.leader(message.view):
        return "the sender of a pre-prepare is not the primary of its view"
    if not message.refs:
        return "a pre-prepare names no batch; null proposals stand in new views only"
    return _refs_problem(context, message.refs)


def _checkpoint_problem(context: EngineContext, checkpoint: CheckpointCertificate) -> str | None:
    if checkpoint.certificate is None:
        return None if checkpoint.checkpoint == context.start else "only the start of the epoch has no certificate"
    if not checkpoint.is_about_its_checkpoint():
        return "a certificate is about another checkpoint"
    if checkpoint.position <= context.start.position:
        return "the start of an epoch has no certificate"
    quorum = context.membership.quorum.quorum
    return certificate_problem(checkpoint.certificate, context.membership, quorum)


def _prepared_problem(context: EngineContext, view: int, proof: PreparedProof) -> str | None:
    statement = proof.certificate.statement
    if statement.kind != PREPARE_KIND:
        return "a prepared certificate is made of other votes"
    if statement.view >= view:
        return "a prepared certificate is not of an earlier view"
    if statement.content != proposal_digest(proof.refs):
        return "a prepared certificate is for another proposal"
    quorum = context.membership.quorum.quorum
    if len(proof.certificate.signatures) > quorum:
        return "a prepared certificate holds more votes than it takes"  # a longer one may not fit a forwarded copy
    return certificate_problem(proof.certificate, context.membership, quorum) or _refs_problem(context, proof.refs)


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
        return "the view changes of a new view are not of distinct members in order"
    if len(signers) < context.membership.quorum.quorum:
        return "a new view names too few view changes"
    if len(message.proposals) > window_length(context):
        return "a new view begins with more proposals than the window holds"
    for index, proposal in enumerate(message.proposals):
        if proposal.position != message.proposals[0].position + index:
            return "the proposals of a new view have a gap"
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
    """Yield the signatures in a message, also those in its certificates; the caller verifies them."""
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


def references(message: PbftMessage) -> Iterable[BatchRef]:
    """Return the batches that a message refers to."""
    match message:
        case PrePrepare():
            return message.refs
        case PrePrepareCopy():
            return message.pre_prepare.refs
        case NewView():
            return [ref for proposal in message.proposals for ref in proposal.refs]
        case ViewChange():
            return [ref for proof in message.prepared for ref in proof.refs]
        case NewViewCopy():
            return references(message.new_view)
        case ViewChangeCopy():
            return references(message.view_change)
    return ()


def routing_key(message: PbftMessage) -> bytes:
    """Return the shard of a message; messages in one shard are processed in order.

    Each position has a shard, and all messages about view changes share another one.
    """
    match message:
        case PrePrepare() | Prepare() | CommitVote() | FetchProposal():
            return b"%d" % message.position
        case PrePrepareCopy():
            return b"%d" % message.pre_prepare.position
    return b"view change"


def commit_problem(context: EngineContext, entry: CommitEntry) -> str | None:
    """Return why a proof does not show that its entry is committed, or None. The caller verifies the signatures."""
    certificate = entry.proof.certificate
    if certificate is None:
        return "a decision without votes"
    statement = certificate.statement
    if statement.kind != COMMIT_KIND:
        return "a decision is proved by other votes than commits"
    if statement.position != entry.position:
        return "the votes are about another position"
    if statement.content != proposal_digest(entry.refs):
        return "the votes are about other batches"
    if entry.proof.links:
        return "a decision of PBFT has no links"
    return _refs_problem(context, entry.refs) or certificate_problem(
        certificate, context.membership, context.membership.quorum.quorum
    )
