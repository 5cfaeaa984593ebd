"""Encode the replicated state as a byte stream, so that it never has to fit in memory as a whole.

::

    length 8 | header | length 8 | part | length 8 | part | ...

The header holds the library's state, and the parts hold the state machine's. The reader restores the original part
boundaries regardless of how the stream was chunked in transit.
"""

from collections.abc import Iterable, Iterator
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.app.execution.blocks import LastBlock
from bftkit.core.bounds import Number
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import ApplicationError, StorageError
from bftkit.protocol.reconfig.commands import ChangeState

_LENGTH_BYTES = 8


class SnapshotHeader(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The first part of a snapshot, which holds the replicated state managed by bftkit."""

    height: Number
    sessions: Annotated[bytes, Meta(max_length=2**32 - 1)]
    changes: ChangeState
    last_block: LastBlock


class SnapshotStream:
    """The state at one height, as an iterable of bytes.

    The stream may be read later, on another thread, and more than once.
    """

    def __init__(self, header: SnapshotHeader, parts: Iterable[bytes]) -> None:
        self._header = canonical(header)
        self._parts = parts

    def __iter__(self) -> Iterator[bytes]:
        """Yield the encoded snapshot in chunks.

        Raises:
            ApplicationError: The state machine fails to return its parts.
        """
        yield len(self._header).to_bytes(_LENGTH_BYTES, "big") + self._header
        for part in checked_parts(self._parts):
            # Length and part are separate items, since joining them would copy the part.
            yield len(part).to_bytes(_LENGTH_BYTES, "big")
            yield part


def checked_parts(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield a state machine's snapshot parts.

    Raises:
        ApplicationError: Reading fails or a part is not bytes.
    """
    try:
        for part in parts:
            if not isinstance(part, bytes):
                raise ApplicationError(f"snapshot parts must be bytes, not {type(part).__name__}")
            yield part
    except ApplicationError:
        raise
    except Exception as error:
        raise ApplicationError(f"the state machine failed to produce a snapshot part: {error!r}") from error


def open_snapshot_stream(stream: Iterable[bytes | memoryview]) -> tuple[SnapshotHeader, Iterator[bytes]]:
    """Return a snapshot stream's header and a lazy iterator over the parts that follow it.

    Both this function and the iterator raise StorageError if the stream is malformed or ends too early.
    """
    reader = _Reader(stream)
    try:
        header = reader.part()
        if header is None:
            raise StorageError("missing snapshot header: the snapshot is empty")
        return msgspec.msgpack.decode(header, type=SnapshotHeader), iter(reader.part, None)
    except DECODE_ERRORS as error:
        raise StorageError(f"cannot decode the snapshot header: {error}") from error


class _Reader:
    """Reassembles length-prefixed parts from arbitrarily sized chunks."""

    def __init__(self, stream: Iterable[bytes | memoryview]) -> None:
        self._stream = iter(stream)
        self._buffer = bytearray()

    def part(self) -> bytes | None:
        """Return the next snapshot part, or None at the end of the stream."""
        if not self._fill(_LENGTH_BYTES):
            if self._buffer:
                raise StorageError(
                    f"truncated snapshot: expected a length prefix of {_LENGTH_BYTES} bytes, got {len(self._buffer)}"
                )
            return None
        length = int.from_bytes(self._take(_LENGTH_BYTES), "big")
        if not self._fill(length):
            raise StorageError(f"truncated snapshot: expected a part of {length:,} bytes, got {len(self._buffer):,}")
        return self._take(length)

    def _fill(self, length: int) -> bool:
        """Read until `length` bytes are buffered.

        Returns:
            False if the stream ends first.
        """
        while len(self._buffer) < length:
            piece = next(self._stream, None)
            if piece is None:
                return False
            self._buffer += piece
        return True

    def _take(self, length: int) -> bytes:
        # Through a view, because a slice of a bytearray would be one more copy.
        taken = bytes(memoryview(self._buffer)[:length])
        del self._buffer[:length]
        return taken
