"""A thread that logs where the event loop is blocked, which the loop itself cannot do."""

import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

BEAT_S = 0.5
"""Longest interval between two beats of a healthy event loop, and the interval at which the thread looks."""

MISSED_BEATS = 4
"""Number of looks without a beat after which the loop counts as blocked."""

_FRAMES = 12


class Watchdog:
    """Reports an event loop that has stopped calling `beat`. Create it in the loop's thread.

    It counts its own looks, and reads no clock, so that a process that was suspended as a whole is not reported. A call
    that holds the interpreter's lock suspends this thread too.

    Args:
        report: Gets the seconds without a beat and the loop's stack, in the watchdog's thread. While the loop stays
            blocked, it is called again whenever that time has doubled.
    """

    def __init__(self, report: Callable[[float, str], None]) -> None:
        self._report = report
        self._loop_thread = threading.get_ident()
        self._beats = self._seen = self._missed = 0
        self._next_report = MISSED_BEATS

    def beat(self) -> None:
        """Note that the event loop runs."""
        self._beats += 1

    def look(self) -> None:
        """Check once whether the loop has run since the last look."""
        if self._seen != (beats := self._beats):
            self._seen, self._missed, self._next_report = beats, 0, MISSED_BEATS
            return
        self._missed += 1
        if self._missed >= self._next_report and (frame := sys._current_frames().get(self._loop_thread)):  # noqa: SLF001
            self._next_report *= 2
            self._report(self._missed * BEAT_S, "".join(traceback.format_stack(frame, _FRAMES)).rstrip())

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Look periodically, in a thread, while the context is open."""
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(BEAT_S):
                self.look()

        threading.Thread(target=watch, name="bftkit watchdog", daemon=True).start()
        try:
            yield
        finally:
            ended.set()
