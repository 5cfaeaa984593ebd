"""Measure for how long a reconfiguration keeps callers waiting at this member.

The pause begins with the last replies before the end of the epoch, so it includes the checkpoint there. It ends with
the first replies of the next epoch. Without callers it ends as soon as that epoch has a leader; the first execution
then counts, if that takes longer: the application may migrate its state first.
"""

from bftkit.replication.member.context import MemberContext
from bftkit.replication.member.effects import Applied
from bftkit.replication.member.leadership import Leadership
from bftkit.replication.replica.inputs import Executed
from bftkit.replication.replica.replica import Replica


class Pauses:
    """The pauses of the reconfigurations that this run of the member has taken part in."""

    def __init__(self, context: MemberContext, replica: Replica, leadership: Leadership) -> None:
        self._context = context
        self._replica = replica
        self._leadership = leadership
        self.pauses_ms: dict[int, int] = {}
        """The pause before each epoch."""
        self.handovers_ms: dict[int, int] = {}
        """The part of it that had passed when the epoch began here."""
        self.is_measuring: bool = False
        """Whether an epoch has ended, and no later one has answered a request yet."""
        self._ended = -1
        """That epoch."""
        self._since: int | None = None
        """Since when callers wait, or would have to."""
        self._recovered = replica.commits.position

    def end_turn(self) -> None:
        """Start or stop the clock; needed only while `is_measuring`, or when the epoch has ended."""
        context, replica = self._context, self._replica
        end, epoch = replica.epoch_end.position, context.settings.epoch
        if end is not None:
            # An end that was in the log at the start would measure the restart.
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
        """Take note of replies; needed only while `is_measuring`."""
        end = self._replica.epoch_end.position
        if any(batch.epoch > self._ended for batch in result.batches):
            self._stop()
            self.is_measuring = False
        elif result.batches and end is not None and not _reaches(result, end):
            self._since = self._context.now  # the commands before the end are still being answered

    def enter_epoch(self) -> None:
        """Note how much of the pause has passed."""
        if self._since is not None:
            self.handovers_ms[self._context.settings.epoch] = self._context.now - self._since

    def _stop(self) -> None:
        since, self._since, epoch = self._since, None, self._context.settings.epoch
        if since is not None:
            self.pauses_ms[epoch] = max(self.pauses_ms.get(epoch, 0), self._context.now - since)


def _reaches(result: Applied, position: int) -> bool:
    return any(type(event) is Executed and event.position >= position for event in result.events)
