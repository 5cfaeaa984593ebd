"""The clocks of a node: monotonic time for timers, and wall time for certificates and the agreed time."""

import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    """A node's source of time.

    The simulator provides a virtual clock, and applications can supply their own.
    """

    def now_ms(self) -> int:
        """Read the monotonic clock, which drives timers.

        Returns:
            Milliseconds since an arbitrary origin. The value never decreases.
        """
        ...

    def wall_time(self) -> datetime:
        """Read the wall clock, which is used to validate certificates and to agree on the time.

        Returns:
            The current time as a timezone-aware datetime.
        """
        ...


class SystemClock:
    """The operating system's clocks.

    Setting the system time does not affect `now_ms`.
    """

    def now_ms(self) -> int:
        """Read the system's monotonic clock.

        Returns:
            Milliseconds since an arbitrary origin.
        """
        return time.monotonic_ns() // 1_000_000

    def wall_time(self) -> datetime:
        """Read the system's wall clock.

        Returns:
            The current time in UTC.
        """
        return datetime.now(UTC)
