"""Wall clocks of simulated members: somewhat wrong, and corrected once in a run."""

from collections.abc import Callable
from random import Random
from typing import Protocol

from bftkit.testing.sim.clock import EventHeap

BEGINNING_MS = 1_000_000_000
"""What an exact wall clock shows at the start of a run."""

SKEW_MS = 300
"""How far a wall clock is fast or slow at most."""

STEP_MS = 2_000
"""How far a wall clock is corrected forward or back at most, once in a run."""

STEPPED_WITHIN_MS = 10_000
"""The latest moment of that correction."""

CLOCK_POLL_MS = 500
"""How often a member that waits for a time reads its wall clock."""

BYZANTINE_SKEW_MS = 3_600_000
"""How far a Byzantine member's wall clock is fast, so that it claims every scheduled time has come."""


class CallLater(Protocol):
    """Calls a function after a delay, unless the member crashes before; see `SimulatedMemberContext.later`."""

    def __call__(self, delay_us: int, function: Callable[..., None], *arguments: object, kind: str = ...) -> None:
        """Call a function after a delay."""
        ...


class WallClock:
    """One member's wall clock, which continues across restarts. It is somewhat wrong, and is corrected once."""

    def __init__(self, events: EventHeap, random: Random | None) -> None:
        """Draw the errors of the clock. Without `random`, it belongs to a Byzantine member."""
        self._events = events
        self._skew_ms, self._step_ms, self._stepped_at_ms = BYZANTINE_SKEW_MS, 0, 0
        if random is not None:
            self._skew_ms, self._step_ms = random.randint(-SKEW_MS, SKEW_MS), random.randint(-STEP_MS, STEP_MS)
            self._stepped_at_ms = random.randrange(STEPPED_WITHIN_MS)

    def now_ms(self) -> int:
        """Return milliseconds since 1970."""
        now_ms = self._events.now_us // 1_000
        return BEGINNING_MS + now_ms + self._skew_ms + (self._step_ms if now_ms >= self._stepped_at_ms else 0)

    def latest_ms(self) -> int:
        """Return the latest time that this clock has shown; a correction may have moved it back since."""
        shown, since_ms = self.now_ms(), self._events.now_us // 1_000 - self._stepped_at_ms
        return max(shown, shown - self._step_ms - since_ms) if self._step_ms < 0 <= since_ms else shown

    def await_time(self, time_ms: int, later: CallLater, reached: Callable[[], None]) -> None:
        """Call `reached` when this clock shows a time."""
        left_ms = time_ms - self.now_ms()
        if left_ms > 0:
            later(min(left_ms, CLOCK_POLL_MS) * 1_000, self.await_time, time_ms, later, reached)
        else:
            later(0, reached)
