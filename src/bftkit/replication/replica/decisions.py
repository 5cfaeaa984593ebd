"""Log decided positions and pass them to the application in order."""

from dataclasses import dataclass

from msgspec.structs import replace

from bftkit.core.batch import BatchRef
from bftkit.core.log import CommitEntry
from bftkit.protocol.reconfig.commands import ChangeState
from bftkit.protocol.reconfig.epoch_chain import epoch_at
from bftkit.replication.replica.batching.body_index import BodyIndex
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.batching.mempool import Mempool
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.epochs.epoch_end import EpochEnd
from bftkit.replication.replica.records import RecordKind
from bftkit.replication.replica.sync.checkpoints import Checkpoints, PendingSnapshots
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.log_budget import LogBudget
from bftkit.replication.replica.sync.requested_roots import RequestedRoots


@dataclass(eq=False)
class Decisions:
    """Logs commits from the engine or from peers, and schedules their execution."""

    _context: ReplicaContext
    _commits: CommitLog
    _bodies: BodyIndex
    _mempool: Mempool
    _dissemination: Dissemination
    _epoch_end: EpochEnd
    _pending_snapshots: PendingSnapshots
    _budget: LogBudget
    _checkpoints: Checkpoints
    _roots: RequestedRoots

    def __post_init__(self) -> None:
        self._old_reads = {ref.digest for ref in self._bodies.held if ref.reads}
        """Digests of read batches recovered from the log.

        These are not answered; waiting clients resend their reads.
        """
        self._contained: frozenset[BatchRef] = frozenset()
        """Batches whose bodies were damaged, but whose effects the recovered state contains."""

    def skip_damaged(self, height: int, changes: ChangeState) -> bool:
        """Stop waiting for the missing bodies of batches that the recovered state contains.

        Args:
            height: The height of the recovered state.
            changes: The pending reconfigurations in that state.

        Returns:
            Whether there are such batches.
        """
        commits, epoch = self._commits, self._context.settings.epoch
        missing = [ref for at, ref in commits.unexecuted() if at <= height and not self._bodies.holds(ref)]
        if controls := [ref for ref in missing if ref.control and ref.epoch == epoch]:
            if changes.epoch == epoch and height <= commits.height:
                self._epoch_end.continue_after(height, changes)
            else:
                # The handoff needs the request that ended the epoch, which the state no longer contains.
                missing = [ref for ref in missing if ref not in controls]
        self._contained = frozenset(missing)
        return bool(missing)

    def is_ready(self, ref: BatchRef) -> bool:
        """Return whether a decided batch can be passed to the application."""
        return self._bodies.holds(ref) or ref in self._contained

    def decide(self, entry: CommitEntry) -> None:
        """Log the next commit and schedule its execution.

        The commit may come from the local engine or from a peer.
        """
        refs = self._commits.add(entry, self._context.append(RecordKind.COMMIT, entry, barrier=False))
        self._budget.on_decided(refs)
        self._dissemination.on_decided(entry, refs)
        self.execute_ready()

    def execute_ready(self) -> None:
        """Pass decided batches to the application in order, stopping at the first missing body."""
        commits, settings = self._commits, self._context.settings
        while (refs := commits.next_refs) is not None:
            held = 0
            while held < len(refs) and self.is_ready(refs[held]):
                held += 1
            # If the epoch ends within the available batches, the missing batches after them are not needed.
            if held < len(refs) and not self._epoch_end.lies_within(refs[:held]):
                return
            self._epoch_end.follow(refs)
            position, epoch = commits.next_position, settings.epoch
            epoch = epoch if position > settings.start else epoch_at(self._context.transitions, position)
            trusted = self._context.trusts_members(epoch)
            stable = self._checkpoints.stable.position
            # After a restart, states older than the stable checkpoint are never certified. Save this state instead.
            is_overdue = position == stable and self._pending_snapshots.has_before(stable)
            execute = commits.execute_next(self._budget.schedule(), epoch, trusted, stable, is_overdue=is_overdue)
            execute = self._roots.accept(execute, settings, self._context.now)
            if execute.snapshot:
                self._pending_snapshots.add(execute.position)
            self._mempool.on_executing(self._context.now, execute.refs + execute.reads)
            if execute.reads:
                # A missing read batch must not delay commands. The members that voted for it have the body and will
                # answer.
                reads = (ref for ref in execute.reads if self._bodies.holds(ref) and ref.digest not in self._old_reads)
                execute = replace(execute, reads=tuple(reads))
            self._context.emit(execute)
