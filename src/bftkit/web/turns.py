"""A semaphore that its users share fairly."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio


class Turns:
    """A number of slots, of which one user may hold at most half.

    Waiting users are served in rotation, regardless of how many tasks they have.
    """

    def __init__(self, most: int) -> None:
        self._all = anyio.Semaphore(most, fast_acquire=True)
        self._share = most // 2
        self._by_user: dict[str, tuple[anyio.Semaphore, anyio.Lock]] = {}
        self._tasks: Counter[str] = Counter()

    @asynccontextmanager
    async def turn(self, user: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it for the duration of an `async with` block."""
        if user not in self._by_user:
            self._by_user[user] = anyio.Semaphore(self._share, fast_acquire=True), anyio.Lock(fast_acquire=True)
        own, place_in_queue = self._by_user[user]
        self._tasks[user] += 1
        try:
            async with own:
                async with place_in_queue:
                    await self._all.acquire()
                try:
                    yield
                finally:
                    self._all.release()
        finally:
            self._tasks[user] -= 1
            if not self._tasks[user]:
                del self._tasks[user], self._by_user[user]
