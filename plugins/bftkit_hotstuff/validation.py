"""Validation of messages before the engine gets them: form, signatures inside, referenced batches.

These functions are pure and run outside the engine, possibly in parallel.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from bftkit.core.batch import BatchRef, refs_problem
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import MemberSignature
from bftkit_hotstuff.certificates import ED25519, CertificateScheme
from bftkit_hotstuff.messages import (
    VOTE_KIND,
    Block,
    Blocks,
    Certificates,
    FetchBlocks,
    HotStuffMessage,
    Proposal,
    RelayedProposal,
    Timeout,
    TimeoutCertificate,
    Vote,
    first_certificate,
    round_of,
    timeout_statement,
)


def window_length(context: EngineContext) -> int:
    """Return how many heights above the stable checkpoint may hold batches."""
    factor: int = context.options.window_factor
    interval = context.limits.checkpoint_interval
    chain: int = context.options.chain_length
    # The last blocks of a chain are committed only by blocks on top of them, which need room in the window too.
    return max(factor * interval, interval + chain - 1)


# --- Form -------------------------------------------------------------------------------------------------------------


def check(context: EngineContext, sender: ReplicaIndex, message: HotStuffMessage) -> str | None:
    """Return what is wrong with the form of a message, or None. The caller verifies the signatures."""
    return None if type(message) is FetchBlocks else _CHECKS[type(message)](context, sender, message)


def block_refs_problem(context: EngineContext, refs: Sequence[BatchRef]) -> str | None:
    """Return why a block may not contain these batches, or None."""
    most: int = context.options.batches_per_block
    return refs_problem("a block", refs, most, len(context.membership), context.limits.max_batch_bytes)


def certificate_problem(context: EngineContext, certificate: QuorumCertificate) -> str | None:
    """Return what is wrong with the form of a QC, or None. The QC of an epoch's first block has one valid form."""
    statement = certificate.statement
    if statement.view == 0:
        is_first = certificate == first_certificate(context.start.position)
        return None if is_first else "a certificate of round 0 is not that of the first block"
    if statement.kind != VOTE_KIND or statement.position:
        return "a certificate is made of something else than votes for a block"
    scheme: CertificateScheme = context.options.scheme
    return scheme.problem(context, certificate)


def timeout_certificate_problem(context: EngineContext, tc: TimeoutCertificate) -> str | None:
    """Return what is wrong with the form of a TC, or None: a quorum signed it, and it holds the newest QC they name."""
    signers = [vote.signer for vote in tc.votes]
    if signers != sorted(set(signers)) or not all(signer < len(context.membership) for signer in signers):
        return "the signers of a timeout certificate are not distinct members in order"
    if len(signers) < context.membership.quorum.quorum:
        return "a timeout certificate has too few signers"
    if not all(vote.high_qc_round < tc.round for vote in tc.votes):
        return "a timeout certificate names QCs that are newer than itself"
    if round_of(tc.high_qc) != tc.high_qc_round:
        return "a timeout certificate does not hold the newest QC that it names"
    return certificate_problem(context, tc.high_qc)


def _entry_problem(context: EngineContext, round_number: int, qc: QuorumCertificate, tc: Any) -> str | None:
    """Return why these certificates do not begin a round, or None: one of them must be of the round before."""
    if round_of(qc) >= round_number:
        return "a certificate is not of an earlier round"
    if round_number == round_of(qc) + 1:
        return None if tc is None else "a timeout certificate that is not needed"
    if tc is None or round_number != tc.round + 1:
        return "no certificate shows why the round before was skipped"
    return timeout_certificate_problem(context, tc)


def _block_problem(context: EngineContext, block: Block) -> str | None:
    if round_of(block.justify) >= block.round:
        return "a block is not of a later round than its parent"
    first = context.start.position + 1
    if block.height < first or (round_of(block.justify) == 0 and block.height != first):
        return "a block has an impossible height"
    if block.author >= len(context.membership):
        return "the author of a block is not a member"
    if context.options.leaders == "round_robin" and block.author != context.leaders.leader(block.round):
        return "the author of a block does not lead its round"
    return certificate_problem(context, block.justify) or block_refs_problem(context, block.refs)


def _check_proposal(context: EngineContext, sender: ReplicaIndex, message: Proposal) -> str | None:
    block = message.block
    if sender != block.author:
        return "the sender of a proposal is not its author"
    return _block_problem(context, block) or _entry_problem(context, block.round, block.justify, message.tc)


def _check_relayed_proposal(context: EngineContext, sender: ReplicaIndex, message: RelayedProposal) -> str | None:
    return _check_proposal(context, message.proposal.block.author, message.proposal)


def _check_vote(context: EngineContext, sender: ReplicaIndex, message: Vote) -> str | None:
    scheme: CertificateScheme = context.options.scheme
    return scheme.share_problem(context, sender, message.statement(), message.share)


def _check_timeout(context: EngineContext, sender: ReplicaIndex, message: Timeout) -> str | None:
    return certificate_problem(context, message.high_qc) or _entry_problem(
        context, message.round, message.high_qc, message.tc
    )


def _check_certificates(context: EngineContext, sender: ReplicaIndex, message: Certificates) -> str | None:
    problem = certificate_problem(context, message.high_qc)
    if problem is not None or message.tc is None:
        return problem
    return timeout_certificate_problem(context, message.tc)


def _check_blocks(context: EngineContext, sender: ReplicaIndex, message: Blocks) -> str | None:
    expected = message.block
    for block in message.blocks:
        problem = _block_problem(context, block)
        if problem is not None:
            return problem
        if block.header().id != expected:
            return "a block that was not requested"
        expected = block.justify.statement.content
    return None


_CHECKS: dict[type, Callable[[EngineContext, ReplicaIndex, Any], str | None]] = {
    Proposal: _check_proposal,
    RelayedProposal: _check_relayed_proposal,
    Vote: _check_vote,
    Timeout: _check_timeout,
    Certificates: _check_certificates,
    Blocks: _check_blocks,
}


# --- Contents ---------------------------------------------------------------------------------------------------------


def claims(
    sender: ReplicaIndex, message: HotStuffMessage, scheme: CertificateScheme = ED25519
) -> Iterator[MemberSignature]:
    """Yield the signatures in a message, also those in its certificates; the caller verifies them."""
    match message:
        case Proposal():
            yield MemberSignature(sender, message.statement(), message.signature)
            yield from scheme.claims(message.block.justify)
            yield from _timeout_claims(message.tc, scheme)
        case RelayedProposal(proposal):
            yield from claims(proposal.block.author, proposal, scheme)
        case Vote():
            yield MemberSignature(sender, message.statement(), message.signature)
        case Timeout():
            yield MemberSignature(sender, message.statement(), message.signature)
            yield from scheme.claims(message.high_qc)
            yield from _timeout_claims(message.tc, scheme)
        case Certificates():
            yield from scheme.claims(message.high_qc)
            yield from _timeout_claims(message.tc, scheme)
        case Blocks():
            for block in message.blocks:
                yield from scheme.claims(block.justify)


def _timeout_claims(tc: TimeoutCertificate | None, scheme: CertificateScheme) -> Iterator[MemberSignature]:
    if tc is not None:
        for vote in tc.votes:
            yield MemberSignature(vote.signer, timeout_statement(tc.round, vote.high_qc_round), vote.signature)
        yield from scheme.claims(tc.high_qc)


def references(message: HotStuffMessage) -> Iterable[BatchRef]:
    """Return the batches that a message refers to."""
    match message:
        case Proposal():
            return message.block.refs
        case RelayedProposal(proposal):
            return proposal.block.refs
        case Blocks():
            return [ref for block in message.blocks for ref in block.refs]
    return ()


def routing_key(message: HotStuffMessage) -> bytes:
    """Return the shard of a message; messages in one shard are processed in order.

    Each round's proposal and votes share a shard, and all other messages share another one.
    """
    match message:
        case Proposal() | Vote():
            return b"%d" % message.round
        case RelayedProposal(proposal):
            return b"%d" % proposal.round
    return b"rounds"


# --- Proofs -----------------------------------------------------------------------------------------------------------
