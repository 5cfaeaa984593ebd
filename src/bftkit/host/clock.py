"""The clocks of a node: monotonic time for timers, and wall time for certificates and the agreed time."""

import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """Source of time for a node. The simulator has its own, and a program may pass another one."""

    def now_ms(self) -> int:
        """Return monotonic time in milliseconds since an arbitrary point. It never goes back."""
        ...

    def wall_time(self) -> datetime:
        """Return the date and time with its time zone. Checks of certificates and clock readings use it."""
        ...


class SystemClock:
    """The clocks of the machine. Setting its date does not affect `now_ms`."""

    def now_ms(self) -> int:
        """Return monotonic time in milliseconds."""
        return time.monotonic_ns() // 1_000_000

    def wall_time(self) -> datetime:
        """Return the machine's date and time in UTC."""
        return datetime.now(UTC)
