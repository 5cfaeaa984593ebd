"""Progress reports for exports and imports."""

import logging
from collections.abc import Callable

from bftkit.host.clock import SystemClock

REPORT_EVERY_MS = 2_000

ShowProgress = Callable[[str], None]
"""A function that shows one line of text to the user."""


def log_progress(text: str) -> None:
    """Log a progress report, for callers without a terminal."""
    logging.getLogger("bftkit").info("%s", text)


class ProgressMeter:
    """Reports how much of a file was processed, at the start and then every `REPORT_EVERY_MS`."""

    def __init__(self, show: ShowProgress, title: str, total_bytes: int) -> None:
        self._show, self._title, self._total_bytes = show, title, max(1, total_bytes)
        self._done_bytes = 0
        self._now_ms = SystemClock().now_ms
        self._report_at = self._now_ms() + REPORT_EVERY_MS
        show(title)

    def count(self, data: bytes) -> bytes:
        """Count the next part of the file, and return it."""
        self._done_bytes += len(data)
        if (now := self._now_ms()) >= self._report_at:
            self._report_at = now + REPORT_EVERY_MS
            self._show(f"{self._title}: {self._done_bytes / self._total_bytes:.0%}")
        return data
