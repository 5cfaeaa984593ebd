"""The checks that the host applies to a message or a commit proof before the engine sees it."""

from collections.abc import Iterable

from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.chained_block import VOTE_KIND, ChainedBlock, block_of, block_problem, chain_problem, qc_problem
from bftkit.core.engine import EngineContext
from bftkit.core.ids import ZERO_DIGEST, MemberIndex
from bftkit.core.log import Commit
from bftkit.core.statement import MemberSignature
from bftkit_minimmit.messages import (
    NULLIFY_KIND,
    Certified,
    FetchBlocks,
    Fetched,
    MinimmitMessage,
    Nullify,
    Proposal,
    Vote,
)
from bftkit_minimmit.state import leader_of


def check(context: EngineContext, sender: MemberIndex, message: MinimmitMessage) -> str | None:
    """Return why a message is malformed, or None."""
    match message:
        case Proposal(block) if block.author != sender:
            return "a proposal does not come from its author"
        case Proposal(block) | Fetched(block):
            return _block_problem(context, block)
        case Certified(certificate) if certificate.statement.kind == NULLIFY_KIND:
            if block_of(certificate) != ZERO_DIGEST:
                return "a nullification names a block"
            return qc_problem(context, certificate, [NULLIFY_KIND], _small_problem)
        case Certified(certificate):
            return qc_problem(context, certificate, [VOTE_KIND], _small_problem)
        case FetchBlocks(blocks) if len(set(blocks)) < len(blocks):
            return "a request names a block twice"
    return None


def _block_problem(context: EngineContext, block: ChainedBlock) -> str | None:
    if block.author != leader_of(context, block.round):
        return "the author of a block does not lead its view"
    # Safety: the parent must be notarized.
    return block_problem(context, block) or qc_problem(context, block.justify, [VOTE_KIND], _small_problem)


def _small_problem(context: EngineContext, certificate: QuorumCertificate) -> str | None:
    """Check that a certificate has the signatures of 2f + 1."""
    return certificate_problem(certificate, context.quorum.requiring(context.quorum.outweighing))


def claims(sender: MemberIndex, message: MinimmitMessage) -> Iterable[MemberSignature]:
    """List the signatures that the host must verify in a message."""
    match message:
        case Proposal(block):
            return [MemberSignature(sender, message.statement(), message.signature), *block.justify.claims()]
        case Vote() | Nullify():
            return [MemberSignature(sender, message.statement(), message.signature)]
        case Certified(certificate) | Fetched(ChainedBlock(justify=certificate)):
            return certificate.claims()
    return ()


def commit_problem(context: EngineContext, commit: Commit) -> str | None:
    """Return why the proof of a peer's commit is insufficient, or None. Safety: it takes the votes of n - f."""
    return chain_problem(commit, lambda certificate, _: qc_problem(context, certificate, [VOTE_KIND]))
