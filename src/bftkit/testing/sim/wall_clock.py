"""Wall clocks of simulated members, each with a random skew and one step adjustment per run."""

from random import Random

from bftkit.testing.sim.clock import EventHeap

BEGINNING_MS = 1_000_000_000
"""True wall-clock time at the start of a run."""

SKEW_MS = 300
"""Maximum initial skew of a non-faulty wall clock, in either direction."""

STEP_MS = 2_000
"""Maximum size of a non-faulty wall clock's step adjustment, in either direction."""

STEPPED_WITHIN_MS = 10_000
"""Latest virtual time at which a wall clock is stepped."""

WRONG_MS = 864_000_000
"""Offset of a faulty wall clock from the true time (ten days)."""

BYZANTINE_SKEW_MS = 3_600_000
"""Skew of a Byzantine member's wall clock, large enough that every scheduled time appears to have passed."""


class WallClock:
    """A member's wall clock, with a random skew and a single step adjustment.

    The clock keeps running across restarts.
    """

    def __init__(self, events: EventHeap, random: Random | None) -> None:
        """Create a clock with a random skew and step adjustment, or a Byzantine member's clock if `random` is None."""
        self._events = events
        self.is_good: bool = random is not None
        """Whether the clock stays within `SKEW_MS + STEP_MS` of the true time."""
        self._pace = 1.0
        self._skew_ms, self._step_ms, self._stepped_at_ms = BYZANTINE_SKEW_MS, 0, 0
        if random is not None:
            self._skew_ms, self._step_ms = random.randint(-SKEW_MS, SKEW_MS), random.randint(-STEP_MS, STEP_MS)
            self._stepped_at_ms = random.randrange(STEPPED_WITHIN_MS)

    def make_faulty(self, random: Random) -> None:
        """Give the clock a large offset, a large jump or the wrong rate, chosen at random."""
        self.is_good, sign = False, random.choice((-1, 1))
        match random.choice(("off", "jumps", "drifts")):
            case "off":
                self._skew_ms = sign * WRONG_MS
            case "jumps":
                self._step_ms, self._stepped_at_ms = sign * WRONG_MS, self._stepped_at_ms // 4
            case _:
                self._pace = 4.0**sign

    def keep_within(self, most_ms: int) -> None:
        """Scale down a non-faulty clock's errors so that the clock stays within `most_ms` of the true time."""
        if self.is_good:
            share = most_ms / (SKEW_MS + STEP_MS)
            self._skew_ms, self._step_ms = int(self._skew_ms * share), int(self._step_ms * share)

    def skip(self, ms: int) -> None:
        """Advance the clock by `ms` instantly.

        Advancing all clocks of a run simulates an idle period.
        """
        self._skew_ms += int(ms * self._pace)

    def now_ms(self) -> int:
        """Return the current reading in milliseconds since the Unix epoch."""
        now_ms = self._events.now_us // 1_000
        return self._before_step(now_ms) + (self._step_ms if now_ms >= self._stepped_at_ms else 0)

    def latest_ms(self) -> int:
        """Return the highest reading that this clock has shown.

        The result exceeds the current reading if the clock was recently stepped back.
        """
        return max(self.now_ms(), self._before_step(min(self._events.now_us // 1_000, self._stepped_at_ms)))

    def _before_step(self, now_ms: int) -> int:
        return BEGINNING_MS + int(now_ms * self._pace) + self._skew_ms
