"""Propose an empty batch when an application timer is due, so that the timer fires even in an idle group.

The first member proposes the batch; the others follow at intervals of `clock_ms` while the timer is still due. The
local clock only determines when to request readings. The batch is created once f + 1 readings have reached the due
time, so it is never too early.
"""

from dataclasses import dataclass
from typing import NamedTuple

from bftkit.app.execution.hooks import AT_ONCE
from bftkit.core.batch import BatchRef
from bftkit.core.outputs import SetTimer
from bftkit.replication.replica.batching.dissemination import Dissemination
from bftkit.replication.replica.context import ReplicaContext
from bftkit.replication.replica.inputs import TimeWanted
from bftkit.replication.replica.sync.commit_log import CommitLog
from bftkit.replication.replica.sync.peers import Peers
from bftkit.replication.replica.time.readings import ClockReadings

ALARM_TIMER = "replica/alarm"
"""Timer that polls the wall clock while an application timer is pending."""

CLOCK_POLL_MS = 500
"""Interval for polling the wall clock while waiting for a due time, since the clock may be adjusted meanwhile."""


class _Overdue(NamedTuple):
    """An expired due time, together with the monotonic time from which this member waits for its turn."""

    time_ms: int
    since: int


@dataclass(eq=False)
class Alarm:
    """Proposes an empty batch when the agreed time must advance."""

    _context: ReplicaContext
    _commits: CommitLog
    _peers: Peers
    _readings: ClockReadings
    _dissemination: Dissemination

    def __post_init__(self) -> None:
        self._due_ms: int | None = None
        self._wanted_ms = 0
        self._overdue: _Overdue | None = None
        self._ordered: BatchRef | None = None
        """The undecided empty batch that this member proposed to advance the agreed time, if any."""
        self._position = 0
        """A decided position that may fire the timer.

        No batch is created until this position is executed.
        """

    @property
    def awaited_ms(self) -> int | None:
        """Return the Unix time in milliseconds at which an empty batch is due, or None if nothing is scheduled."""
        settings = self._context.settings
        if not settings.has_vote:
            return None
        if not settings.limits.clock_ms:
            return AT_ONCE if self._due_ms == AT_ONCE else None
        if self._wanted_ms <= self._readings.agreed_ms:
            return self._due_ms
        return self._wanted_ms if self._due_ms is None else min(self._due_ms, self._wanted_ms)

    def has_passed(self, time_ms: int) -> bool:
        """Return whether the agreed time has reached `time_ms` and all timers due by then have fired."""
        return self._readings.agreed_ms >= time_ms and (self._due_ms is None or self._due_ms > time_ms)

    def recovered(self, time_ms: int, due_ms: int | None) -> None:
        """Set the agreed time and the earliest timer from the recovered state."""
        self._readings.on_executed(time_ms)
        self._due_ms = due_ms

    def enter_epoch(self) -> None:
        """Reset the alarm at startup or in a new epoch, because undecided batches do not outlive their epoch."""
        self._overdue, self._ordered, self._position = None, None, 0
        if self.awaited_ms is not None:
            self._schedule_check(0)

    def on_state(self, time_ms: int, due_ms: int | None) -> None:
        """Update the agreed time and the earliest timer after an execution or a snapshot installation."""
        has_changed = due_ms != self._due_ms
        self._readings.on_executed(time_ms)
        self._due_ms = due_ms
        if has_changed or self._overdue is not None:
            self.check()

    def on_time_wanted(self, event: TimeWanted) -> None:
        """Advance the agreed time to the requested time, as if an application timer were set for it."""
        self._wanted_ms = event.time_ms
        self.check()

    def on_reading(self) -> None:
        """Recheck a due alarm after a new clock reading has arrived."""
        if self._overdue is not None:
            self.check()

    def check(self) -> None:
        """Propose an empty batch if the agreed time must advance now, and schedule the next check."""
        awaited_ms, readings, now = self.awaited_ms, self._readings, self._context.now
        if awaited_ms is None:
            self._overdue = None
            return
        left_ms = awaited_ms - max(readings.read_clock(), readings.time_ms, readings.agreed_ms)
        if left_ms > 0:
            self._overdue = None
            self._schedule_check(min(left_ms, CLOCK_POLL_MS))
            return
        overdue = self._overdue
        wait_ms = readings.period * sum(self._peers.connected[: self._context.settings.own])
        if overdue is None:
            overdue, self._position = _Overdue(awaited_ms, now), self._commits.position
        elif overdue.time_ms != awaited_ms:
            # Count from when this timer became due, and not from now. A Byzantine origin can change the timers without
            # advancing the time, or fire them one at a time with old readings.
            overdue = _Overdue(awaited_ms, max(overdue.since, now + left_ms))
            # Await the decisions in flight only briefly, because such an origin can always have one more.
            if now <= overdue.since + wait_ms + readings.period:
                self._position = self._commits.position
        self._overdue, turn_at = overdue, overdue.since + wait_ms
        if now < turn_at:
            self._schedule_check(turn_at - now)
            return
        if self._ordered is not None and self._ordered in self._commits.used:
            self._ordered, self._position = None, self._commits.position
        if self._ordered is None and self._commits.executed >= self._position:
            # A block runs a bounded number of timers, so some may be due at the agreed time already.
            has_come = awaited_ms <= readings.agreed_ms or readings.reach(awaited_ms)
            if has_come and readings.refresh(overdue.since):
                self._ordered = self._dissemination.order_empty()
        self._schedule_check(readings.pause(awaited_ms) if self._ordered is None else readings.period)

    def _schedule_check(self, delay_ms: int) -> None:
        self._context.emit(SetTimer(ALARM_TIMER, delay_ms))
