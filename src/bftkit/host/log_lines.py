"""Log records about nodes, and their form as lines on standard error.

The library only sends records to the loggers below `bftkit`. The process of a node writes all records of its program,
also those of the application, with `log_to_stderr`.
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

MOST_REPEATS, REPEATS_S = 10, 60.0
"""A process writes equal lines so often within so many seconds, and then counts them."""
MOST_KINDS = 1_000
"""Different lines that are counted at a time."""

_NUMBER = re.compile(r"(?<![\w-])\d+")
_ATTRIBUTES = {*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"}
"""Attributes that every record has; all others are fields of its event."""


def log_event(
    logger: logging.Logger,
    level: int,
    node: str,
    event: str,
    detail: object,
    error: BaseException | None = None,
    **fields: Any,
) -> None:
    """Log an event of a node: `event` is its name, `detail` a sentence. With `error`, the record has a traceback."""
    if logger.isEnabledFor(level):
        extra = {"event": event, "node": node, "detail": str(detail), **fields}
        logger.log(level, "%s: %s", node, extra["detail"], extra=extra, exc_info=error)


def defect_in(error: BaseException) -> BaseException | None:
    """Return an exception if a programmer needs its traceback; None for errors of files, disks and peers."""
    is_of_application = isinstance(error, ApplicationError) and error.__cause__ is not None
    return error if is_of_application or not isinstance(error, BftkitError) else None


class JsonLines(logging.Formatter):
    """Formats each record as one line of JSON with the keys `time`, `event`, `level` and `detail`, and its fields.

    A record of another library, or of the application, has the event "log" and the name of its `logger`.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, without its end."""
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        fields = {name: value for name, value in vars(record).items() if name not in _ATTRIBUTES}
        if "event" not in fields:
            fields = {"event": "log", "logger": record.name, **fields}
        line: dict[str, Any] = {"time": time, "event": fields.pop("event"), "level": record.levelname.lower(), **fields}
        line.setdefault("detail", record.getMessage())
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        elif record.exc_text:  # of a worker process
            line["traceback"] = record.exc_text
        return json.dumps(line, default=str)


READABLE = logging.Formatter("%(asctime)s  %(levelname)-7s  %(message)s")
"""Formats records for people."""


class _StderrHandler(logging.StreamHandler[Any]):
    """Writes records, and limits those that repeat. Debug records are not limited."""

    def __init__(self) -> None:
        super().__init__()
        self._since = 0.0
        self._counts: Counter[tuple[str, int, str, str]] = Counter()

    def emit(self, record: logging.LogRecord) -> None:
        if not 0 <= record.created - self._since < REPEATS_S or len(self._counts) >= MOST_KINDS:
            self.report_repeats()
            self._since = record.created
        try:
            text = record.getMessage()
        except Exception:  # as every handler: a record of the application must not change the result of its command
            self.handleError(record)
            return
        if record.levelno > logging.DEBUG:
            # A trouble is the same with another port or duration; other lines have their news in the numbers.
            text = _NUMBER.sub("N", text) if record.levelno >= logging.WARNING else text
            kind = record.name, record.levelno, str(getattr(record, "group", "")), text[:1_000]
            self._counts[kind] += 1
            if self._counts[kind] > MOST_REPEATS:
                return
        super().emit(record)

    def report_repeats(self) -> None:
        """Write how many lines of each kind were left out, and count anew."""
        counts, self._counts = self._counts, Counter()
        for (name, level, _, text), count in list(counts.items()):
            if (more := count - MOST_REPEATS) > 0:
                record = logging.LogRecord(name, level, "", 0, "%d more times: %s", (more, text), None)
                vars(record).update(event="repeated", count=more)
                super().emit(record)

    def handleError(self, record: logging.LogRecord) -> None:  # noqa: N802
        """Drop the record.

        The log file often lies on the same disk as the node's data. If that is full, the node must wait and not fail.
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
