"""A semaphore that its users share fairly."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio


class Turns:
    """A number of slots, of which one user may hold or queue for at most half."""

    def __init__(self, most: int) -> None:
        self._all = anyio.Semaphore(most)
        self._share = most // 2
        self._by_user: dict[str, anyio.Semaphore] = {}
        self._tasks: Counter[str] = Counter()

    @asynccontextmanager
    async def turn(self, user: str) -> AsyncIterator[None]:
        """Wait for a slot, and hold it for the duration of an `async with` block."""
        own = self._by_user.setdefault(user, anyio.Semaphore(self._share))
        self._tasks[user] += 1
        try:
            async with own, self._all:
                yield
        finally:
            self._tasks[user] -= 1
            if not self._tasks[user]:
                del self._tasks[user], self._by_user[user]
