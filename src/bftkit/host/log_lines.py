"""Structured logging for nodes, and formatters for standard error.

The library only emits records to the `bftkit` logger hierarchy. A standalone node calls `log_to_stderr` to print all
records, including the application's.
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from bftkit.errors import ApplicationError, BftkitError

MAX_REPEATS, REPEATS_S = 10, 60.0
"""A message is logged at most `MAX_REPEATS` times in `REPEATS_S` seconds.

Additional repeats are only counted.
"""
MAX_DISTINCT = 1_000
"""Maximum number of distinct messages that the rate limiter tracks."""

_NUMBER = re.compile(r"(?<![\w-])(?:(?:[\da-f]{0,4}:){2,7}[\da-f]{0,4}|\d+)")
"""Matches an IPv6 address or a decimal number."""
_ATTRIBUTES = {*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"}
"""The standard attributes of a log record.

Any other attribute is a field of the logged event.
"""


def log_event(
    logger: logging.Logger,
    level: int,
    node: str,
    event: str,
    detail: object,
    error: BaseException | None = None,
    **fields: Any,
) -> None:
    """Log a structured node event.

    `event` is the machine-readable name and `detail` is the message. If `error` is given, its traceback is included.
    """
    if logger.isEnabledFor(level):
        extra = {"event": event, "node": node, "detail": str(detail), **fields}
        logger.log(level, "%s: %s", node, extra["detail"], extra=extra, exc_info=error)


def defect_in(error: BaseException) -> BaseException | None:
    """Return `error` if it indicates a bug and deserves a traceback, or None if it is an operational error."""
    is_of_application = isinstance(error, ApplicationError) and error.__cause__ is not None
    return error if is_of_application or not isinstance(error, BftkitError) else None


class JsonLines(logging.Formatter):
    """Formats each log record as one line of JSON.

    The line has the keys `time`, `event`, `level` and `detail`, plus the record's extra fields.

    Records from other libraries or from the application get the event name "log" and a `logger` field.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Format a record as JSON, without a trailing newline."""
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = {name: value for name, value in vars(record).items() if name not in _ATTRIBUTES}
        if "event" not in fields:
            fields = {"event": "log", "logger": record.name, **fields}
        line: dict[str, Any] = {"time": time, "event": fields.pop("event"), "level": record.levelname.lower(), **fields}
        line.setdefault("detail", record.getMessage())
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return json.dumps(line, default=str)


READABLE = logging.Formatter("%(asctime)s  %(levelname)-7s  %(message)s")
"""The formatter for human-readable logs."""


class _StderrHandler(logging.StreamHandler[Any]):
    """Writes records to standard error, and rate-limits repeated messages above the debug level."""

    def __init__(self) -> None:
        super().__init__()
        self._since = 0.0
        self._counts: Counter[tuple[str, int, str]] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        if not 0 <= record.created - self._since < REPEATS_S or len(self._counts) >= MAX_DISTINCT:
            self.report_repeats()
            self._since = record.created
        try:
            text = record.getMessage()
        except Exception:  # a malformed log call in the application must not change the result of a command
            self.handleError(record)
            return
        if record.levelno > logging.DEBUG:
            # Warnings that differ only in an address or a duration are repeats. In info messages, the numbers matter.
            text = _NUMBER.sub("N", text) if record.levelno >= logging.WARNING else text
            kind = record.name, record.levelno, text[:1_000]
            self._counts[kind] += 1
            if self._counts[kind] > MAX_REPEATS:
                return
        super().emit(record)

    def report_repeats(self) -> None:
        """Log how often each message was suppressed, and reset the counters."""
        counts, self._counts = self._counts, Counter()
        for (name, level, text), count in list(counts.items()):
            if (more := count - MAX_REPEATS) > 0:
                record = logging.LogRecord(name, level, "", 0, "%d more times: %s", (more, text), None)
                vars(record).update(event="repeated", count=more)
                super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        """Drop a record that cannot be formatted or written.

        The log file often shares a disk with the node's data. When that disk is full, the node must wait for space
        instead of crashing.
        """


@contextmanager
def log_to_stderr(formatter: logging.Formatter) -> Iterator[None]:
    """Write the records of all loggers to standard error while the context is open."""
    root, handler = logging.getLogger(), _StderrHandler()
    handler.setFormatter(formatter)
    level = root.level
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        yield
    finally:
        root.setLevel(level)
        root.removeHandler(handler)
        handler.report_repeats()
