"""The time of the current input, and the named timers with which the parts wait."""

from dataclasses import dataclass
from enum import StrEnum, auto


@dataclass(slots=True)
class Clock:
    """The readings that came with the current input. The protocol itself never reads a clock."""

    now: int
    """The monotonic clock, in milliseconds."""
    wall_ms: int
    """The wall clock, in Unix milliseconds."""

    def read(self, now: int, wall_ms: int) -> None:
        """Take new readings."""
        self.now = now
        self.wall_ms = wall_ms


class Timer(StrEnum):
    """What a node can wait for. Only the part in parentheses sets a timer.

    When a timer expires, the machine calls its handler, if it has one, and then applies the rules. Most timers need no
    handler: their rule compares the time itself, so it cannot miss a time that has passed while it could not apply.
    A method that sets a timer for its rule says so in its name, with `schedule` or `await`, or in its first line.
    """

    TICK = auto()
    """The next status, and the next repair of what was lost (`handlers/tick.py`)."""
    ENGINE = auto()
    """The earliest of the engine's own timers (`Ordering`)."""
    VERDICT = auto()
    """A block may be judged (`Acceptance`)."""
    BLOCK_DUE = auto()
    """A block becomes due although nothing else happens (`Demand`)."""
    LEADER = auto()
    """The leader's time for the block that is due is up (`Watchdog`)."""
    SUSPICION = auto()
    """The engine is told again that the leader is late (`Watchdog`)."""
    PROPOSE = auto()
    """The next call of `propose` (`Proposer`)."""
    PROOF = auto()
    """A deferred result has waited long enough for a block with work (`Proposer`)."""
    EMPTY_BLOCK = auto()
    """The interval of empty blocks has passed (`Proposer`)."""
    END_TERM = auto()
    """An idle leader ends its term, so that a validator that abstains can return (`Proposer`)."""
    EXTENSIONS = auto()
    """The validators are asked again for their extensions, or the wait for those ends (`Gathering`)."""
    SLOW_CALL = auto()
    """The application's call has taken too long (`Calls`)."""
    KEY = auto()
    """The next request to a key outside this process (`Signing`)."""
    FETCH = auto()
    """A request may move to another peer (`Fetcher`)."""
    SPREAD = auto()
    """The transactions go to all validators, because the leader has not proposed them (`Audience`)."""
    BATCH = auto()
    """The next batch of transactions (`Gossip`)."""


class Timers:
    """The monotonic time at which each running timer expires. The first tick is due at once."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._times: dict[Timer, int] = {Timer.TICK: clock.now}

    @property
    def deadline(self) -> int:
        """The time at which the machine needs a `Tick`."""
        return min(self._times.values()) if self._times else self._clock.now

    def set(self, timer: Timer, at: int) -> None:
        """Start or move a timer. A time that has come stops it, because there is nothing to wait for."""
        if at > self._clock.now:
            self._times[timer] = at
        else:
            self._times.pop(timer, None)

    def bring_forward(self, timer: Timer, at: int) -> None:
        """Make sure that a timer expires no later than at a future time."""
        self._times[timer] = min(at, self._times.get(timer, at))

    def cancel(self, *timers: Timer) -> None:
        """Stop timers, whether or not they are running."""
        if not self._times.keys().isdisjoint(timers):
            for timer in timers:
                self._times.pop(timer, None)

    def take_expired(self) -> list[Timer]:
        """Stop and return the timers whose time has come."""
        now = self._clock.now
        if now < self.deadline:
            return []
        expired = [timer for timer, at in self._times.items() if at <= now]
        for timer in expired:
            del self._times[timer]
        return expired
