"""Detect work of this node that does not end: a sync of the log, a command, or anything else on the event loop."""

import threading
from collections.abc import Callable

from bftkit.observability.stall_reasons import command_stall, disk_stall, loop_stall

STALL_S = 2.0
"""How long one piece of work may take before the node reports it."""

LONGEST_STEP_S = 0.5
"""Most time that counts between two samples: if the whole process was suspended, no work is to blame."""


class Duration:
    """For how long successive samples have been equal."""

    def __init__(self) -> None:
        self._value: object = None
        self._sampled_s = self._seconds = 0.0

    def sample(self, value: object, now_s: float) -> float:
        """Return for how many seconds the samples have had this value; 0 for None."""
        is_same = value is not None and value == self._value
        self._seconds = self._seconds + min(now_s - self._sampled_s, LONGEST_STEP_S) if is_same else 0.0
        self._value, self._sampled_s = value, now_s
        return self._seconds


class StallSampler:
    """Looks at the work in progress from time to time, so that the work itself need not read a clock; thread-safe."""

    def __init__(self, sync: Callable[[], int | None], command: Callable[[], tuple[int, int] | None]) -> None:
        """`sync` returns the number of the running sync, `command` height and index of the running command."""
        self._sync, self._command = sync, command
        self._of_sync, self._of_command, self._of_loop = Duration(), Duration(), Duration()
        self._lock = threading.Lock()
        self.reason: str = ""
        """What was stalled at the last sample, in words; empty if nothing was."""
        self.disk_hangs: bool = False
        """Whether a sync was stalled at the last sample."""

    def sample(self, now_s: float, blocked_in: str | None = None) -> str:
        """Update and return `reason`; `blocked_in` is the function in which the event loop stands, if it is blocked."""
        with self._lock:
            command = self._command()
            sync_s = self._of_sync.sample(self._sync(), now_s)
            command_s = self._of_command.sample(command, now_s)
            loop_s = self._of_loop.sample(None if blocked_in is None else True, now_s)
            self.disk_hangs = sync_s >= STALL_S
            # The disk comes first: a command may only wait for it.
            if self.disk_hangs:
                self.reason = disk_stall(sync_s)
            elif command is not None and command_s >= STALL_S:
                self.reason = command_stall(*command, command_s)
            else:
                self.reason = loop_stall(blocked_in, loop_s) if blocked_in and loop_s >= STALL_S else ""
            return self.reason
