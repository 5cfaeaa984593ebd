"""An engine's log: the block at each position, with the proof that the position is decided.

Positions count from 1 in each epoch. They are not the heights of the chain, because a position may be empty, or hold a
block that the host skips, such as the rival of an earlier one.
"""

from bftkit.core.bounds import Digest, Number, Payload, Positive, WireStruct
from bftkit.core.certificate import QuorumCertificate


class BlockRef(WireStruct, frozen=True):
    """Identifies a block of the chain. Engines order these references, and the host sends the blocks themselves.

    To an engine, a reference is an opaque value. Compare and hash it as a whole. Every value is well-formed, because
    the block's hash follows from the three fields.

    Attributes:
        height: The block's height in the chain.
        parent_hash: The hash of the previous block.
        header_hash: The hash of the other fields of the block's header.
    """

    height: Number
    parent_hash: Digest
    header_hash: Digest


class CommitProof(WireStruct, frozen=True):
    """Proof that a position is decided, for members that did not receive the votes.

    A crash-tolerant engine has no certificate, because its members trust each other.

    Attributes:
        certificate: Signatures of the members whose votes decided the position.
        links: Data that connects the statement of the certificate to the block, in the engine's own encoding.
    """

    certificate: QuorumCertificate | None = None
    links: Payload = b""


class Commit(WireStruct, frozen=True):
    """A decided position. As an output, it appends the position to the log.

    An engine commits positions in order and without gaps, and as soon as it can, because every member waits for them.

    Attributes:
        position: The position in the log, counted from 1.
        block: The decided block, which a quorum has validated, or None for an empty position.
        proof: The proof of the decision, with which the host lets other members catch up.
    """

    position: Positive
    # PBFT §4.4: a new primary fills gaps between the proposals of earlier views with null requests.
    block: BlockRef | None
    proof: CommitProof
