"""The block that is being executed, as a command sees it: its header, its agreed time and its generation."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from bftkit.apps.replicated.execution.limits import Limits
from bftkit.core.bounds import Name, Number, OptionalDigest

GENERATION_SPAN = 10**12
"""Number of block heights reserved for each generation.

A chain that starts from exported rows has a later generation than the chain that exported them.
"""
LAST_GENERATION = 900
"""Highest generation. It keeps heights below 10**15, so that JavaScript represents them exactly."""
MAX_TIME_MS = 253_402_300_799_999
"""The last millisecond that a `datetime` can represent."""

UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


class BlockHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Block metadata that is known before execution and is identical on all nodes.

    Attributes:
        height: The number of blocks with commands or timers so far, including this one, plus 10**12 times the
            generation.
        time_ms: The agreed time in milliseconds since 1970.
        parent: The hash of the previous block of the chain, which the class may not have seen.
        origin: The public key of the validator that proposed the block, in hexadecimal.
    """

    height: Number = 0
    time_ms: Annotated[int, Meta(ge=0, le=MAX_TIME_MS)] = 0
    parent: OptionalDigest = b""
    origin: Name = ""

    @property
    def time(self) -> datetime:
        """The block's agreed time as a UTC datetime."""
        return UNIX_EPOCH + self.time_ms * _MILLISECOND


def generation_of(height: int) -> int:
    """Return the generation to which a height belongs."""
    return height // GENERATION_SPAN


def milliseconds_of(moment: datetime) -> int:
    """Convert a datetime to Unix milliseconds, rounding up.

    Raises:
        TypeError: `moment` has no time zone.
    """
    if getattr(moment, "tzinfo", None) is None:
        raise TypeError("invalid time: expected a datetime with a time zone, such as now() + timedelta(seconds=5)")
    return min(max(0, -((UNIX_EPOCH - moment) // _MILLISECOND)), MAX_TIME_MS)


current_block: ContextVar[tuple[BlockHeader, Any, Limits] | None] = ContextVar("bftkit_block", default=None)
"""The current block header, the application's timers (None in a query), and the active limits."""


@contextmanager
def after_block(header: BlockHeader, limits: Limits) -> Iterator[None]:
    """Make `header` the latest block for queries that run in this context."""
    token = current_block.set((header, None, limits))
    try:
        yield
    finally:
        current_block.reset(token)


def block() -> BlockHeader:
    """Return the header of the block being executed or, in a query, of the latest block.

    Returns:
        The block's height, time, parent hash and origin.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    current = current_block.get()
    if current is None:
        raise RuntimeError("cannot access the current block outside a node: use a Sandbox to test this code")
    return current[0]


def generation() -> int:
    """Return the generation of the cluster, which increases each time that its rows are exported and imported.

    Returns:
        0 in a cluster that did not start from an export.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return generation_of(block().height)


def next_number(last: int) -> int:
    """Advance a counter so that a cluster that starts from an export never reuses a number.

    Call it in a command or a hook: ``self.last = next_number(self.last)``.

    Args:
        last: The previous value of the counter. A counter starts at 0, and has 10**12 values in each generation.

    Returns:
        ``last + 1``, or ``generation() * 10**12 + 1`` if that is greater.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return max(last, generation() * GENERATION_SPAN) + 1


def active_limits() -> Limits:
    """Return the limits of the running command or query, or the default limits outside a node."""
    current = current_block.get()
    return Limits() if current is None else current[2]


def now() -> datetime:
    """Return the agreed time of the block being executed or, in a query, of the latest block.

    The time is identical on all nodes and in every replay, and never decreases.

    Returns:
        The time, in UTC.

    Raises:
        RuntimeError: The calling code is not being run by a node.
    """
    return block().time
