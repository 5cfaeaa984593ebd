"""Serve a gateway with uvicorn, inside a running program.

Uvicorn implements HTTP and WebSocket, but does not limit connections that have not sent a request, and has no timeout
for request headers or for peers that stop reading. This module therefore accepts and monitors connections itself.

Uvicorn's access log is disabled: it would expose the tokens in stream URLs, and any peer could flood it.
"""

import logging
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import anyio
import h11
from anyio.abc import TaskStatus
from uvicorn import Config
from uvicorn.protocols.http.flow_control import FlowControl
from uvicorn.protocols.http.h11_impl import H11Protocol
from uvicorn.protocols.websockets.websockets_sansio_impl import WebSocketsSansIOProtocol
from uvicorn.server import ServerState

from bftkit.errors import ConfigurationError, TemporaryProblem
from bftkit.host.config.hosts import for_resolver, is_loopback
from bftkit.host.embedding.background import BackgroundTask, asyncio_loop
from bftkit.host.platform import open_file_limits
from bftkit.web.gateway import Gateway
from bftkit.web.upstream import WRITE_FRAMES

MAX_CONNECTIONS = 16_384
MAX_TLS_HANDSHAKES = 256
"""Maximum number of concurrent TLS handshakes, each of which needs a 256 KiB buffer."""
RECEIVE_BYTES = 32_768
"""Socket receive buffer size, which also bounds each read.

Linux doubles this value.
"""
STALL_TIMEOUTS = 3
"""Number of timeout periods after which a peer that has stopped reading is disconnected.

The delay gives the peer a chance to read the error message.
"""
CLOSE_S = 2.0
"""Grace period, in seconds, for in-flight requests at shutdown."""

_log = logging.getLogger("bftkit")


MAX_HEAD_BYTES = 16_384
READER_RATE, READER_BURST_S = 1_024, 16
"""Inbound WebSocket rate limit in bytes per second, and its burst length in seconds.

The limit is low because stream readers only need to send pings.
"""

_errors = logging.getLogger("bftkit.web.server")
_errors.setLevel(logging.ERROR)


class _Flow(FlowControl):
    """Flow control that keeps reading paused while pipelined requests are queued.

    By default, uvicorn would resume reading for every request body.
    """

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
        """Run the application with `write_frames` available as an ASGI extension."""
        extensions: Any = self.scope["extensions"]
        extensions[WRITE_FRAMES] = self.write_frames
        await super().run_asgi()

    def write_frames(self, frames: bytes) -> bool:
        """Send complete WebSocket frames without waiting.

        Returns:
            True on success, or False if the send buffer is full or the connection is closing.
        """
        if self.close_sent or not self.writable.is_set() or self.transport.is_closing():
            return False
        self.transport.write(frames)
        return True

    def data_received(self, data: bytes) -> None:
        """Process incoming bytes.

        The peer is disconnected if it exceeds the rate limit or fragments a message.
        """
        now = time.monotonic()
        if self.handshake_initiated:
            self._paid_until = max(self._paid_until, now) + len(data) / READER_RATE
        if self._paid_until <= now + READER_BURST_S:
            super().data_received(data)
        if self._paid_until > now + READER_BURST_S or self.frames:
            self.transport.abort()


@asynccontextmanager
async def serving(
    gateway: Gateway,
    listen: str = "127.0.0.1:8080",
    *,
    tls: tuple[Path, Path] | None = None,
    max_connections: int = MAX_CONNECTIONS,
) -> AsyncIterator[str]:
    """Serve a gateway for the duration of an `async with` block, then close it.

    Args:
        gateway: The application returned by `app`.
        listen: The address to listen on, as "host:port". Port 0 selects a free port.
        tls: Paths of the certificate chain and its private key, to serve HTTPS.
        max_connections: Maximum number of connections, capped at three quarters of the open file limit. Excess
            connections are closed immediately.

    Yields:
        The gateway's URL, such as `http://127.0.0.1:8080`.

    Raises:
        ConfigurationError: The address or the TLS files are invalid, the address is not loopback and `require_token`
            is off, or the event loop is neither asyncio nor uvloop.
        TemporaryProblem: The address cannot be bound.
    """
    if asyncio_loop() is None:
        raise ConfigurationError(
            "unsupported event loop: uvicorn needs asyncio; on trio, serve `app(client)` with another ASGI server"
        )
    host, port = split_address(listen)
    if not (is_loopback(host) or gateway.settings.require_token):
        raise ConfigurationError(
            f"cannot listen on non-loopback address {host} without `GatewaySettings(require_token=True)`"
        )
    context = None if tls is None else _tls_context(*tls)
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=4096)
    except OSError as error:
        raise TemporaryProblem(f"the gateway cannot listen on {listen}: {error.strerror}") from error
    with listener:
        listener.setblocking(False)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BYTES)
        most = min(max_connections, open_file_limits()[0] * 3 // 4)
        server = _Server(gateway, listener, context, most)
        task = BackgroundTask(server.run)
        await task.start()
        try:
            await gateway.start()
            shown = f"[{host}]" if ":" in host else host
            yield f"{'http' if tls is None else 'https'}://{shown}:{listener.getsockname()[1]}"
        finally:
            with anyio.CancelScope(shield=True):
                await task.cancel()
                listener.close()
                await server.stop()
        if task.failure is not None:
            raise task.failure


def split_address(listen: str) -> tuple[str, int]:
    """Split a "host:port" address into its host and port.

    Raises:
        ConfigurationError: The address is malformed.
    """
    with suppress(ValueError):
        parts = urlsplit(f"//{listen}")
        if parts.hostname and parts.port is not None and parts.netloc == listen:
            return for_resolver(parts.hostname), parts.port
    raise ConfigurationError(f"invalid listen address {listen!r}: expected HOST:PORT, such as 127.0.0.1:8080")


def _tls_context(certificate: Path, key: Path) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(certificate, key, password="")
    except OSError as error:
        raise ConfigurationError(f"cannot load certificate {certificate} with key {key}: {error}") from error
    return context


class _Server:
    """Accepts and monitors the connections of one listening socket."""

    def __init__(self, gateway: Gateway, listener: socket.socket, tls: ssl.SSLContext | None, most: int) -> None:
        self._gateway = gateway
        self._listener = listener
        self._most = most
        self._timeout_s = gateway.settings.timeout_s
        self._tls: dict[str, Any] = {} if tls is None else {"ssl": tls, "ssl_handshake_timeout": self._timeout_s}
        self._handshakes = anyio.Semaphore(MAX_TLS_HANDSHAKES)
        self._state = ServerState()
        config = Config(
            gateway,
            http="h11",
            ws=ReaderConnection,
            ws_max_size=1024,  # readers send no messages
            ws_per_message_deflate=False,  # it would compress each message for each reader
            h11_max_incomplete_event_size=MAX_HEAD_BYTES,
            proxy_headers=False,
            log_config=None,
        )
        self._protocol = partial(HttpConnection, config, self._state, {})

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._cut_off_stalled)
            task_status.started()
            while True:
                await self._handshakes.acquire()
                tasks.start_soon(self._begin, await self._accept())

    async def _accept(self) -> socket.socket:
        while True:
            try:
                connection, _ = self._listener.accept()
            except BlockingIOError:
                await anyio.wait_readable(self._listener)
            except OSError as error:
                _log.warning("the gateway cannot accept a connection: %s", error)
                await anyio.sleep(0.1)
            else:
                if len(self._state.connections) + MAX_TLS_HANDSHAKES - self._handshakes.value <= self._most:
                    return connection
                connection.close()
                await anyio.lowlevel.checkpoint()

    async def _begin(self, connection: socket.socket) -> None:
        loop: Any = asyncio_loop()
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            await loop.connect_accepted_socket(self._protocol, connection, **self._tls)
        except OSError as error:
            _log.debug("a connection to the gateway failed: %s", error)
            connection.close()
        finally:
            self._handshakes.release()

    async def _cut_off_stalled(self) -> None:
        """Close stalled connections.

        A connection is stalled if the peer sends no complete request for one timeout period, or reads nothing for
        `STALL_TIMEOUTS` periods.
        """
        before: dict[Any, tuple[object, int, int]] = {}
        while True:
            await anyio.sleep(self._timeout_s)
            seen = {}
            connection: Any
            for connection in list(self._state.connections):
                cycle, unsent = getattr(connection, "cycle", connection), connection.transport.get_write_buffer_size()
                awaits_request = isinstance(connection, HttpConnection) and (cycle is None or cycle.response_complete)
                last_cycle, last_unsent, stalls = before.get(connection, (self, 0, 0))
                stalls = stalls + 1 if 0 < last_unsent <= unsent else 0
                if stalls >= STALL_TIMEOUTS or (awaits_request and cycle is last_cycle and not unsent):
                    connection.transport.abort()
                seen[connection] = cycle if awaits_request else self, unsent, stalls
            before = seen

    async def stop(self) -> None:
        """End the streams, wait briefly for in-flight requests, and close all connections."""
        await self._gateway.close()
        with anyio.move_on_after(CLOSE_S):
            while self._state.tasks:
                await anyio.sleep(0.01)
        for connection in list(self._state.connections):
            connection.transport.abort()
        for task in self._state.tasks:
            task.cancel()
        await anyio.lowlevel.checkpoint()
