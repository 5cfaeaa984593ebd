"""Limit the entries that another party can cause, so that it can neither fill the disk nor push old entries out."""

from collections.abc import Hashable, Iterator
from dataclasses import dataclass

BURST = 32
"""Number of entries that one source can cause at once."""

INTERVAL_S = 3_600
"""Time after which it can cause one more."""


@dataclass
class _Source[T]:
    rested_at: float
    """The time at which the source has its whole burst again."""
    held: T | None = None
    count: int = 0


class Throttle[T]:
    """A token bucket for each source. It keeps the last item that it has held back, and the number of the others."""

    def __init__(self) -> None:
        self._sources: dict[Hashable, _Source[T]] = {}

    def allows(self, source: Hashable, item: T, now_s: float) -> bool:
        """Return whether an item may be recorded now, or else hold it back."""
        state = self._sources.setdefault(source, _Source(now_s))
        if state.held is None and _take(state, now_s):
            return True
        state.held, state.count = item, state.count + 1
        return False

    def release(self, now_s: float, *, everything: bool = False) -> Iterator[tuple[T, int]]:
        """Yield each held item that may be recorded now, with the number of earlier ones that it stands for."""
        for source, state in list(self._sources.items()):
            if state.held is None:
                if state.rested_at <= now_s:
                    del self._sources[source]
            elif everything or _take(state, now_s):
                yield state.held, state.count - 1
                state.held, state.count = None, 0


def _take[T](state: _Source[T], now_s: float) -> bool:
    if state.rested_at - now_s > (BURST - 1) * INTERVAL_S:
        return False
    state.rested_at = max(state.rested_at, now_s) + INTERVAL_S
    return True
