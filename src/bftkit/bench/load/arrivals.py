"""The send schedule of an open-loop load."""

from collections.abc import Iterator
from math import ceil

MAX_MISSED = 10_000
"""Maximum number of buckets that `missed` yields.

A limit is needed because an excessive rate can cause hundreds of millions of missed sends.
"""


class DueTimes:
    """A schedule of evenly spaced send times."""

    def __init__(self, interval_s: float) -> None:
        self.interval_s = interval_s
        self._first = 0.0
        self._taken = 0

    def take(self, now: float) -> float:
        """Return the next send time.

        The first call starts the schedule at `now`.
        """
        if not self._taken:
            self._first = now
        self._taken += 1
        return self._due(self._taken - 1)

    def between(self, began: float, ends: float) -> range:
        """Return the numbers of the send times from `began` to just before `ends`, counting from 0."""
        if not self._taken:
            return range(0)
        return range(*(max(0, ceil((each - self._first) / self.interval_s)) for each in (began, ends)))

    def missed(self, began: float, ends: float) -> Iterator[tuple[float, int]]:
        """Yield the send times in a period that have not been taken, in buckets of (earliest time, count)."""
        due = self.between(began, ends)
        first = max(due.start, self._taken)
        together = max(1, ceil((due.stop - first) / MAX_MISSED))
        for number in range(first, due.stop, together):
            yield self._due(number), min(together, due.stop - number)

    def _due(self, number: int) -> float:
        return self._first + number * self.interval_s
