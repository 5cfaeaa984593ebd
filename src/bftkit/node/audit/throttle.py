"""Rate-limit remotely triggered events so that they cannot flood the audit log."""

from collections import OrderedDict
from collections.abc import Hashable

PERIOD_MS = 3_600_000
"""Period within which identical events are recorded only once."""
KINDS = 64
"""Maximum number of distinct events recorded per period."""


class Throttle:
    """A rate limiter that tracks the events recorded within the last `PERIOD_MS`."""

    def __init__(self) -> None:
        self._recorded: OrderedDict[Hashable, int] = OrderedDict()
        self.left_out: int = 0
        """Number of events suppressed since the caller last reset this counter.

        The caller includes the count in its next audit entry.
        """

    def allows(self, event: Hashable, now_ms: int) -> bool:
        """Return whether to record an event now."""
        # Events are stored in chronological order, so expired events come first.
        while self._recorded and now_ms - next(iter(self._recorded.values())) >= PERIOD_MS:
            self._recorded.popitem(last=False)
        if event in self._recorded or len(self._recorded) >= KINDS:
            self.left_out += 1
            return False
        self._recorded[event] = now_ms
        return True
