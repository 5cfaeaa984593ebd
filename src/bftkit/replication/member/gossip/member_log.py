"""Expose a member's log to the gossip server."""

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.merkle import MerkleRoot
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.epoch_chain import EpochTransition
from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.egress import Egress
from bftkit.replication.member.gossip.messages import CommitRun, SignedRoot
from bftkit.replication.member.gossip.server import SUPPLY_POSITIONS
from bftkit.replication.replica.replica import Replica
from bftkit.replication.replica.sync.commit_log import NO_STATE, CommitLog
from bftkit.replication.replica.sync.serving import fit_one_message


class MemberLog:
    """A stateless `ServedLog` backed by a replica."""

    def __init__(self, context: MemberContext, replica: Replica, egress: Egress) -> None:
        self._context = context
        self._replica = replica
        self._egress = egress
        self.commits: CommitLog = replica.commits

    @property
    def transitions(self) -> tuple[EpochTransition, ...]:
        """The epoch transitions that this member has made durable."""
        return self._replica.transitions[: self._context.settings.epoch]

    @property
    def stable(self) -> CheckpointCertificate:
        """Return the stable checkpoint."""
        return self._replica.checkpoints.stable

    @property
    def snapshots(self) -> Sequence[tuple[CheckpointCertificate, MerkleRoot]]:
        """The durable snapshots, newest first."""
        return list(filter(None, (self._replica.serving.snapshot, self._replica.serving.older_snapshot)))

    @property
    def signed_root(self) -> SignedRoot | None:
        """The newest certificate for roots that were signed on request in this epoch, if any."""
        signed, epoch = self._replica.requested_roots.signed, self._replica.settings.epoch
        return SignedRoot(epoch, signed.certificate) if signed and signed.certificate else None

    def why_unavailable(self) -> str:
        """Return why this replica must not serve its log, or an empty string if the log is available."""
        if not self._context.settings.has_vote:
            return "it has no vote"
        return self._replica.halted or (NO_STATE if self.commits.lacks_state else "")

    def runs(self, epoch: int, after: int, last: int) -> Iterator[CommitRun]:
        """Yield commit runs that cover the positions in `(after, last]`.

        Commit runs from the current epoch are signed if that epoch is crash-tolerant.
        """
        settings = self._context.settings
        while entries := self.commits.after(after, min(SUPPLY_POSITIONS, last - after)):
            run = CommitRun(epoch, fit_one_message(entries))
            if epoch == settings.epoch and settings.spec.fault_model is FaultModel.CRASH:
                signature = self._egress.sign_batch(settings, run.statement(settings.domain))
                run = replace(run, signer=settings.own, signature=signature)
            after = run.entries[-1].position
            yield run

    def body_ref(self, digest: bytes) -> BatchRef | None:
        """Return the batch reference for `digest`, or None if the body is not stored."""
        return self._replica.bodies.ref_of(digest)
