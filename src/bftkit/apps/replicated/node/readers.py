"""Run reads of the state in threads, so that neither the validator nor one caller waits for all of them."""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

import anyio

SLACK_S: Final = 0.002
"""The pause that readers may owe before one has to wait, in seconds."""

MAX_READERS: Final = 4
"""The number of reads that may have begun. Each has a thread, and the values that it has collected so far."""

give_way: ContextVar[Callable[[], bool] | None] = ContextVar("bftkit_give_way", default=None)
"""Releases the lock of the rows until the running read's next turn, and returns whether its caller still waits."""


class Readers:
    """Lets the callers take turns, with one read each. Together they get half of the time, and blocks the rest.

    A long read calls `give_way` at short intervals, so it takes many turns. During the pause after a turn, no reader
    holds the lock of the rows, nor the interpreter's, for which the event loop would wait after each system call.

    Args:
        lock: The lock of the rows. The wait for it is not the reader's time.
    """

    def __init__(self, lock: threading.RLock) -> None:
        self._threads = anyio.CapacityLimiter(MAX_READERS)
        self._locks: dict[str, anyio.Lock] = {}
        self._waiting: Counter[str] = Counter()
        self._changed = threading.Condition(lock)
        """Guards the attributes below."""
        self._line: deque[object] = deque()
        """The reads that have begun. It is the turn of the first."""
        self._began_at = self._free_at = 0.0

    async def run[T](self, name: str, function: Callable[[], T]) -> T:
        """Call a function in a thread when it is the turn of the caller with this name."""

        def next_turn() -> bool:
            self._end_turn()
            self._await_turn()
            return is_awaited

        def read() -> T:
            give_way.set(next_turn)  # the thread has a copy of the context
            with self._changed:
                self._await_turn()
                try:
                    return function()
                finally:
                    self._end_turn()

        is_awaited = True
        self._waiting[name] += 1
        try:
            async with self._locks.setdefault(name, anyio.Lock(fast_acquire=True)):
                return await anyio.to_thread.run_sync(read, limiter=self._threads)
        finally:
            is_awaited = False  # `asyncio.Task.cancel` does not wait for the thread
            self._waiting[name] -= 1
            if not self._waiting[name]:
                del self._waiting[name], self._locks[name]

    def _await_turn(self) -> None:
        self._line.append(own := object())
        while self._line[0] is not own:
            self._changed.wait()
        if (pause := self._free_at - time.monotonic()) > SLACK_S:
            self._changed.wait(pause)
        self._began_at = time.monotonic()

    def _end_turn(self) -> None:
        self._free_at = max(self._free_at, self._began_at) + 2 * (time.monotonic() - self._began_at)
        self._line.popleft()
        self._changed.notify_all()
