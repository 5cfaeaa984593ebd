"""The messages that HotStuff replicas exchange, and the records that they persist.

A *block* is an ordered list of batches on top of a parent. Its id is the digest of its header, which contains all that
must be agreed on: round, height, parent, author and batches, but no signature. A *quorum certificate* (QC) is a quorum
of votes for one block id. A *timeout certificate* (TC) is a quorum of TIMEOUTs for one view, each with the round of the
newest QC that its signer knew (Jolteon, FC'22, §3).
"""

from typing import Annotated

from msgspec import Meta

from bftkit.core.block import VOTE_KIND, ChainedBlock, ChainedHeader, first_block, first_certificate, round_of
from bftkit.core.bounds import Digest, Number, Positive, Signature, WireStruct
from bftkit.core.certificate import QuorumCertificate, SchemeSignature
from bftkit.core.ids import MAX_MEMBERS, ReplicaIndex, digest_of
from bftkit.core.statement import SignedMessage, Statement
from bftkit_hotstuff.views import EndingView, last_round, view_of

PROPOSAL_KIND = "proposal"
TIMEOUT_KIND = "timeout"

MAX_BLOCKS = 16
"""Maximum number of blocks in one `Blocks` message.

Longer branches take several requests.
"""


# --- Blocks, HotStuff §4.1 and Jolteon §3 -----------------------------------------------------------------------------


GENESIS = first_block(0)
"""The first block of a group's first epoch."""

GENESIS_QC = first_certificate(0)
"""The QC of the genesis block."""


def timeout_statement(view: int, high_qc_round: int) -> Statement:
    """Return the statement for a TIMEOUT, which includes the round of the signer's newest QC (Jolteon Fig. 2)."""
    return Statement(TIMEOUT_KIND, last_round(view), 0, digest_of("hotstuff timeout", high_qc_round))


class TimeoutVote(WireStruct, frozen=True):
    """One member's signed TIMEOUT within a timeout certificate."""

    signer: ReplicaIndex
    high_qc_round: Number
    """Round of the newest QC that the signer knew."""
    signature: Signature


class TimeoutCertificate(WireStruct, frozen=True):
    """A quorum of TIMEOUT messages for one view, together with the highest QC reported in those messages."""

    view: EndingView
    votes: Annotated[tuple[TimeoutVote, ...], Meta(max_length=MAX_MEMBERS)]
    """The signed TIMEOUTs, sorted by signer."""
    high_qc: QuorumCertificate

    @property
    def round(self) -> int:
        """Return the round that the TC ends, which is the last round of its view."""
        return last_round(self.view)

    @property
    def high_qc_round(self) -> int:
        """Return the round of the newest QC that any signer reported."""
        return max(vote.high_qc_round for vote in self.votes)


# --- Messages ---------------------------------------------------------------------------------------------------------


class Proposal(SignedMessage, tag="proposal", frozen=True):
    """The leader's proposed block for a round.

    The block contains batch references rather than batch bodies.
    """

    block: ChainedBlock
    tc: TimeoutCertificate | None
    """The previous view's TC, or None if the block's parent is from the previous round."""
    signature: Signature = b""

    @property
    def round(self) -> int:
        """Return the round of the proposed block."""
        return self.block.round

    @property
    def view(self) -> int:
        """Return the view that contains `round`."""
        return view_of(self.round)

    def statement(self) -> Statement:
        """Return the statement that the leader signs."""
        return Statement(PROPOSAL_KIND, self.block.round, 0, self.block.header().id)


class Vote(SignedMessage, tag="vote", frozen=True):
    """A vote for a block, sent to the leader.

    A correct member votes only after storing the block's batches, and votes for at most one block per round.
    """

    round: Positive
    block: Digest
    """Id of the block."""
    share: SchemeSignature = b""
    """Signature share for schemes that cannot build QCs from `signature` (see `CertificateScheme`)."""
    signature: Signature = b""

    @property
    def view(self) -> int:
        """Return the view that contains `round`."""
        return view_of(self.round)

    def statement(self) -> Statement:
        """Return the statement that the voter signs."""
        return Statement(VOTE_KIND, self.round, 0, self.block)


class Timeout(SignedMessage, tag="timeout", frozen=True):
    """Notice that the sender has timed out and will no longer vote in the view."""

    view: EndingView
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    """The TC that started the view, or None if `high_qc` shows that the view has begun."""
    signature: Signature = b""

    def statement(self) -> Statement:
        """Return the statement that the sender signs."""
        return timeout_statement(self.view, round_of(self.high_qc))


class Certificates(WireStruct, tag="certificates", frozen=True):
    """The certificates that started the sender's round, sent to bring a lagging member up to date."""

    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None

    @property
    def round(self) -> int:
        """Return the round that these certificates allow a replica to enter."""
        return max(round_of(self.high_qc), self.tc.round if self.tc is not None else 0) + 1

    @property
    def view(self) -> int:
        """Return the view that contains `round`."""
        return view_of(self.round)


class FetchCertificates(WireStruct, tag="fetch-certificates", frozen=True):
    """A request for `Certificates`, which only a member in a later round or with a newer QC answers."""

    round: Positive
    """The sender's round."""
    high_qc_round: Number
    """Round of the sender's newest QC."""

    @property
    def view(self) -> int:
        """Return the view that contains `round`."""
        return view_of(self.round)


class FetchBlocks(WireStruct, tag="fetch-blocks", frozen=True):
    """A request for a certified block and its ancestors above a height."""

    block: Digest
    above: Number


class Blocks(WireStruct, tag="blocks", frozen=True):
    """The reply to `FetchBlocks`, with the requested block and its ancestors, newest first.

    The reply contains no blocks if the sender lacks the requested block.
    """

    block: Digest
    """Id of the requested block."""
    committed: Number
    """Height of the sender's last committed block."""
    blocks: Annotated[tuple[ChainedBlock, ...], Meta(max_length=MAX_BLOCKS)]


HotStuffMessage = Proposal | Vote | Timeout | Certificates | FetchCertificates | FetchBlocks | Blocks
"""Union of all HotStuff message types."""


# --- Records ----------------------------------------------------------------------------------------------------------


class Voted(WireStruct, tag="voted", frozen=True):
    """Record of a vote, persisted before the vote or this replica's own proposal is sent."""

    block: ChainedBlock
    tc: TimeoutCertificate | None
    """The TC in the block's proposal."""
    high_qc: QuorumCertificate | None
    """The replica's newest QC, or None if the block already contains that QC."""
    lock: QuorumCertificate | None
    """The QC of the locked block, or None under Jolteon's rules."""


class TimedOutView(WireStruct, tag="timed-out", frozen=True):
    """Record of a timeout and the current certificates, persisted before the TIMEOUT is sent."""

    view: int
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    lock: QuorumCertificate | None


class CompactedState(WireStruct, tag="snapshot", frozen=True):
    """Snapshot of the engine's persistent state, which replaces all earlier records at a stable checkpoint."""

    voted_round: int
    """Highest round in which the replica voted or timed out."""
    voted_block: bytes
    """Id of the last block that the replica voted for."""
    voted_tc: TimeoutCertificate | None
    """The TC in the proposal for `voted_block`, kept so that the author can resend the proposal."""
    timed_out: TimedOutView | None
    """The last view in which the replica timed out."""
    high_qc: QuorumCertificate
    tc: TimeoutCertificate | None
    lock: QuorumCertificate | None
    anchor: ChainedHeader | None
    """The header of the block at the checkpoint, if it is known."""
    blocks: tuple[ChainedBlock, ...]
    """The blocks above the checkpoint, parents first."""


HotStuffRecord = Voted | TimedOutView | CompactedState
"""Union of all persisted record types."""
