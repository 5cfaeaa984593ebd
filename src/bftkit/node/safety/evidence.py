"""Keep evidence of equivocation in memory, for the node's status. The audit log has the durable copy."""

from bftkit.client.status.node_status import HeldEvidence
from bftkit.core.votes import Evidence
from bftkit.protocol.reconfig.commands import evidence_problem
from bftkit.replication.replica.settings import ReplicaSettings


class EvidenceStore:
    """Holds the first conclusive evidence against each member's current key."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self._settings = settings
        """The epoch of the outputs being performed. The replica itself may already be in the next epoch."""
        self._by_key: dict[bytes, HeldEvidence] = {}

    def add(self, evidence: Evidence) -> bool:
        """Store evidence that the replica found in the current epoch, or return False if it is inconclusive."""
        settings = self._settings
        if evidence_problem(evidence, settings.spec.signing):
            return False
        key = settings.membership.public_key(evidence.signer)
        self._by_key.setdefault(key, HeldEvidence(settings.epoch, evidence))
        return True

    def enter(self, settings: ReplicaSettings) -> None:
        """Enter an epoch, and discard the evidence against keys that it does not list."""
        self._settings = settings
        keys = {member.public_key for member in settings.membership.replicas}
        self._by_key = {key: held for key, held in self._by_key.items() if key in keys}

    def report(self) -> tuple[HeldEvidence, ...]:
        """Return the stored evidence, oldest first."""
        return tuple(self._by_key.values())
