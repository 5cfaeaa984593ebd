"""An adaptive timeout for retried reads.

With a fixed timeout, a slow read would never succeed.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

import anyio

from bftkit.client.replies import QUERY_INTERRUPTED
from bftkit.errors import NotReady, Overloaded

T = TypeVar("T")

PAUSE_S = 0.5
"""Delay before retrying a failed read, in seconds."""

LONGEST_S = 60.0
"""Maximum timeout, so that a read lost during a long outage is retried soon after the outage ends."""

WARN_S = 60.0
"""Interval between warnings while reads keep failing, in seconds."""

_log = logging.getLogger("bftkit")


class ReadTimeout:
    """A timeout of twice the last attempt's duration, between `shortest_s` and `LONGEST_S`.

    Failures never shorten the timeout.
    """

    def __init__(self, shortest_s: float = 5.0) -> None:
        self._shortest_s = self._next_s = shortest_s
        self._warn_at = math.inf

    @contextmanager
    def attempt(self) -> Iterator[float]:
        """Yield the timeout in seconds for one attempt, and measure its duration.

        Exceptions propagate.
        """
        began, least_s = anyio.current_time(), self._next_s
        self._warn_at = min(self._warn_at, began + WARN_S)
        try:
            yield self._next_s
            least_s, self._warn_at = self._shortest_s, math.inf
        except (NotReady, Overloaded) as error:
            if anyio.current_time() >= self._warn_at:
                self._warn_at = math.inf
                _log.warning("a read keeps failing and will be retried: %s", error)
            raise
        finally:
            self._next_s = max(least_s, min(2 * (anyio.current_time() - began), LONGEST_S))

    async def repeat(self, read: Callable[[float], Awaitable[T]], require_open: Callable[[], object]) -> T:
        """Call `read(timeout)`, retrying on NotReady and Overloaded until it succeeds or `require_open` raises.

        Raises:
            NotReady: The members have interrupted the query itself, so a retry would only occupy them again.
        """
        while True:
            require_open()
            try:
                with self.attempt() as seconds:
                    return await read(seconds)
            except (NotReady, Overloaded) as error:
                if isinstance(error, NotReady) and error.activity is QUERY_INTERRUPTED:
                    raise
            await anyio.sleep(PAUSE_S)
