"""Run reads of the state in a thread, so that neither the validator nor one caller waits for all of them."""

import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Final

import anyio

SLACK_S: Final = 0.005
"""The pause that readers may owe before one has to wait, in seconds."""


class Readers:
    """Lets the callers take turns, with one read each. Together they get half of the time, and blocks the rest.

    Args:
        lock: The lock of the rows. The wait for it is not the reader's time.
    """

    def __init__(self, lock: AbstractContextManager[object]) -> None:
        self._lock = lock
        self._turn, self._thread = anyio.Lock(fast_acquire=True), anyio.CapacityLimiter(1)
        self._locks: dict[str, anyio.Lock] = {}
        self._waiting: Counter[str] = Counter()
        self._free_at = 0.0

    async def run[T](self, name: str, function: Callable[[], T]) -> T:
        """Call a function in a thread when it is the turn of the caller with this name."""
        self._waiting[name] += 1
        try:
            async with self._locks.setdefault(name, anyio.Lock(fast_acquire=True)), self._turn:
                if (pause := self._free_at - time.monotonic()) > SLACK_S:
                    await anyio.sleep(pause)
                return await anyio.to_thread.run_sync(self._timed, function, limiter=self._thread)
        finally:
            self._waiting[name] -= 1
            if not self._waiting[name]:
                del self._waiting[name], self._locks[name]

    def _timed[T](self, function: Callable[[], T]) -> T:
        with self._lock:
            started = time.monotonic()
            try:
                return function()
            finally:
                self._free_at = max(self._free_at, started) + 2 * (time.monotonic() - started)
