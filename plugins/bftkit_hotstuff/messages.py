"""Messages of HotStuff replicas, and the records that they persist.

A *block* is an ordered list of batches on top of a parent. Its id is the digest of its header, which contains all that
must be agreed on: round, height, parent, the parent's voters, author and batches, but no signature. A *quorum
certificate* (QC) is a quorum of votes for one block id. A *timeout certificate* (TC) is a quorum of TIMEOUTs for one
round, each with the round of the newest QC that its signer knew (Jolteon, FC'22, §3).
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.batch import BatchRef, Refs
from bftkit.core.bounds import Bitmap, Digest, Number, Positive, Signature
from bftkit.core.certificate import QuorumCertificate, SchemeSignature
from bftkit.core.ids import MAX_MEMBERS, ZERO_DIGEST, ReplicaIndex, digest_of
from bftkit.core.statement import SignedMessage, Statement

PROPOSAL_KIND = "proposal"
VOTE_KIND = "vote"
TIMEOUT_KIND = "timeout"

MAX_BLOCKS = 16
"""Maximum number of blocks in one `Blocks` message. Longer branches take several requests."""

IDS_KEPT = 4_096
"""Size of the block id cache. Each step looks up the newest ids several times."""


class WireStruct(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class for unsigned structures. They are encoded as arrays, and unknown fields are rejected."""


def refs_digest(refs: Sequence[BatchRef]) -> bytes:
    """Return the digest of a block's batches."""
    return digest_of("hotstuff batches", refs)


# --- Blocks, HotStuff §4.1 and Jolteon §3 -----------------------------------------------------------------------------


class Header(WireStruct, frozen=True):
    """The fields that a block's id covers. Headers are small enough to include in commit proofs."""

    round: Number
    height: Number
    """The block's position in the log: its parent's height plus one."""
    parent: Digest
    """Id of the parent."""
    parent_round: Number
    voters: Bitmap
    """Bitmap of the parent's voters, so that all replicas with this block elect leaders from the same history."""
    author: ReplicaIndex
    content: Digest
    """Digest of the batches, see `refs_digest`."""

    @property
    def id(self) -> bytes:
        """Return the block's id: the digest of this header."""
        return _id_of(self)


@lru_cache(maxsize=IDS_KEPT)
def _id_of(header: Header) -> bytes:
    return digest_of("hotstuff block", header)


class Block(WireStruct, frozen=True):
    """A list of batches that extends a certified parent block."""

    round: Positive
    height: Number
    author: ReplicaIndex
    refs: Refs
    justify: QuorumCertificate
    """The QC of the parent."""

    def header(self) -> Header:
        """Return the header that the block's id is computed from."""
        parent = self.justify.statement
        return Header(
            self.round,
            self.height,
            parent.content,
            parent.view,
            self.justify.bitmap,
            self.author,
            refs_digest(self.refs),
        )


@lru_cache
def first_block(height: int) -> Header:
    """Return the block at the start of an epoch, in round 0. No replica has proposed it."""
    return Header(0, height, ZERO_DIGEST, 0, b"", 0, refs_digest(()))


@lru_cache
def first_certificate(height: int) -> QuorumCertificate:
    """Return the QC of an epoch's first block. It has no signatures: the epoch's start is agreed on already."""
    return QuorumCertificate(Statement(VOTE_KIND, 0, 0, first_block(height).id), b"", ())


GENESIS = first_block(0)
"""The first block of a group's first epoch."""

GENESIS_QC = first_certificate(0)
"""The QC of the genesis block."""


def round_of(certificate: QuorumCertificate) -> int:
    """Return the round of the block that a QC certifies."""
    return certificate.statement.view


def block_of(certificate: QuorumCertificate) -> bytes:
    """Return the id of the block that a QC certifies."""
    return certificate.statement.content


def timeout_statement(round_number: int, high_qc_round: int) -> Statement:
    """Return what a TIMEOUT signs: the round, and the round of the signer's newest QC (Jolteon Fig. 2)."""
    return Statement(TIMEOUT_KIND, round_number, 0, digest_of("hotstuff timeout", high_qc_round))


class TimeoutVote(WireStruct, frozen=True):
    """One member's part of a TC."""

    signer: ReplicaIndex
    high_qc_round: Number
    """Round of the newest QC that the signer knew."""
    signature: Signature


class TimeoutCertificate(WireStruct, frozen=True):
    """A quorum of TIMEOUTs for one round, together with the newest QC that they report."""

    round: Positive
    votes: Annotated[tuple[TimeoutVote, ...], Meta(max_length=MAX_MEMBERS)]
    """The signed TIMEOUTs, sorted by signer."""
    high_qc: QuorumCertificate

    @property
    def high_qc_round(self) -> int:
        """Return the highest round of a QC that a signer knew."""
        return max(vote.high_qc_round for vote in self.votes)


# --- Messages ---------------------------------------------------------------------------------------------------------


class Proposal(SignedMessage, tag="proposal", frozen=True):
    """The leader's block for a round. It contains references to batches, not their bodies."""

    block: Block
    tc: TimeoutCertificate | None
    """The previous round's TC, or None if the block's parent is from the previous round."""
    signature: Signature = b""

    @property
    def round(self) -> int:
        """Return the round that the block is for."""
        return self.block.round

    def statement(self) -> Statement:
        """Return the statement that the leader signs."""
        return Statement(PROPOSAL_KIND, self.block.round, 0, self.block.header().id)


class RelayedProposal(WireStruct, tag="relayed-proposal", frozen=True):
    """A leader's proposal, sent by another member to one that lacks it."""

    proposal: Proposal


class Vote(SignedMessage, tag="vote", frozen=True):
    """A vote for a block, sent to the next leader. Its sender holds the block's batches.

    A correct member votes for no other block in the round.
    """

    round: Positive
    block: Digest
    """Id of the block."""
    share: SchemeSignature = b""
    """Signature share for schemes that cannot build QCs from `signature`. See `CertificateScheme`."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the voter signs; a correct member signs one in each round."""
        return Statement(VOTE_KIND, self.round, 0, self.block)


class Timeout(SignedMessage, tag="timeout", frozen=True):
    """The sender's round has timed out: it will not vote in it any more."""

    round: Positive
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    """The TC that started the round, or None if a QC started it."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the sender signs."""
        return timeout_statement(self.round, round_of(self.high_qc))


class Certificates(WireStruct, tag="certificates", frozen=True):
    """The certificates that started the sender's round, sent to bring a lagging member up to date."""

    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None

    @property
    def round(self) -> int:
        """Return the round that these certificates begin."""
        return max(round_of(self.high_qc), self.tc.round if self.tc is not None else 0) + 1


class FetchBlocks(WireStruct, tag="fetch-blocks", frozen=True):
    """A request for a certified block and its ancestors above a height."""

    block: Digest
    above: Number


class Blocks(WireStruct, tag="blocks", frozen=True):
    """Reply to `FetchBlocks`: a block and its ancestors, newest first. Empty if the sender lacks the block."""

    block: Digest
    """Id of the requested block."""
    committed: Number
    """Height up to which the sender has committed."""
    blocks: Annotated[tuple[Block, ...], Meta(max_length=MAX_BLOCKS)]


HotStuffMessage = Proposal | RelayedProposal | Vote | Timeout | Certificates | FetchBlocks | Blocks
"""Union of all HotStuff message types."""


# --- Records ----------------------------------------------------------------------------------------------------------


class Voted(WireStruct, tag="voted", frozen=True):
    """Record of a vote, persisted before the vote or this replica's own proposal is sent."""

    block: Block
    tc: TimeoutCertificate | None
    """The TC in the block's proposal."""
    high_qc: QuorumCertificate | None
    """The newest QC, if it is newer than the one in the block."""
    lock: QuorumCertificate | None
    """The QC of the locked block; None under Jolteon's rules."""


class TimedOutRound(WireStruct, tag="gave-up", frozen=True):
    """Record of a round timeout and the current certificates, persisted before the TIMEOUT is sent."""

    round: int
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    lock: QuorumCertificate | None


class LeaderRecord(WireStruct, frozen=True):
    """The author of a committed block and its parent's voters, as used for leader reputation."""

    height: int
    author: ReplicaIndex
    voters: bytes


class CompactedState(WireStruct, tag="snapshot", frozen=True):
    """Snapshot of the engine's persistent state, which replaces all earlier records at a stable checkpoint."""

    voted_round: int
    """Highest round in which the replica voted or timed out. It may vote only in later rounds."""
    voted_block: bytes
    """Id of the block that got the last vote."""
    voted_tc: TimeoutCertificate | None
    """The TC in the proposal for `voted_block`, kept so that the author can resend the proposal."""
    timed_out: TimedOutRound | None
    """The last round that timed out."""
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    lock: QuorumCertificate | None
    anchor: Header | None
    """The header of the block at the checkpoint, if it is known."""
    blocks: tuple[Block, ...]
    """The blocks above the checkpoint, parents first."""
    history: tuple[LeaderRecord, ...]
    """Records of the latest committed blocks up to the checkpoint."""


HotStuffRecord = Voted | TimedOutRound | CompactedState
"""Every record that a replica persists."""
