"""Limit how often events that others can cause are recorded, so that they cannot fill the audit log."""

from collections import OrderedDict
from collections.abc import Hashable

PERIOD_MS = 3_600_000
"""The same event is recorded once in this time."""
KINDS = 64
"""Different events that are recorded in this time."""


class Throttle:
    """The events that were recorded within the last `PERIOD_MS`."""

    def __init__(self) -> None:
        self._recorded: OrderedDict[Hashable, int] = OrderedDict()
        self.left_out: int = 0
        """Events that were not recorded. The caller adds the number to the next entry, and resets it."""

    def allows(self, event: Hashable, now_ms: int) -> bool:
        """Return whether to record an event now."""
        # The events are in the order of their times, so those that have expired come first.
        while self._recorded and now_ms - next(iter(self._recorded.values())) >= PERIOD_MS:
            self._recorded.popitem(last=False)
        if event in self._recorded or len(self._recorded) >= KINDS:
            self.left_out += 1
            return False
        self._recorded[event] = now_ms
        return True
