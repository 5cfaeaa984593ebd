"""Pair the checkpoints that an observer has executed with the certificates of the members; either may come first."""

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate

KEPT = 64
"""Most checkpoints that wait for their certificate, and most certificates that wait for the execution."""


class ComparedCheckpoints:
    """The stable checkpoint of an observer, and the later ones that are not compared yet."""

    def __init__(self, stable: CheckpointCertificate) -> None:
        self.stable: CheckpointCertificate = stable
        """The newest certificate that the state has matched."""
        self.newest: int = stable.position
        """Position of the newest certificate received."""
        self._own: dict[int, Checkpoint] = {}
        self._certified: dict[int, CheckpointCertificate] = {}

    def recover(self, certificate: CheckpointCertificate) -> None:
        """Take a checkpoint that was stable before a restart. The last one is compared again."""
        if certificate.position > self.stable.position:
            self.stable, self.newest = certificate, max(self.newest, certificate.position)
            self._certified = {certificate.position: certificate}

    def add_own(self, checkpoint: Checkpoint) -> None:
        """Add the roots of an executed position."""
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
        """Discard the certificates of later positions."""
        self._certified = {at: each for at, each in self._certified.items() if at <= position}

    def take_pair(self, position: int) -> tuple[Checkpoint, CheckpointCertificate] | None:
        """Remove and return the own checkpoint and the certificate of a position, if both are here."""
        if position in self._own and position in self._certified:
            return self._own.pop(position), self._certified.pop(position)
        return None
