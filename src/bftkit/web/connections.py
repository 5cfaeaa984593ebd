"""Uvicorn protocol subclasses that bound per-connection memory and disable the access log.

The access log would expose the tokens in stream URLs, and any peer could flood the log with warnings.
"""

import logging
import time
from typing import Any

import h11
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol

from bftkit.web.upstream import WRITE_FRAMES

MAX_HEAD_BYTES = 16_384
READER_RATE, READER_BURST_S = 1_024, 16
"""Inbound WebSocket rate limit in bytes per second, and its burst in seconds. Readers only need to send pings."""

_errors = logging.getLogger("bftkit.web.server")
_errors.setLevel(logging.ERROR)


class _Flow(FlowControl):
    """Keeps reading paused while pipelined requests are queued; uvicorn would resume for every request body."""

    def __init__(self, transport: Any, parser: h11.Connection) -> None:
        super().__init__(transport)
        self._parser = parser

    def resume_reading(self) -> None:
        # The parser rejects longer headers, so a larger buffer already holds a request that can start.
        if self.read_paused and len(self._parser.trailing_data[0]) <= MAX_HEAD_BYTES:
            super().resume_reading()


class HttpConnection(H11Protocol):
    """A connection that speaks HTTP/1.1."""

    logger: logging.Logger
    access_log: bool
    flow: FlowControl

    def connection_made(self, transport: Any) -> None:
        """Set up logging and flow control for a new connection."""
        self.logger, self.access_log = _errors, False
        super().connection_made(transport)
        self.flow = _Flow(transport, self.conn)


class ReaderConnection(WebSocketsSansIOProtocol):
    """A rate-limited WebSocket connection.

    Uvicorn alone would buffer unlimited unread pongs and empty message fragments.
    """

    logger: logging.Logger
    _paid_until = 0.0
    """Monotonic time at which the peer's rate limit is fully replenished."""

    def connection_made(self, transport: Any) -> None:
        """Set up logging for a new connection."""
        self.logger = self.conn.logger = _errors
        self.conn.debug = False
        super().connection_made(transport)

    async def run_asgi(self) -> None:
        """Run the application, and offer it `write_frames` as an extension."""
        extensions: Any = self.scope["extensions"]
        extensions[WRITE_FRAMES] = self.write_frames
        await super().run_asgi()

    def write_frames(self, frames: bytes) -> bool:
        """Send whole frames without waiting; return False instead if the connection is full or closing."""
        if self.close_sent or not self.writable.is_set() or self.transport.is_closing():
            return False
        self.transport.write(frames)
        return True

    def data_received(self, data: bytes) -> None:
        """Process incoming bytes; disconnect a peer that exceeds the rate limit or fragments a message."""
        now = time.monotonic()
        if self.handshake_initiated:
            self._paid_until = max(self._paid_until, now) + len(data) / READER_RATE
        if self._paid_until <= now + READER_BURST_S:
            super().data_received(data)
        if self._paid_until > now + READER_BURST_S or self.frames:
            self.transport.abort()
