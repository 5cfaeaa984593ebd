"""Wall clocks of simulated members: somewhat wrong, and corrected once in a run."""

from random import Random

from bftkit.testing.sim.clock import EventHeap

BEGINNING_MS = 1_000_000_000
"""What an exact wall clock shows at the start of a run."""

SKEW_MS = 300
"""How far a wall clock is fast or slow at most."""

STEP_MS = 2_000
"""How far a wall clock is corrected forward or back at most, once in a run."""

STEPPED_WITHIN_MS = 10_000
"""The latest moment of that correction."""

WRONG_MS = 864_000_000
"""How far a wrong clock is off: ten days."""

BYZANTINE_SKEW_MS = 3_600_000
"""How far a Byzantine member's wall clock is fast, so that it claims every scheduled time has come."""


class WallClock:
    """One member's wall clock, which continues across restarts. It is somewhat wrong, and is corrected once."""

    def __init__(self, events: EventHeap, random: Random | None) -> None:
        """Draw the errors of the clock. Without `random`, it belongs to a Byzantine member."""
        self._events = events
        self.is_good: bool = random is not None
        """Whether it stays within `SKEW_MS` and `STEP_MS` of the true time."""
        self._pace = 1.0
        self._skew_ms, self._step_ms, self._stepped_at_ms = BYZANTINE_SKEW_MS, 0, 0
        if random is not None:
            self._skew_ms, self._step_ms = random.randint(-SKEW_MS, SKEW_MS), random.randint(-STEP_MS, STEP_MS)
            self._stepped_at_ms = random.randrange(STEPPED_WITHIN_MS)

    def go_wrong(self, random: Random) -> None:
        """Make this a wrong clock: it is days off from the start, jumps by days, or runs at another pace."""
        self.is_good, sign = False, random.choice((-1, 1))
        match random.choice(("off", "jumps", "drifts")):
            case "off":
                self._skew_ms = sign * WRONG_MS
            case "jumps":
                self._step_ms, self._stepped_at_ms = sign * WRONG_MS, self._stepped_at_ms // 4
            case _:
                self._pace = 4.0**sign

    def now_ms(self) -> int:
        """Return milliseconds since 1970."""
        now_ms = self._events.now_us // 1_000
        return self._before_step(now_ms) + (self._step_ms if now_ms >= self._stepped_at_ms else 0)

    def latest_ms(self) -> int:
        """Return the latest time that this clock has shown; a correction may have moved it back since."""
        return max(self.now_ms(), self._before_step(min(self._events.now_us // 1_000, self._stepped_at_ms)))

    def _before_step(self, now_ms: int) -> int:
        return BEGINNING_MS + int(now_ms * self._pace) + self._skew_ms
