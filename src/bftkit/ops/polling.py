"""Wait for a change in another process."""

import threading
import time
from collections.abc import Callable

lazy import anyio


def wait_until(condition: Callable[[], bool], timeout_s: float, interval_s: float) -> bool:
    """Check a condition at least once, until it holds or the timeout has passed, and return whether it holds."""
    deadline = time.monotonic() + timeout_s
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(interval_s)
    return is_met


async def poll_in_thread[T](read: Callable[[], T], is_news: Callable[[T], object], interval_s: float) -> T:
    """Read something from the disk, at once and then at an interval, and return the first value that is news.

    Both functions run in a thread, which also waits, so that an idle node's event loop sleeps meanwhile.
    """
    ended = threading.Event()

    def poll() -> T:
        value = read()
        while not is_news(value) and not ended.wait(interval_s):
            value = read()
        return value

    try:
        return await anyio.to_thread.run_sync(poll, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))
    finally:
        ended.set()
