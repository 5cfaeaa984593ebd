"""Bound the share of the event loop's time, and the number of handshakes, that one key or all strangers can take."""

import math
from collections.abc import Callable
from time import perf_counter
from typing import Final

import anyio

SLICE_S: Final = 0.002
"""Time after which work for one socket yields to the event loop, in seconds."""

SWITCH_S: Final = 0.000_1
"""The charge for suspending and resuming a task, in seconds. The task cannot measure that work of the event loop."""

BURST_S: Final = 0.05
"""Unused time that a budget saves up, in seconds."""

MAX_PAUSE_S: Final = 2.0
"""The longest wait for credit, in seconds, because a measurement may include a pause of the whole process."""

MIN_HANDSHAKE_S: Final = 1.0
"""Time for which a handshake keeps its place against newer ones, in seconds."""


class Budget:
    """A token bucket of measured time. Synchronous work inside ``with budget`` is charged to it.

    Args:
        share: The fraction of the event loop's time that the bucket earns.
        places: The maximum number of inbound handshakes.
        clock: The clock that measures the work.
    """

    def __init__(self, share: float, places: int, clock: Callable[[], float] = perf_counter) -> None:
        self.share: float = share
        self.places: int = places
        self.handshakes: dict[anyio.CancelScope, float] = {}
        """The start time of each inbound handshake, oldest first."""
        self._clock, self._began = clock, 0.0
        self._paid_at = -math.inf
        """When all work so far will have been earned."""
        self._queue = anyio.Lock(fast_acquire=True)

    def __enter__(self) -> None:
        self._began = self._clock()

    def __exit__(self, *_: object) -> None:
        self.spend(self._clock() - self._began)

    def spend(self, seconds: float) -> None:
        """Charge work that has been done."""
        now = perf_counter()
        self._paid_at = min(max(self._paid_at, now - BURST_S / self.share) + seconds / self.share, now + MAX_PAUSE_S)

    def has_credit(self) -> bool:
        """Return whether work may start without `wait`."""
        return self._paid_at <= perf_counter() and not self._queue.locked()

    async def wait(self) -> None:
        """Wait for credit, in the order of arrival."""
        self.spend(SWITCH_S)
        if not self.has_credit():
            async with self._queue:
                await anyio.sleep(max(0, self._paid_at - perf_counter()))

    def take_place(self) -> anyio.CancelScope | None:
        """Return the scope for another handshake, or None if there is no place. A slow handshake loses its place."""
        if len(self.handshakes) >= self.places:
            oldest = next(iter(self.handshakes))
            if perf_counter() < self.handshakes[oldest] + MIN_HANDSHAKE_S:
                return None
            del self.handshakes[oldest]
            oldest.cancel()
        self.handshakes[scope := anyio.CancelScope()] = perf_counter()
        return scope
