"""Checkpoints: summaries of the log up to a position, certified by a quorum (PBFT §4.3)."""

from bftkit.core.bounds import Digest, Number, WireStruct
from bftkit.core.certificate import QuorumCertificate, certificate_problem
from bftkit.core.ids import ZERO_DIGEST, digest_of
from bftkit.core.quorum import Quorum
from bftkit.core.statement import Statement

CHECKPOINT_KIND = "checkpoint"
"""Statement kind of a checkpoint vote."""


class Checkpoint(WireStruct, frozen=True):
    """A summary of the log up to `position`. It is *stable* once a quorum has signed it.

    The host creates and certifies checkpoints. An engine reads the position, and may pass a stable checkpoint on as
    proof that the earlier positions are decided, as PBFT does in a view change.

    Attributes:
        position: The last position that the checkpoint covers.
        height: Height of the last block that the log has ordered.
        block_hash: Hash of that block, which covers all blocks before it.
        certificate: The signatures of a quorum. Of the stable checkpoints, only `INITIAL_CHECKPOINT` has none.
    """

    position: Number
    height: Number
    block_hash: Digest
    certificate: QuorumCertificate | None = None

    def statement(self) -> Statement:
        """Build the statement for a checkpoint vote.

        Returns:
            The statement that a member signs once its log has reached this position.
        """
        # The view is always 0. As in PBFT §4.3, a checkpoint message names no view, so the votes of members that are
        # in different views at the moment still form one certificate.
        return Statement(CHECKPOINT_KIND, 0, self.position, digest_of("checkpoint", (self.height, self.block_hash)))


INITIAL_CHECKPOINT = Checkpoint(0, 0, ZERO_DIGEST)
"""The stable checkpoint from which the log of every epoch starts."""


def checkpoint_problem(checkpoint: Checkpoint, quorum: Quorum) -> str | None:
    """Check that a checkpoint from a peer is stable. The caller must still verify the signatures.

    Args:
        checkpoint: The checkpoint to validate.
        quorum: The group's voting powers.

    Returns:
        An error message, or None if the checkpoint is the initial one or has a well-formed certificate.
    """
    certificate = checkpoint.certificate
    if certificate is None or checkpoint.position == 0:
        return None if checkpoint == INITIAL_CHECKPOINT else "a checkpoint is neither certified nor the initial one"
    if certificate.statement != checkpoint.statement():
        return "the certificate of a checkpoint is for another checkpoint"
    return certificate_problem(certificate, quorum)
