"""The timeout of a read that is repeated until it succeeds. With a fixed one, a slower read would fail for ever."""

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

import anyio

from bftkit.errors import NotReady, Overloaded

T = TypeVar("T")

PAUSE_S = 0.5
"""Between a read that has failed and its repetition."""

LONGEST_S = 60.0
"""The timeout grows no further: a read that was lost in a long outage must be repeated soon after it."""

WARN_S = 60.0
"""How long attempts may fail before that is logged, and logged again."""

_log = logging.getLogger("bftkit")


class ReadTimeout:
    """Twice what the last attempt has taken, up to `LONGEST_S` and at least `shortest_s`; no failure shortens it."""

    def __init__(self, shortest_s: float = 5.0) -> None:
        self._shortest_s = self._next_s = shortest_s
        self._warn_at = math.inf

    @contextmanager
    def attempt(self) -> Iterator[float]:
        """Give the seconds for the read in the block; its errors pass through."""
        began, least_s = anyio.current_time(), self._next_s
        self._warn_at = min(self._warn_at, began + WARN_S)
        try:
            yield self._next_s
            least_s, self._warn_at = self._shortest_s, math.inf
        except (NotReady, Overloaded) as error:
            if anyio.current_time() >= self._warn_at:
                self._warn_at = math.inf
                _log.warning("a read keeps failing, and is repeated: %s", error)
            raise
        finally:
            self._next_s = max(least_s, min(2 * (anyio.current_time() - began), LONGEST_S))

    async def repeat(self, read: Callable[[float], Awaitable[T]], require_open: Callable[[], object]) -> T:
        """Call `read` with its seconds until it raises neither NotReady nor Overloaded, or `require_open` raises."""
        while True:
            require_open()
            with suppress(NotReady, Overloaded), self.attempt() as seconds:
                return await read(seconds)
            await anyio.sleep(PAUSE_S)
