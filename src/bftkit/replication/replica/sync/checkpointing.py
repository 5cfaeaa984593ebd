"""The checkpoint protocol (PBFT §4.3): vote, stabilize checkpoints, save snapshots and trim the log."""

from dataclasses import dataclass

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.merkle import MerkleRoot
from bftkit.protocol.reconfig.epoch_chain import links_to
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.commit_gate import CommitGate
from bftkit.replication.replica.inputs import SnapshotInstalled, SnapshotSaved
from bftkit.replication.replica.messages import CheckpointVote, FetchState
from bftkit.replication.replica.outputs import SaveSnapshot, Trim
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.reports import (
    CaughtUpReport,
    DivergedReport,
    DivergedState,
    StableReport,
)
from bftkit.replication.replica.sync.checkpoints import Checkpoints, PendingSnapshots, report_divergence
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.log_budget import LogBudget
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.sync.serving import SyncServer
from bftkit.replication.replica.sync.timers import arm_progress

BACKOFF_RESET_MS = 24 * 3_600_000
"""Time without a request, after a peer's wait for a snapshot has ended, that resets the peer's backoff."""


@dataclass(eq=False)
class Checkpointing:
    """Signs and certifies checkpoints, schedules snapshots, and trims the log."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _checkpoints: Checkpoints
    _pending_snapshots: PendingSnapshots
    _peers: Peers
    _serving: SyncServer
    _dissemination: Dissemination
    _gate: CommitGate
    _budget: LogBudget

    def __post_init__(self) -> None:
        self._snapshot_due: CheckpointCertificate | None = None
        """Checkpoint whose snapshot is to be saved at the end of this step."""
        self._logged_ahead = 0
        """Position of the last certificate that was logged ahead of execution since startup."""
        self._needed_from = 0
        """Index of the first log record needed to recover from the second-newest snapshot, or 0 if unknown."""
        self.wanted: int = 0
        """Position of the checkpoint at which this replica needs a snapshot."""
        self._requested: dict[str, tuple[int, int]] = {}
        """For each peer: how many snapshots it has triggered, and the earliest time at which it may trigger another."""

    # -- votes ----------------------------------------------------------------------------------------------------

    def vote(self, checkpoint: Checkpoint) -> None:
        """Sign and broadcast a vote for a checkpoint that this replica has executed."""
        position, stable, vote = checkpoint.position, self._checkpoints.stable, CheckpointVote(checkpoint)
        if position < stable.position:
            return
        if position == stable.position:
            # Executed again after a restart.
            if vote.checkpoint != stable.checkpoint:
                self._halt_at(vote.checkpoint, stable.checkpoint)
            else:
                self.save_stable_state()  # the previous run ended before this snapshot was durable
            return
        self._checkpoints.store_own_vote(vote)
        # Once the epoch has ended, the roots only serve to compare this state with the certified one.
        if not self._host.guard.epoch_closed:
            self._host.broadcast_signed(vote)
            arm_progress(self._context)

    def on_vote(self, sender: ReplicaIndex, message: CheckpointVote) -> None:
        """Count a vote, and report a divergence if its checkpoint can no longer reach a quorum."""
        certificate, accusation = self._checkpoints.on_vote(sender, message)
        if accusation is not None:
            self._host.report_misbehaviour(accusation)
        if certificate is not None:
            self.on_certificate(certificate)
        position = message.checkpoint.position
        own = self._checkpoints.own_checkpoint(position)
        if own is not None and not self._checkpoints.may_become_stable(position):
            report_divergence(self._context, self._checkpoints, own.height)

    # -- stable checkpoints ---------------------------------------------------------------------------------------

    def on_certificate(self, certificate: CheckpointCertificate) -> None:
        """Mark a certified checkpoint as stable, or start catching up if this replica has not reached it."""
        position = certificate.position
        if position <= self._checkpoints.stable.position or self._context.halted:
            return
        if position > self._commits.executed:
            self._note_ahead(certificate)
            if position > self._commits.position:
                signers = certificate.certificate.signers if certificate.certificate else ()
                self._peers.fetch_up_to(position, signers)
            return
        own = self._checkpoints.own_checkpoint(position)
        if own is not None and own != certificate.checkpoint:
            if self._gate.certified is not None:
                return  # the log or the certificate may be invalid, and the handoff shows which
            # Log the certificate, so that the replica compares its state again after a restart, before it votes.
            self._context.append(RecordKind.STABLE, certificate, barrier=False)
            self._halt_at(own, certificate.checkpoint)
            return
        self._mark_stable(certificate)
        self._context.emit(StableReport(f"position {position}, height {certificate.checkpoint.height}", certificate))
        self._host.queue(CheckpointStable(self._context.now, certificate))
        self._save_state(certificate)

    def _note_ahead(self, certificate: CheckpointCertificate) -> None:
        """Store a checkpoint certificate for a position that has not been executed yet.

        If a snapshot is overdue, the oldest such certificate is also logged.

        Peers send only their newest certificate, which a lagging replica that restarts often might never reach.
        """
        self._checkpoints.note_ahead(certificate)
        oldest = self._checkpoints.ahead[0]
        if oldest.position != self._logged_ahead and self._pending_snapshots.has_before(oldest.position):
            self._logged_ahead = oldest.position
            self._context.append(RecordKind.AHEAD, oldest, barrier=False)

    def on_executed(self) -> None:
        """Stabilize any certified checkpoint that execution has now reached."""
        for certificate in self._checkpoints.ahead:
            if certificate.position <= self._commits.executed:
                self.on_certificate(certificate)

    def _mark_stable(self, certificate: CheckpointCertificate) -> None:
        """Mark a checkpoint as stable and append its certificate to the log.

        On a learner, the record supersedes all earlier step records, because a learner has no votes to preserve.
        """
        self._checkpoints.mark_stable(certificate)
        if self._gate.certified is None:
            self._commits.certify(certificate.checkpoint)
        self._context.renew_incarnations()
        is_learner = not self._context.settings.has_vote
        self._context.append(RecordKind.STABLE, certificate, barrier=False, replaces_earlier=is_learner)

    def _halt_at(self, own: Checkpoint, certified: Checkpoint) -> None:
        reason = f"the state at position {own.position} differs from the one that a quorum certified"
        self._context.stop(DivergedReport(reason, DivergedState(own, certified)))

    # -- snapshots ------------------------------------------------------------------------------------------------

    def save_stable_state(self) -> None:
        """Save a snapshot at the stable checkpoint or the start of the epoch, if its state is still retained."""
        self._save_state(self._checkpoints.stable)

    def _save_state(self, certificate: CheckpointCertificate) -> None:
        last = self._pending_snapshots.take_through(certificate.position)
        if last == certificate.position:
            self._commits.resume_snapshot_schedule()
            self._snapshot_due = certificate
        elif last is not None:
            self._commits.snapshot_every_checkpoint()  # only older states were retained: take another one soon

    def on_fetch_state(self, sender: ReplicaIndex, message: FetchState) -> None:
        """Offer a snapshot to a peer that has no state.

        If the peer cannot use the latest snapshot, the state at the stable checkpoint is saved, because an idle group
        would never take a snapshot otherwise. The peer receives the new offer when it repeats its request.
        """
        commits, held, stable = self._commits, self._serving.snapshot, self._checkpoints.stable
        is_too_old = held is None or held[0].position < message.position
        if is_too_old and 0 < message.position <= stable.position:
            if stable.position <= commits.executed and self._grants_snapshot(sender):
                self._snapshot_due = stable
            return
        self._serving.offer_state(sender)

    def cover_damage(self, height: int) -> None:
        """Take a snapshot at or above `height` soon, even in an idle group.

        Until then, neither this replica nor a lagging peer could rebuild the state if a batch is damaged in every log.
        """
        commits = self._commits
        self.wanted = (commits.position // commits.interval + 1) * commits.interval
        commits.want_snapshot(height)

    def _grants_snapshot(self, peer: ReplicaIndex) -> bool:
        context, name = self._context, self._context.settings.membership.name(peer)
        count, allowed_at = self._requested.get(name, (0, context.now))
        if context.now >= allowed_at + BACKOFF_RESET_MS:
            count = 0
        # Back off exponentially: a Byzantine peer could otherwise replace each snapshot that a correct one is fetching.
        if context.now >= allowed_at:
            self._requested[name] = count + 1, context.now + (context.settings.tuning.sync_grace_ms << count)
        return context.now >= allowed_at

    def approach_wanted(self) -> None:
        """Propose an empty batch to advance an idle log towards the checkpoint at which a snapshot is needed."""
        if self._context.settings.has_vote and not self._dissemination.has_own_undecided:
            self._dissemination.order_empty()

    def end_step(self) -> None:
        """Emit `SaveSnapshot` if a snapshot became due during this step."""
        if self._snapshot_due is not None:
            # After the engine's records: a replica that restarts from this snapshot needs what the engine knew then.
            self._context.emit(
                SaveSnapshot(self._snapshot_due, links_to(self._context.transitions, self._snapshot_due))
            )
            self._snapshot_due = None

    def on_snapshot_saved(self, event: SnapshotSaved) -> None:
        """Start serving a saved snapshot to peers, and trim the log that precedes it."""
        self.note_snapshot(event.certificate, event.head)
        self.trim(event.certificate.position)

    def note_snapshot(self, certificate: CheckpointCertificate, head: MerkleRoot) -> None:
        """Start serving a durable snapshot to peers."""
        self._serving.add_snapshot(certificate, head)
        self._commits.note_snapshot(head.size)

    def restart_from(self, certificate: CheckpointCertificate, head: MerkleRoot, needed_from: int) -> None:
        """Register the snapshot found at startup, which needs the log from index `needed_from` onwards.

        This becomes the older snapshot when the next is saved. Otherwise a replica that saves only one snapshot per run
        would never trim its log.
        """
        self.note_snapshot(certificate, head)
        self._needed_from = needed_from

    def continue_from(self, event: SnapshotInstalled) -> None:
        """Continue from an installed snapshot, which becomes the stable checkpoint unless a later one is stable.

        That can happen if the state was lost. Execution then leads to the stable checkpoint, as after a restart.
        """
        commits, certificate, position = self._commits, event.certificate, event.certificate.position
        is_newest = position >= self._checkpoints.stable.position
        if position > commits.position:
            commits.reset(certificate.checkpoint)
        else:
            # The engine has committed as far in the meantime: keep the log, and execute from the snapshot on.
            commits.skip_execution_to(position)
            commits.certified_height = certificate.checkpoint.height
        if is_newest:
            self._mark_stable(certificate)
        # Pending snapshots above this position stay: one of them may become stable next.
        self._pending_snapshots.take_through(position)
        commits.resume_snapshot_schedule()
        self.note_snapshot(certificate, event.head)
        self._host.queue(
            CaughtUp(self._context.now, commits.position, self._dissemination.on_snapshot_installed(), None)
        )
        if is_newest:
            self._host.queue(CheckpointStable(self._context.now, certificate))
        self._context.emit(CaughtUpReport(f"installed the snapshot at position {position}", certificate))
        self.trim(position)

    def trim(self, position: int) -> None:
        """Discard the commits and batch bodies that a durable snapshot at `position` makes obsolete.

        The most recent positions stay, so that a member that was absent briefly needs no snapshot.
        The log also keeps what the older snapshot needs, in case the newest one is damaged.
        """
        kept_from = self._budget.kept_from(position)
        self._commits.trim(kept_from)
        self._dissemination.trim(kept_from)
        oldest, needed = self._commits.oldest_record, self._context.needed_from
        needed = needed if oldest is None else min(oldest, needed)
        below, self._needed_from = self._needed_from, self._dissemination.rewrite_old_bodies(needed)
        if below:
            self._context.emit(Trim(below))
