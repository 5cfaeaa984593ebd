"""Measure the client-visible pause that a reconfiguration causes on this member.

The pause starts at the last replies before the epoch ends, so it includes the final checkpoint. It ends at the next
epoch's first replies or, without clients, as soon as that epoch has a leader. In the latter case the first execution
counts instead if it takes longer, because the application may have to migrate its state.
"""

from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import Applied
from bftkit.replication.member.leadership import Leadership
from bftkit.replication.replica.inputs import Executed
from bftkit.replication.replica.replica import Replica


class Pauses:
    """Records the pause caused by each reconfiguration since this member started."""

    def __init__(self, context: MemberContext, replica: Replica, leadership: Leadership) -> None:
        self._context = context
        self._replica = replica
        self._leadership = leadership
        self.pauses_ms: dict[int, int] = {}
        """Duration of the pause before each epoch, by epoch number."""
        self.handovers_ms: dict[int, int] = {}
        """The pause time that had already elapsed when this member entered each epoch, by epoch number."""
        self.is_measuring: bool = False
        """Whether an epoch has ended and no later epoch has answered a request yet."""
        self._ended = -1
        """Number of the epoch that ended most recently."""
        self._since: int | None = None
        """Start time of the current reconfiguration pause, or None if there is no pause."""
        self._recovered = replica.commits.position

    def end_turn(self) -> None:
        """Start or stop timing a reconfiguration pause.

        The call can be skipped unless `is_measuring` is true or the epoch has ended.
        """
        context, replica = self._context, self._replica
        end, epoch = replica.epoch_end.position, context.settings.epoch
        if end is not None:
            # Ignore an epoch end that was recovered from the log: timing it would measure the restart.
            if end > self._recovered and self._ended < replica.settings.epoch:
                self._ended, self._since, self.is_measuring = replica.settings.epoch, context.now, True
        elif epoch > self._ended:
            is_executing = replica.commits.height > replica.settings.genesis.start.height and (
                replica.commits.executed < replica.commits.position
            )
            # Once the epoch has been idle with a leader, a wait for a decision has another cause.
            is_deciding = epoch not in self.pauses_ms and (replica.tracks.pending or replica.mempool.known_requests)
            if is_deciding or is_executing:
                self._since = context.now if self._since is None else self._since
            elif self._leadership.is_led:
                self._stop()

    def on_applied(self, result: Applied) -> None:
        """Update the pause measurement when replies are sent to clients.

        The call can be skipped unless `is_measuring` is true.
        """
        end = self._replica.epoch_end.position
        if any(batch.epoch > self._ended for batch in result.batches):
            self._stop()
            self.is_measuring = False
        elif result.batches and end is not None and not _reaches(result, end):
            self._since = self._context.now  # the commands before the end are still being answered

    def enter_epoch(self) -> None:
        """Record how much of the pause has elapsed at the start of the new epoch."""
        if self._since is not None:
            self.handovers_ms[self._context.settings.epoch] = self._context.now - self._since

    def _stop(self) -> None:
        since, self._since, epoch = self._since, None, self._context.settings.epoch
        if since is not None:
            self.pauses_ms[epoch] = max(self.pauses_ms.get(epoch, 0), self._context.now - since)


def _reaches(result: Applied, position: int) -> bool:
    return any(type(event) is Executed and event.position >= position for event in result.events)
