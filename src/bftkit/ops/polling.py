"""Wait for a change in another process."""

import time
from collections.abc import Callable


def wait_until(condition: Callable[[], bool], timeout_s: float, interval_s: float) -> bool:
    """Check a condition at least once, until it holds or the timeout has passed, and return whether it holds."""
    deadline = time.monotonic() + timeout_s
    while not (is_met := condition()) and time.monotonic() < deadline:
        time.sleep(interval_s)
    return is_met
