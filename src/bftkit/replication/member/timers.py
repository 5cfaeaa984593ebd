"""A heap of deadlines that implements a member's timers."""

from collections.abc import Hashable, Iterator
from heapq import heapify, heappop, heappush
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)

COMPACTION_FLOOR = 16
"""Number of stale entries above which the timer heap may be compacted."""


class TimerHeap(Generic[K]):
    """Stores the deadlines of named timers.

    Setting a timer again replaces its deadline. The heap has no clock, so the caller passes the monotonic time in
    integer milliseconds.

    Cancelled and replaced entries stay in the heap until they reach the top or outnumber the active timers, which
    triggers a rebuild. The size is therefore at most twice the number of active timers plus a constant, and each
    operation takes O(log n) amortised time.
    """

    __slots__ = ("_heap", "_live", "_order")

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, K]] = []
        self._live: dict[K, tuple[int, int]] = {}
        self._order = 0

    def __len__(self) -> int:
        """Return the number of active timers."""
        return len(self._live)

    def __contains__(self, key: object) -> bool:
        """Return whether a timer is active."""
        return key in self._live

    def __iter__(self) -> Iterator[K]:
        """Iterate over the names of the active timers, in the order in which they were set."""
        return iter(tuple(self._live))

    def set(self, key: K, deadline_ms: int) -> None:
        """Set a timer, or change its deadline."""
        # The sequence number breaks ties between deadlines, so the heap never compares keys.
        self._order += 1
        self._live[key] = (deadline_ms, self._order)
        heappush(self._heap, (deadline_ms, self._order, key))
        self._compact()

    def cancel(self, key: K) -> bool:
        """Cancel a timer and return whether it was active."""
        if self._live.pop(key, None) is None:
            return False
        self._compact()
        return True

    def is_due(self, now_ms: int) -> bool:
        """Return whether a timer may have expired."""
        return bool(self._heap) and self._heap[0][0] <= now_ms

    def expire(self, now_ms: int) -> Iterator[K]:
        """Remove and yield the expired timers, ordered by deadline and then by when they were set.

        Timers cancelled or set during iteration are not yielded, so a zero-delay timer cannot cause an infinite loop.
        """
        last = self._order
        while self._heap and self._heap[0][0] <= now_ms and self._heap[0][1] <= last:
            deadline_ms, order, key = heappop(self._heap)
            if self._live.get(key) == (deadline_ms, order):
                del self._live[key]
                yield key
        self._compact()  # with fewer active timers, the stale entries may now outnumber them

    def next_deadline(self) -> int | None:
        """Return the earliest deadline in milliseconds, or None if no timer is active."""
        heap, live = self._heap, self._live
        while heap:
            deadline_ms, order, key = heap[0]
            if live.get(key) == (deadline_ms, order):
                return deadline_ms
            heappop(heap)
        return None

    def _compact(self) -> None:
        stale = len(self._heap) - len(self._live)
        if stale > len(self._live) and stale > COMPACTION_FLOOR:
            self._heap = [(deadline_ms, order, key) for key, (deadline_ms, order) in self._live.items()]
            heapify(self._heap)
