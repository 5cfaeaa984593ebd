"""Check for a disk rollback before this replica starts voting."""

from dataclasses import dataclass

import msgspec

from bftkit.core.engine import EngineStatus
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.engine_io import EngineHost
from bftkit.replication.replica.epochs.epoch_timer import EPOCH_TIMER
from bftkit.replication.replica.epochs.transition import NextEpoch
from bftkit.replication.replica.messages import PeerStatus
from bftkit.replication.replica.reports import (
    RollbackReport,
)
from bftkit.replication.replica.rollback.incarnation import NO_MARK, ProgressMark
from bftkit.replication.replica.rollback.tracker import IncarnationTracker
from bftkit.replication.replica.sync.checkpoints import Checkpoints
from bftkit.replication.replica.sync.peers import Peers

AWAITS_WITNESSES = "confirmations that this is its first log"
"""Status text for a replica that started with an empty log and is waiting for witnesses."""

MARKS_TIMER = "replica/marks"
"""Timer that logs the peers' newest progress marks."""

RECORDS_PER_POSITION = 8
"""Maximum number of records that `MARKS_TIMER` logs between two decisions.

A Byzantine member can sign new marks forever, and an idle group never trims its log.
"""


@dataclass(eq=False)
class RollbackDetector:
    """Detects a disk rollback by comparing this replica's log with the progress marks that members echo."""

    _context: ReplicaContext
    _host: EngineHost
    _incarnations: IncarnationTracker
    _checkpoints: Checkpoints
    _peers: Peers
    _next_epoch: NextEpoch

    def __post_init__(self) -> None:
        self._position = self._records = 0
        """The position at which `MARKS_TIMER` last fired, and how many records it has logged there."""

    def on_peer_status(self, sender: ReplicaIndex, message: PeerStatus) -> None:
        """Check the progress marks in a peer's status, then pass the status to `Peers`."""
        settings, incarnations = self._context.settings, self._incarnations
        if sender == settings.own:
            return
        name = settings.membership.name(sender)
        # Look at the marks first: a replica that lost votes must not even answer.
        if (echoed := message.receiver_mark) is not None:
            if echoed.epoch < self._context.joined_in:
                echoed = NO_MARK  # signed before this replica left the group and returned with a new log
            if not incarnations.covers(echoed):
                # Log why this replica stops: any vote, even after a restart, could contradict a lost one.
                incarnations.stop_voting(echoed)
                self._context.append_incarnations(barrier=True)
                self._stop(f"{name} proved", echoed)
                return
            incarnations.confirm(name, echoed)
        if message.mark is not None:
            self._store_mark(sender, name, message.mark)
        # Check after every status, because a new epoch may require fewer confirmations.
        is_first_vote = incarnations.awaits_witnesses
        if incarnations.end_wait(settings):
            if is_first_vote:
                self._context.append_incarnations()  # the next run need not wait for witnesses
            self._start_voting()
        self._peers.on_status(sender, message)

    def _store_mark(self, sender: ReplicaIndex, name: str, mark: ProgressMark) -> None:
        """Store a peer's progress mark.

        Reply immediately if the mark is new or contradicts the stored mark.
        """
        is_first = name not in self._incarnations.peer_marks
        if is_first and mark.epoch < self._context.settings.epoch:
            return  # the sender may have missed its removal, and this mark would contradict the log of its return
        if not self._incarnations.store_mark(name, mark):
            # The sender's disk was emptied or rolled back: return the stored mark, so that the sender stops.
            self._peers.send_status(sender)
        elif is_first:
            # The sender counts this replica as a witness when it gets the mark back, so no crash may lose it.
            self._context.append_incarnations(barrier=True)
            self._peers.send_status(sender)
        elif self._incarnations.has_unlogged_marks:
            self._context.arm(MARKS_TIMER, self._context.settings.tuning.progress_ms)

    def on_timer(self) -> None:
        """Log the peers' newest progress marks, so that this replica still has them after a restart."""
        if (position := self._peers.own_status().position) != self._position:
            self._position, self._records = position, 0
        if self._incarnations.has_unlogged_marks and self._records < RECORDS_PER_POSITION:
            self._records += 1
            self._context.append_incarnations()

    def resume(self) -> None:
        """Resume rollback detection at startup.

        If a previous incarnation detected a rollback, the replica stops again. If the log is new, its identity is
        persisted.
        """
        if self._incarnations.lost_mark is not None:
            self._stop("a previous run found", self._incarnations.lost_mark)
        elif self._incarnations.awaits_witnesses:
            # Peers must not store the identity of a log that a crash could lose.
            self._context.append_incarnations(barrier=True)

    def waiting_for_marks(self, status: EngineStatus) -> EngineStatus:
        """Return a copy of `status` that lists the members that have yet to echo this replica's progress mark."""
        settings, lacks_mark_from = self._context.settings, self._incarnations.lacks_mark_from
        missing = tuple(peer for peer in settings.other_members if lacks_mark_from(settings.membership.name(peer)))
        what = "members to confirm that its disk was not rolled back"
        if self._incarnations.awaits_witnesses:
            what = AWAITS_WITNESSES
        return msgspec.structs.replace(status, waiting_for=what, waiting_on=missing)

    def _start_voting(self) -> None:
        """Start the engine and send the votes that were held back during the rollback check."""
        if self._host.is_pending:
            self._host.start()
        if not self._host.guard.epoch_closed:
            for vote in self._checkpoints.unstable_votes():
                self._host.broadcast_signed(vote)
        if self._context.is_armed(EPOCH_TIMER):
            self._next_epoch.on_timer()  # send the votes that the reconfiguration waits for

    def _stop(self, witness: str, mark: ProgressMark) -> None:
        if mark.log != self._incarnations.log:
            reason = (
                f"{witness} that this replica has run before with another log, so its data directory was emptied or is "
                "not mounted, or another process uses its identity"
            )
        else:
            reason = (
                f"{witness} that this replica signed messages in its run {mark.number}, when its log had {mark.index} "
                "records; its log lacks them, so its disk was restored from a backup, or another process uses its "
                "identity"
            )
        self._context.stop(RollbackReport(reason, mark))
