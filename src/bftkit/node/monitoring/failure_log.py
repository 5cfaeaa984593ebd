"""Log exceptions raised by commands and queries.

Clients see only the exception type.
"""

import logging
import traceback
from collections import deque

from bftkit.app.execution.user_code import FailedCall
from bftkit.app.typed.transaction import large_field_warning
from bftkit.core.skip import format_entry
from bftkit.host.clock import Clock
from bftkit.host.log_lines import log_event

PAUSE_MS = 60_000
"""Minimum interval between logged tracebacks for the same exception.

The limit is needed because clients can trigger exceptions at any rate.
"""

OVERFLOWS_KEPT = 1_000
"""Number of recent commands with a RecursionError that a node can name when the states diverge."""

_logger = logging.getLogger("bftkit.application")


class FailureLog:
    """Logs tracebacks from commands and queries, at most once a minute per exception type and source line."""

    def __init__(self, node: str, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._latest: dict[tuple[str, str], tuple[int, int]] = {}
        """The last logging time and the number of suppressed repeats, keyed by exception type and source line."""
        self._overflows: deque[tuple[int, int]] = deque(maxlen=OVERFLOWS_KEPT)

    def note(self, failed: FailedCall) -> None:
        """Log a failed call, unless the same failure was logged within the last `PAUSE_MS`."""
        kind, now = type(failed.error).__name__, self._clock.now_ms()
        if failed.index is not None and type(failed.error) is RecursionError:
            self._overflows.append((failed.height, failed.index))
        place = _place(failed.error)
        logged_at, more = self._latest.get((kind, place), (now - PAUSE_MS, 0))
        if now - logged_at < PAUSE_MS:
            self._latest[kind, place] = (logged_at, more + 1)
            return
        self._latest[kind, place] = (now, 0)
        which, event = "a query", "query_failed"
        if failed.index is not None:
            event = "command_failed"
            which = f"the {'command' if failed.index >= 0 else 'hook or timer'} at {failed.height}/{failed.index}"
        text = f"{which} raised {kind}{f'; {more} more since the last message' if more else ''}"
        about = {"height": failed.height, "index": failed.index, "kind": kind}
        error: BaseException | None = failed.error
        try:
            traceback.format_exception(failed.error)  # it calls methods of the exception, and `logging` would raise
        except Exception:
            error, text = None, f"{text}; its traceback, which ends at {place}, cannot be formatted"
        log_event(_logger, logging.WARNING, self._node, event, text, error, **about)

    def note_divergence(self, certified_height: int) -> None:
        """Name the commands since the last certified state that may have overflowed the stack on this member only."""
        if entries := [format_entry(*entry) for entry in self._overflows.copy() if entry[0] > certified_height]:
            text = (
                f'the states may differ because of a RecursionError at "{",".join(entries)}": bound the recursion '
                "in the application; if no quorum has the same state, add these entries to node.skip on every member"
            )
            log_event(_logger, logging.ERROR, self._node, "overflow_suspected", text)

    def note_skip(self, entries: str) -> None:
        """Warn that `node.skip` is set, because an incorrect setting can undo executed commands."""
        log_event(_logger, logging.WARNING, self._node, "skips_entries", f"does not execute {entries}: see node.skip")

    def note_large_field(self, field: str, size: int) -> None:
        """Log that a plain field of a typed class has become large."""
        text = large_field_warning(field, size)
        log_event(_logger, logging.WARNING, self._node, "large_field", text, field=field, bytes=size)

    def note_pending_upgrade(self, changes: list[str], version: int) -> None:
        """Log that the next version of the application is loaded but not active."""
        text = f"version {version} is loaded and waits for `bftkit cluster upgrade {version}`: it {', '.join(changes)}"
        log_event(_logger, logging.WARNING, self._node, "upgrade_pending", text)

    def note_missing_program(self, problem: str) -> None:
        """Warn that the node cannot execute the log of its epoch."""
        log_event(_logger, logging.WARNING, self._node, "program_missing", problem)

    def note_unchecked_results(self) -> None:
        """Warn that replay results are not being compared with those of the previous program."""
        text = "accepts changed replay results: remove `accept_other_results` once the members agree again"
        log_event(_logger, logging.WARNING, self._node, "accepts_other_results", text)


def _place(error: BaseException) -> str:
    """Return the file name and line number at which an exception was raised."""
    frames = list(traceback.walk_tb(error.__traceback__))
    return f"{frames[-1][0].f_code.co_filename}:{frames[-1][1]}" if frames else ""
