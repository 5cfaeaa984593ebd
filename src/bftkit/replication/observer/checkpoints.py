"""Match an observer's executed checkpoints with the members' certificates, which may arrive in either order."""

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate

KEPT = 64
"""Maximum number of unmatched local checkpoints, and likewise of unmatched certificates."""


class ComparedCheckpoints:
    """An observer's stable checkpoint, and the later checkpoints and certificates that are still unmatched."""

    def __init__(self, stable: CheckpointCertificate) -> None:
        self.stable: CheckpointCertificate = stable
        """The newest certificate that the state has matched."""
        self.newest: int = stable.position
        """Position of the newest certificate received."""
        self._own: dict[int, Checkpoint] = {}
        self._certified: dict[int, CheckpointCertificate] = {}

    def recover(self, certificate: CheckpointCertificate) -> None:
        """Restore a stable checkpoint from the log. The newest checkpoint is compared again after replay."""
        if certificate.position > self.stable.position:
            self.stable, self.newest = certificate, max(self.newest, certificate.position)
            self._certified = {certificate.position: certificate}

    def add_own(self, checkpoint: Checkpoint) -> None:
        """Add a checkpoint that the observer computed by executing the log."""
        self._own[checkpoint.position] = checkpoint
        self._certified = {at: each for at, each in self._certified.items() if at >= checkpoint.position}
        if len(self._own) > KEPT:
            del self._own[min(self._own)]

    def add_certificate(self, certificate: CheckpointCertificate) -> None:
        """Add a verified certificate."""
        self.newest = max(self.newest, certificate.position)
        if len(self._certified) >= KEPT:
            del self._certified[max(self._certified)]  # an observer that lags reaches the oldest ones first
        self._certified[certificate.position] = certificate

    def forget_above(self, position: int) -> None:
        """Discard the certificates for positions above `position`."""
        self._certified = {at: each for at, each in self._certified.items() if at <= position}

    def take_pair(self, position: int) -> tuple[Checkpoint, CheckpointCertificate] | None:
        """Remove and return the local checkpoint and the certificate at `position`; None unless both are present."""
        if position in self._own and position in self._certified:
            return self._own.pop(position), self._certified.pop(position)
        return None
