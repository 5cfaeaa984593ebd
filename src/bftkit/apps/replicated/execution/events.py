"""Events emitted during block execution. They are not stored in the state."""

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.core.bounds import Number

CALL_EVENT_BYTES = 1024 * 1024
"""Maximum total size of the events that one command or hook may emit."""
BLOCK_EVENT_BYTES = 16 * 1024 * 1024
"""Maximum total size of a block's events.

At this limit, submitted commands that emit are rejected and remaining scheduled commands wait for the next block. A
running hook or scheduled command is exempt: it is never retried, so callers must not be able to make it fail.
"""
EVENT_OVERHEAD_BYTES = 32
"""Bytes charged for each event in addition to its kind, data, shape and hook."""


class BlockEvent(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """An encoded event that a command or hook passed to `emit`."""

    command: Number | None
    """Index of the emitting command within its block, or None for a hook or a scheduled command."""
    kind: Annotated[str, Meta(max_length=CALL_EVENT_BYTES)]
    """Name of the event's class, or an empty string for a raw bytes event."""
    data: Annotated[bytes, Meta(max_length=CALL_EVENT_BYTES)]
    """The msgpack-encoded event, or the content of a raw bytes event."""
    shape: Annotated[bytes, Meta(max_length=CALL_EVENT_BYTES)] = b""
    """The encoded description of the event's class.

    Only the first event of each kind in a block has it.
    """
    hook: Annotated[str, Meta(max_length=CALL_EVENT_BYTES)] | None = None
    """Name of the emitting hook or scheduled command, or None for a submitted command."""


def with_shapes(events: Iterable[BlockEvent]) -> list[BlockEvent]:
    """Return a block's events with the `shape` of every event filled in."""
    shapes: dict[str, bytes] = {}
    return [msgspec.structs.replace(each, shape=shapes.setdefault(each.kind, each.shape)) for each in events]


class BlockEvents:
    """Collects the events of one block."""

    def __init__(self, running: Callable[[], int]) -> None:
        """Create an empty event collector.

        Args:
            running: Returns the index of the command or hook that is being executed.
        """
        self._running = running
        self.hook: str = ""
        """The name of the running hook, if the running index is negative."""
        self.events: list[BlockEvent] = []
        self._indexes: list[int] = []
        """The index of the call that emitted each event."""
        self._described: set[str] = set()
        self._bytes = 0
        self._call, self._bytes_before_call = 0, 0

    @property
    def is_full(self) -> bool:
        """Return whether the remaining scheduled commands must wait for the next block."""
        return self._bytes >= BLOCK_EVENT_BYTES

    def add(self, kind: str, data: bytes, shape: bytes = b"") -> None:
        """Append an event for the running call.

        Raises:
            Rejected: The event would exceed a size limit.
        """
        index = self._running()
        command, hook = (None, self.hook) if index < 0 else (index, None)
        event = BlockEvent(command, kind, data, b"" if kind in self._described else shape, hook)
        if index != self._call:
            self._call, self._bytes_before_call = index, self._bytes
        total = self._bytes + _size_of(event)
        if total - self._bytes_before_call > CALL_EVENT_BYTES:
            raise rejection(ErrorCode.EVENTS_TOO_LARGE, CALL_EVENT_BYTES)
        if total > BLOCK_EVENT_BYTES and index >= 0:
            raise rejection(ErrorCode.BLOCK_FULL, BLOCK_EVENT_BYTES)
        self.events.append(event)
        self._indexes.append(index)
        self._described.add(kind)
        self._bytes = total

    def undo(self, index: int) -> None:
        """Discard the events of the failed call at `index`."""
        events, indexes = self.events, self._indexes
        while events and indexes[-1] == index:
            indexes.pop()
            self._bytes -= _size_of(event := events.pop())
            if event.shape:
                self._described.remove(event.kind)
        self._bytes_before_call = self._bytes


def _size_of(event: BlockEvent) -> int:
    return len(event.kind) + len(event.data) + len(event.shape) + len(event.hook or "") + EVENT_OVERHEAD_BYTES


current_events: ContextVar[BlockEvents | None] = ContextVar("bftkit_events", default=None)
"""The collector that `emit` appends to, or None outside block execution."""
