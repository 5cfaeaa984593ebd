"""Bound what the peer of a WebSocket may send.

Neither uvicorn nor nginx limits the frames of an open WebSocket, and an ASGI application never sees pings or the
fragments of a message. One token could therefore occupy the event loop with pings, and fill the memory with unread
pongs or empty fragments. Uvicorn's `ws` setting accepts any asyncio protocol, so a filter stands in front of its own.
"""

import time
from asyncio import Protocol  # noqa: TID251 - uvicorn runs only on asyncio
from itertools import cycle
from typing import Any

MAX_PAYLOAD_BYTES = 125
"""Maximum size of an inbound message, which is the size of the largest ping."""
FRAME_RATE, FRAME_BURST = 2, 32
"""Maximum number of inbound frames per second, and at once. A stream reader sends only pings and pongs.

A read that completes no frame counts as a frame, because it takes about as much time.
"""

_FINAL, _TEXT, _LENGTH, _HEADER_BYTES = 0x80, 0x01, 0x7F, 6  # RFC 6455 §5.2


def with_frame_limit(protocol: Any) -> type[Protocol]:
    """Return a protocol class that passes its events on to an instance of `protocol`, until the peer sends too much."""

    class FrameLimit(Protocol):
        def __init__(self, **arguments: Any) -> None:
            self._inner: Protocol = protocol(**arguments)
            self._unparsed = bytearray()
            self._has_handshake = False
            self._paid_at = 0.0
            """The time at which the peer may send a full burst again."""

        def connection_made(self, transport: Any) -> None:
            self._transport = transport
            self._inner.connection_made(transport)

        def data_received(self, data: bytes) -> None:
            # The first call has the upgrade request, which the HTTP protocol has already read in full.
            if not self._has_handshake or self._allows(data):
                self._has_handshake = True
                self._inner.data_received(data)
            else:
                self._transport.abort()

        def _allows(self, data: bytes) -> bool:
            now, unparsed, count = time.monotonic(), self._unparsed, 0
            unparsed += data
            while len(unparsed) >= 2 and count <= FRAME_BURST:
                if not unparsed[0] & _FINAL or (length := unparsed[1] & _LENGTH) > MAX_PAYLOAD_BYTES:
                    return False
                if len(unparsed) < _HEADER_BYTES + length:
                    break
                if unparsed[0] == _FINAL | _TEXT and not _is_utf_8(unparsed[: _HEADER_BYTES + length]):
                    return False  # uvicorn would log a traceback
                del unparsed[: _HEADER_BYTES + length]
                count += 1
            self._paid_at = max(self._paid_at, now) + max(count, 1) / FRAME_RATE
            return self._paid_at <= now + FRAME_BURST / FRAME_RATE

        def connection_lost(self, exc: Exception | None) -> None:
            self._inner.connection_lost(exc)

        def pause_writing(self) -> None:
            self._inner.pause_writing()

        def resume_writing(self) -> None:
            self._inner.resume_writing()

    return FrameLimit


def _is_utf_8(frame: bytearray) -> bool:
    mask, payload = frame[2:_HEADER_BYTES], frame[_HEADER_BYTES:]
    try:
        bytes(byte ^ key for byte, key in zip(payload, cycle(mask))).decode()
    except UnicodeDecodeError:
        return False
    return True
