"""Entries of the commit log: the batches at each position, with the proof that they are decided."""

from hashlib import sha256

import msgspec

from bftkit.core.batch import Refs
from bftkit.core.bounds import Payload, Positive
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import digest_of

MIN_LOG_BYTES = 16 << 20
"""Lower bound for the log's size limit, whether that limit is configured or derived from free disk space."""


class CommitProof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Proof that a position is decided, for replicas that did not receive the votes.

    Crash-tolerant engines have no certificate, because a replica may trust any member of its group.
    """

    certificate: QuorumCertificate | None = None
    """Signatures of the members whose votes decided the position."""
    links: Payload = b""
    """Data that connects the statement of the certificate to the batches, in the engine's own encoding."""


class CommitEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A decided log position, with its batches and commit proof."""

    position: Positive
    refs: Refs
    """Batches in the order of their execution, or empty for a null request or an empty block."""
    proof: CommitProof


def extend_log_root(root: bytes, height: int, digest: bytes) -> bytes:
    """Append a batch to the hash chain of executed batches.

    Args:
        root: The previous log root.
        height: The batch's height.
        digest: The batch's digest.

    Returns:
        The SHA-256 of the root, the height as 8 big-endian bytes, and the digest.
    """
    # Root and height have fixed lengths, so no separators are needed between the parts.
    return sha256(root + height.to_bytes(8, "big") + digest).digest()


def extend_commit_hash(parent: bytes, entry: CommitEntry) -> bytes:
    """Return the commit hash after one more position.

    Unlike the log root, the commit hash covers empty positions, void references, reads, and the division of batches
    into positions. It omits the proof, which differs between members.

    Args:
        parent: The commit hash of the previous position.
        entry: The decided position.

    Returns:
        The 32-byte hash.
    """
    return digest_of("commit", (parent, entry.position, entry.refs))
