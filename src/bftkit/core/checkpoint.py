"""Checkpoints: summaries of the log up to a position, certified by a quorum (PBFT §4.3)."""

import msgspec

from bftkit.core.bounds import Digest, Number
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ZERO_DIGEST, digest_of
from bftkit.core.statement import Statement

CHECKPOINT_KIND = "checkpoint"
"""Statement kind of a checkpoint vote."""


class Checkpoint(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A summary of the log up to `position`. An engine reads only the position."""

    position: Number
    """Position in the epoch's log."""
    height: Number
    """Height of the last block that the log has decided."""
    log_root: Digest
    """Hash of that block, which covers all blocks before it."""

    @property
    def content(self) -> bytes:
        """The digest that a checkpoint vote signs."""
        # The position is missing here because the statement itself contains it.
        return digest_of("checkpoint", msgspec.structs.astuple(self)[1:])

    def statement(self) -> Statement:
        """Build the statement for a checkpoint vote.

        Returns:
            The statement that a member signs once its log has reached this position.
        """
        # The view is always 0. As in PBFT §4.3, a checkpoint message names no view, so the votes of members that are
        # in different views at the moment still form one certificate.
        return Statement(CHECKPOINT_KIND, 0, self.position, self.content)


class CheckpointCertificate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """A checkpoint with the signatures of a quorum.

    A certified checkpoint lets members truncate their logs, lets a lagging member skip ahead, and is included in view
    changes. An epoch's first checkpoint needs no certificate, because `EpochStart` contains that checkpoint.
    """

    checkpoint: Checkpoint
    certificate: QuorumCertificate | None

    @property
    def position(self) -> int:
        """Return the position of the checkpoint."""
        return self.checkpoint.position

    def matches_checkpoint(self) -> bool:
        """Check that the certificate belongs to the checkpoint, without verifying signatures.

        Returns:
            Whether a certificate is present and contains the checkpoint's statement.
        """
        return self.certificate is not None and self.certificate.statement == self.checkpoint.statement()


EMPTY_CHECKPOINT = Checkpoint(0, 0, ZERO_DIGEST)
"""The checkpoint of an empty log."""
