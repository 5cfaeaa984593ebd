"""Entries of the commit log: the batches at each position, with the proof that they are decided."""

from hashlib import sha256

import msgspec

from bftkit.core.batch import Refs
from bftkit.core.bounds import Payload, Positive
from bftkit.core.certificate import QuorumCertificate


class CommitProof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Proof that a position is decided, for members that did not receive the votes.

    A crash-tolerant engine has no certificate, because its members trust each other.
    """

    certificate: QuorumCertificate | None = None
    """Signatures of the members whose votes decided the position."""
    links: Payload = b""
    """Data that connects the statement of the certificate to the batches, in the engine's own encoding."""


class CommitEntry(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A decided log position, with its batches and commit proof."""

    position: Positive
    refs: Refs
    """Batches in their order, or empty for a null request or an empty block."""
    proof: CommitProof


def extend_log_root(root: bytes, height: int, digest: bytes) -> bytes:
    """Append a batch to the hash chain of decided batches.

    Args:
        root: The previous log root.
        height: The batch's height.
        digest: The batch's digest.

    Returns:
        The SHA-256 of the root, the height as 8 big-endian bytes, and the digest.
    """
    # Root and height have fixed lengths, so no separators are needed between the parts.
    return sha256(root + height.to_bytes(8, "big") + digest).digest()
