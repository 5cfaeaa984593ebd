"""Detect stalled work: a log sync, a command, a query, or anything that blocks the event loop."""

import threading
from collections.abc import Callable

from bftkit.replication.member.health import STALL_MS, Duration


class StallSampler:
    """Detects stalls by periodically sampling the work in progress.

    With sampling, the work itself never needs to read a clock. This class is thread-safe.
    """

    def __init__(
        self,
        sync: Callable[[], int | None],
        command: Callable[[], tuple[int, int] | None],
        query: Callable[[], object] = lambda: None,
    ) -> None:
        """Initialize the sampler.

        `sync` returns the ID of the running sync, and `command` returns the height and index of the running command.
        `query` returns the query that should have ended. All return None when idle.
        """
        self._sync, self._command = sync, command
        self._of_sync, self._of_command, self._of_loop = Duration(), Duration(), Duration()
        self._query, self._of_query = query, Duration()
        self._lock = threading.Lock()
        self.reason: str = ""
        """A description of the stall found by the last sample, or empty if there was none."""
        self.stalled_command: tuple[int, int] | None = None
        """The height and index of the stalled command, if a command is the cause."""
        self.disk_hangs: bool = False
        """Whether a sync was stalled at the last sample."""

    def sample(self, now_ms: int, *, is_loop_blocked: bool = False) -> str:
        """Sample the work in progress and return a description of any stall, which every client may read."""
        with self._lock:
            command = self._command()
            sync_ms = self._of_sync.sample(self._sync(), now_ms)
            command_ms = self._of_command.sample(command, now_ms)
            query_ms = self._of_query.sample(self._query(), now_ms)
            loop_ms = self._of_loop.sample(is_loop_blocked or None, now_ms)
            self.disk_hangs = sync_ms >= STALL_MS
            # Blame the disk first: the command may just be waiting for it.
            self.stalled_command = command if command_ms >= STALL_MS and not self.disk_hangs else None
            if self.disk_hangs:
                self.reason = disk_stall(sync_ms / 1_000)
            elif self.stalled_command is not None:
                self.reason = command_stall(*self.stalled_command, command_ms / 1_000)
            elif query_ms >= STALL_MS:
                self.reason = f"a query cannot be interrupted and is {query_ms / 1_000:.0f} s overdue"
            else:
                self.reason = loop_stall(loop_ms / 1_000) if loop_ms >= STALL_MS else ""
            return self.reason


def disk_stall(seconds: float) -> str:
    """Return the message for a stalled log sync."""
    return f"its disk hangs: a sync of the log has not returned for {seconds:.0f} s"


def command_stall(height: int, index: int, seconds: float) -> str:
    """Return the message for a stalled command."""
    return f"command {height}/{index} has not returned for {seconds:.0f} s"


def loop_stall(seconds: float) -> str:
    """Return the message for a blocked event loop."""
    return f"its event loop is blocked: no progress for {seconds:.0f} s"
