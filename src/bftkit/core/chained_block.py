"""Blocks and commit proofs for engines that certify a chain, such as HotStuff and Simplex.

A *chained block* is an engine's own. It fills one position of the log, and carries its parent's quorum certificate
(QC). Its *payload* is the host's block, if it has one. A commit proof is a QC for one chained block, with the headers
from there down to the committed ancestor.
"""

from collections.abc import Callable, Container, Sequence
from functools import lru_cache
from itertools import pairwise
from typing import Annotated

import msgspec

from bftkit.core.bounds import Digest, Number, Positive, WireStruct
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.engine import EngineContext
from bftkit.core.ids import DECODE_ERRORS, ZERO_DIGEST, MemberIndex, canonical, digest_of
from bftkit.core.log import BlockRef, Commit
from bftkit.core.statement import Statement

VOTE_KIND = "vote"
"""The kind of statement that votes for a block."""

MAX_LINKS = 1_024
"""Maximum number of headers in a commit proof.

An engine must not let an uncommitted branch grow longer, or it could not prove the commit of the oldest block.
"""

# The cache avoids hashing the newest headers several times per step.
_IDS_KEPT = 4_096


class ChainedHeader(WireStruct, frozen=True):
    """The fields that a block's id covers.

    Headers are small enough to include in commit proofs.

    Attributes:
        round: The round in which the block was proposed.
        height: The block's position in the log: its parent's height plus one.
        parent: Id of the parent block.
        parent_round: The round of the parent block.
        author: The member that proposed the block.
        content: Digest of the block's payload, as computed by `payload_digest`.
    """

    round: Number
    height: Number
    parent: Digest
    parent_round: Number
    author: MemberIndex
    content: Digest

    @property
    def id(self) -> bytes:
        """Return the block's id, which is the digest of this header."""
        return _id_of(self)


@lru_cache(maxsize=_IDS_KEPT)
def _id_of(header: ChainedHeader) -> bytes:
    return digest_of("block", header)


class ChainedBlock(WireStruct, frozen=True):
    """A block that extends a certified parent block.

    Attributes:
        round: The round in which the block was proposed.
        height: The block's position in the log: its parent's height plus one.
        author: The member that proposed the block.
        payload: The host's block, or None in a block that only serves to commit its ancestors.
        justify: The QC for the parent block.
    """

    round: Positive
    height: Number
    author: MemberIndex
    payload: BlockRef | None
    justify: QuorumCertificate

    def header(self) -> ChainedHeader:
        """Build the block's header.

        Returns:
            The header that the block's id is computed from.
        """
        parent = self.justify.statement
        content = payload_digest(self.payload)
        return ChainedHeader(self.round, self.height, parent.content, parent.view, self.author, content)


_Chain = Annotated[tuple[ChainedHeader, ...], msgspec.Meta(max_length=MAX_LINKS)]
_links: msgspec.msgpack.Decoder[_Chain] = msgspec.msgpack.Decoder(_Chain)


def payload_digest(payload: BlockRef | None) -> bytes:
    """Hash a block's payload.

    Args:
        payload: The host's block, or None.

    Returns:
        The value of `ChainedHeader.content`.
    """
    return digest_of("payload", payload)


GENESIS = ChainedHeader(0, 0, ZERO_DIGEST, 0, 0, payload_digest(None))
"""The implicit block of round 0, from which every epoch starts."""

GENESIS_QC = QuorumCertificate(Statement(VOTE_KIND, 0, 0, GENESIS.id), b"", ())
"""The QC for `GENESIS`. It has no signatures, because the members have already agreed on the start of the epoch."""


def round_of(certificate: QuorumCertificate) -> int:
    """Read the round from a QC.

    Args:
        certificate: A QC for a block.

    Returns:
        The round of the certified block.
    """
    return certificate.statement.view


def block_of(certificate: QuorumCertificate) -> bytes:
    """Read the block id from a QC.

    Args:
        certificate: A QC for a block.

    Returns:
        The id of the certified block.
    """
    return certificate.statement.content


def follows(child: ChainedHeader, parent: ChainedHeader) -> bool:
    """Check one link of a chain.

    Args:
        child: The newer header.
        parent: The older header.

    Returns:
        Whether `child` extends `parent` directly.
    """
    return child.parent == parent.id and child.parent_round == parent.round and child.height == parent.height + 1


def links_of(chain: Sequence[ChainedHeader]) -> bytes:
    """Encode a chain for a commit proof.

    Args:
        chain: The headers from the certified block down to the committed block.

    Returns:
        The value of `CommitProof.links`.
    """
    return canonical(tuple(chain))


def headers_of(links: bytes) -> tuple[ChainedHeader, ...] | None:
    """Decode the chain of a commit proof.

    Args:
        links: The value of `CommitProof.links`.

    Returns:
        The headers, newest first, or None if the encoding is invalid or not canonical.
    """
    try:
        chain = _links.decode(links)
    except DECODE_ERRORS:
        return None
    return chain if canonical(chain) == links else None


def block_problem(context: EngineContext, block: ChainedBlock) -> str | None:
    """Validate a block's own fields.

    The caller must still check the parent's QC with `qc_problem`, and that the author leads the round.

    Args:
        context: The engine's configuration.
        block: A block received from a peer.

    Returns:
        An error message, or None if the block is well-formed.
    """
    if round_of(block.justify) >= block.round:
        return "a block is not from a later round than its parent"
    if block.height < 1 or (round_of(block.justify) == 0 and block.height != 1):
        return "a block has an impossible height"
    return "the author of a block is not a member" if block.author >= context.members else None


def quorum_problem(context: EngineContext, certificate: QuorumCertificate) -> str | None:
    """Check that a certificate has one Ed25519 signature from each member of a quorum.

    Args:
        context: The engine's configuration.
        certificate: A certificate received from a peer.

    Returns:
        An error message, or None. The caller must still verify the signatures.
    """
    return certificate_problem(certificate, context.quorum)


def qc_problem(
    context: EngineContext,
    certificate: QuorumCertificate,
    kinds: Container[str],
    check_signers: Callable[[EngineContext, QuorumCertificate], str | None] = quorum_problem,
) -> str | None:
    """Validate a QC.

    The only valid QC for round 0 is `GENESIS_QC`.

    Args:
        context: The engine's configuration.
        certificate: A certificate received from a peer.
        kinds: The acceptable kinds of statement.
        check_signers: The check for a quorum, which an engine with another signature scheme replaces.

    Returns:
        An error message, or None if the QC is well-formed. The caller must still verify the signatures.
    """
    statement = certificate.statement
    if statement.kind not in kinds or statement.position:
        return "a certificate contains something other than votes of the expected kind"
    if statement.view == 0:
        return None if certificate == GENESIS_QC else "a certificate for round 0 must certify the epoch's first block"
    return check_signers(context, certificate)


def chain_problem(
    commit: Commit, rule: Callable[[QuorumCertificate, Sequence[ChainedHeader]], str | None]
) -> str | None:
    """Check that a commit proof links its certificate to the commit's position and block.

    Args:
        commit: A decided position received from a peer.
        rule: The engine's commit rule. It receives the certificate and the headers, newest first, and returns why they
            commit nothing, or None. It must check the certificate's kind and signers.

    Returns:
        An error message, or None if the proof is well-formed. The caller must still verify the signatures.
    """
    certificate = commit.proof.certificate
    if certificate is None:
        return "the commit proof has no votes"
    chain = headers_of(commit.proof.links)
    if not chain:
        return "the links in the commit proof cannot be read as block headers"
    if round_of(certificate) != chain[0].round or block_of(certificate) != chain[0].id:
        return "the commit proof's certificate is for another block"
    if problem := rule(certificate, chain):
        return problem
    if not all(follows(child, parent) for child, parent in pairwise(chain)):
        return "the blocks in the commit proof do not follow each other"
    if chain[-1].height != commit.position:
        return "the commit proof is for another position"
    if chain[-1].content != payload_digest(commit.block):
        return "the commit proof is for another payload"
    return None
