"""Apply the reconfiguration commands in the log until the epoch ends (phases PREPARE and SEAL)."""

from collections.abc import Sequence
from dataclasses import dataclass

from bftkit.core.batch import BatchRef
from bftkit.core.checkpoint import Checkpoint
from bftkit.protocol.reconfig.change import ChangeRequest, keeps_final_state
from bftkit.protocol.reconfig.commands import AnyControl, ChangeState, ChangeStateMachine, OpenChange
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.epoch_timer import arm_epoch_timer
from bftkit.replication.replica.epochs.readiness import Readiness
from bftkit.replication.replica.reports import (
    ChangeReport,
)
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.serving import SyncServer


@dataclass(eq=False)
class EpochEnd:
    """Tracks the position at which the current epoch ends, and the request that ends it."""

    _context: ReplicaContext
    _host: EngineHost
    _commits: CommitLog
    _bodies: BodyIndex
    _changes: ChangeStateMachine
    _readiness: Readiness
    _serving: SyncServer

    def __post_init__(self) -> None:
        self.enter_epoch()

    def enter_epoch(self) -> None:
        """Reset the state for a new epoch."""
        self.position: int | None = None
        """Last position of this epoch, or None until the log contains its end."""
        self.request: ChangeRequest | None = None
        """The request that ended this epoch, or None while the epoch is open."""
        self._followed = 0
        """Height up to which the reconfiguration state was taken from the application instead of the log."""

    def continue_after(self, height: int, changes: ChangeState) -> None:
        """Adopt the reconfiguration state at `height`, because a control batch up to that height was damaged."""
        self._changes.restart(changes)
        self._followed = height

    @property
    def takes_commits(self) -> bool:
        """Return whether the epoch still accepts commits."""
        return self.position is None

    def resume(self) -> None:
        """Resume a pending reconfiguration found in the recovered log or an installed snapshot."""
        if self.position is None and self._changes.open is not None:
            self._readiness.begin_change()

    def follow(self, refs: Sequence[BatchRef]) -> None:
        """Apply the control commands in the next position to execute, and end the epoch if a command requires it.

        Every replica applies them at the same height, so all of them end the epoch at the same batch.
        """
        position, height = self._commits.next_position, self._commits.next_height
        if position <= self._context.settings.start:
            return  # a position of an earlier epoch, executed again after a restart
        changes = self._changes
        for offset, ref in enumerate(refs):
            before = changes.open
            if changes.take(height + offset, self._command(height + offset, ref) if ref.control else None):
                self._end(position, height + offset, before)
                return
            if changes.open is not before:
                self._readiness.begin_change()

    def lies_within(self, refs: Sequence[BatchRef]) -> bool:
        """Return whether the epoch ends within `refs`, a prefix of the batches in the next position to execute.

        The batches after the end are then not needed, and members in the next epoch may have discarded them already.
        """
        if self._commits.next_position <= self._context.settings.start:
            return False
        changes = ChangeStateMachine(self._changes.state)
        return any(
            changes.take(height, self._command(height, ref) if ref.control else None)
            for height, ref in enumerate(refs, self._commits.next_height)
        )

    def _command(self, height: int, ref: BatchRef) -> AnyControl | None:
        is_ignored = height <= self._followed or self._context.settings.skips_batch(height)
        return None if is_ignored else self._bodies.commands.get(ref.digest)

    def skip_to(self, checkpoint: Checkpoint) -> None:
        """Skip the log ahead to the start of a later epoch whose state has not been installed yet."""
        self._bodies.forget_commits(self._commits.skip_to_checkpoint(checkpoint))

    def _end(self, position: int, height: int, change: OpenChange | None) -> None:
        """End the epoch at `height`.

        Batches that the engine committed after that height have no effect.
        """
        if change is None:
            raise ValueError(f"cannot end the epoch at height {height} without a pending reconfiguration")
        settings = self._context.settings
        self._bodies.forget_commits(self._commits.truncate_at_epoch_end(position, height))
        self.request, self.position = change.request, position
        self._commits.keep_state_at_end(keeps_final_state(settings.genesis.config, change.change.config))
        # From here on this replica signs nothing in the old epoch but the transition.
        self._host.close_epoch()
        self._context.emit(ChangeReport(f"epoch {settings.epoch} ended at height {height}"))
        self._serving.send_last_commits()
        arm_epoch_timer(self._context)
