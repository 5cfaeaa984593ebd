"""Log records about nodes, and their form as lines on standard error.

The library only sends records to the loggers below `bftkit`. The process of a node writes all records of its program,
also those of the application, with `log_to_stderr`.
"""

import json
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Any

from bftkit.errors import ApplicationError, BftkitError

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
