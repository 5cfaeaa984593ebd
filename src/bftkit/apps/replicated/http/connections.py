"""Accept connections, and bound what their peers can make the node hold or do.

Uvicorn speaks HTTP and WebSocket, but bounds neither sockets, TLS handshakes, headers, slow peers nor frames, and a
node without a free file descriptor would fail at its next write. So this module accepts each socket itself, and passes
it to a subclass of uvicorn's protocol.
"""

import asyncio  # noqa: TID251 - uvicorn runs only on asyncio
import logging
import math
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.utils import formatdate
from typing import Any, cast

import anyio
import httptools
import uvicorn
from anyio.abc import TaskGroup
from starlette.types import ASGIApp, Receive, Scope, Send

from bftkit.apps.garbage import Garbage
from bftkit.apps.replicated.http.watched_files import WatchedFiles

PEER_TIMEOUT_S = 30.0
"""How long a peer may take to begin its next request, to send a body, or to read a response or a message.

It is also how long a request may outlive its connection.
"""
MAX_BODY_BYTES = 1 << 20
"""The size of a body or a WebSocket message. No transaction is longer."""
MAX_HEAD_BYTES, MAX_HEADERS = 16 << 10, 100
"""The size of all parts of a request other than its body, and the number of its headers."""
MAX_POSTED_BYTES = 4 << 10
"""The size of the frames, or of the parts of a response, that a connection collects for one write."""
MAX_PIPELINED = 4
"""The number of unanswered requests on one connection."""
MIN_STRANGERS = 512
"""The connections that have shown no valid token may be so many, or a quarter of the limit. Each has buffers."""
FRAME_RATE, FRAME_BURST = 2, 32
"""The WebSocket frames that a peer may send in a second, and at once. A reader sends only its query and pings."""
REPORT_INTERVAL_S = 60.0
"""How often the log may repeat one offence of one offender."""

STRANGER = "a caller without a valid token"

_ACCEPTS_IN_A_TURN = 64
_KEY = "bftkit.connection"
_SILENT = logging.Logger("uvicorn", logging.CRITICAL)
"""Takes the place of uvicorn's loggers, which belong to the program, and which any stranger could flood."""

_logger = logging.getLogger("bftkit.http")


class Connection:
    """One socket, from before its TLS handshake until it is closed.

    A connection is *held* while it has an admitted request or WebSocket, and is otherwise *idle*. An idle connection
    always has a deadline, and may be closed to make room for a new one.
    """

    def __init__(self, owner: Connections, address: str) -> None:
        self._owner = owner
        self.address: str = address
        """The peer's IP address."""
        self.user: str = STRANGER
        """The user of the last admitted request."""
        self.deadline: float = math.inf
        self.lifetime: anyio.CancelScope = anyio.CancelScope()
        """Cancelled to close the connection, and when the peer has closed it."""
        self.requests: dict[asyncio.Task[Any], asyncio.TimerHandle | None] = {}
        """The running requests. Each gets a timer that cancels it when the connection is closed."""
        self.unanswered: int = 0
        self.holders: int = 0
        self.drained: anyio.Event | None = None
        """Exists while the write buffer is full."""
        self.transport: asyncio.WriteTransport | None = None
        self._posted = bytearray()

    def report(self, offence: str, detail: str = "", error: Exception | None = None) -> bool:
        """Name this connection's user in the log, and return True, unless the offence has been logged recently."""
        return self._owner.report(self.user, offence, f"from {self.address}{detail and ': '}{detail}", error)

    def count_received(self, data: bytes) -> None:
        """Count bytes from the peer towards the next collection of garbage."""
        self._owner.garbage.add(len(data))

    def abort(self, offence: str) -> None:
        """Report an offence, and close the connection."""
        self.report(offence)
        self.lifetime.cancel()

    def hold(self, user: str) -> None:
        """Keep the connection for an admitted request."""
        self._owner.remove_idle(self)
        self.user, self.deadline, self.holders = user, math.inf, self.holders + 1

    def release(self) -> None:
        """Undo `hold`."""
        self.holders -= 1
        self._owner.add_idle(self)

    def wait_for_peer(self) -> None:
        """Close the connection unless `end_wait` follows in time."""
        self.deadline = time.monotonic() + PEER_TIMEOUT_S

    def end_wait(self) -> None:
        """Undo `wait_for_peer`."""
        if self.holders:
            self.deadline = math.inf

    @contextmanager
    def waiting_for_peer(self) -> Iterator[None]:
        """Close the connection if the body of `with` takes too long."""
        self.wait_for_peer()
        try:
            yield
        finally:
            self.end_wait()

    def write(self, data: bytes) -> None:
        """Write a part of a response. Uvicorn would make one system call for the head, and one for the body."""
        if not self.post(data) and self.transport is not None:
            self.flush()
            self.transport.write(data)

    def is_closing(self) -> bool:
        """Return whether nothing more can be written."""
        return self.transport is None or self.transport.is_closing()

    def close(self) -> None:
        """Close the connection after the last response."""
        self.flush()
        if self.transport is not None:
            self.transport.close()

    def post(self, data: bytes) -> bool:
        """Write a few bytes in the next turn of the event loop, with all others posted until then, or return False."""
        if self.drained is not None or len(self._posted) + len(data) > MAX_POSTED_BYTES:
            return False
        if not self._posted:
            asyncio.get_running_loop().call_soon(self.flush)
        self._posted += data
        return True

    def flush(self) -> None:
        """Write the posted bytes now."""
        data, self._posted = self._posted, bytearray()
        if data and self.transport is not None and not self.transport.is_closing():
            self.transport.write(data)

    async def drain(self) -> None:
        """Wait until the peer has read most of what has been sent, or the connection is closed."""
        if self.drained is not None:
            await self.drained.wait()

    def resume_writing(self) -> None:
        """End the wait in `drain`."""
        if self.drained is not None:
            self.drained.set()
        self.drained = None


def connection_of(scope: Scope) -> Connection:
    """Return the connection of a request."""
    connection: Connection = scope["state"][_KEY]
    return connection


class _Config(uvicorn.Config):
    def configure_logging(self) -> None:
        """Leave the logging to the program."""


class Connections:
    """Serves an ASGI application on a bounded number of connections."""

    def __init__(
        self, application: ASGIApp, limit: int, tls: WatchedFiles[ssl.SSLContext] | None, garbage: Garbage
    ) -> None:
        self._application, self._limit, self._tls = application, limit, tls
        self.garbage: Garbage = garbage
        self.open: dict[Connection, None] = {}
        self._idle: tuple[dict[Connection, None], ...] = {}, {}
        """The idle connections of users and of strangers, each oldest first."""
        self._reported: dict[tuple[str, str], float] = {}
        options: dict[str, Any] = {
            "interface": "asgi3",
            "lifespan": "off",
            "proxy_headers": False,
            "timeout_keep_alive": 2 * PEER_TIMEOUT_S,
            "ws_max_size": MAX_BODY_BYTES,
            "ws_per_message_deflate": False,  # each reader would compress each message
        }
        plain = _Config(self._serve_request, http="httptools", ws="websockets-sansio", **options)
        plain.load()
        self._config = _Config(self._serve_request, ws=_bounded_websocket(plain.ws_protocol_class), **options)
        self._protocol = _bounded_http(plain.http_protocol_class)
        self._state = uvicorn.Server(self._config).server_state

    async def _serve_request(self, scope: Scope, receive: Receive, send: Send) -> None:
        connection = connection_of(scope)
        task = cast("asyncio.Task[Any]", asyncio.current_task())  # cheaper than a cancel scope
        connection.requests[task] = None if connection in self.open else _cancel_later(task)
        try:
            await self._application(scope, receive, send)
        finally:
            if timer := connection.requests.pop(task):
                timer.cancel()
            connection.unanswered -= 1
            self.add_idle(connection)

    async def accept(self, listener: socket.socket, tasks: TaskGroup) -> None:
        """Accept connections until cancelled."""
        while True:
            await anyio.wait_readable(listener)
            try:
                for _ in range(_ACCEPTS_IN_A_TURN):
                    self._add(*listener.accept(), tasks)
            except BlockingIOError, ConnectionError:
                continue
            except OSError as error:
                self.report("the HTTP API", "cannot accept a connection", str(error))
                await anyio.sleep(0.1)

    def _add(self, accepted: socket.socket, address: Any, tasks: TaskGroup) -> None:
        connection = Connection(self, address[0])
        if len(strangers := self._idle[True]) >= max(MIN_STRANGERS, self._limit // 4):
            self._displace(next(iter(strangers)))
        if len(self.open) >= self._limit:
            # Refusing the new connection would let silent peers lock out all users. The larger group loses one, so
            # that neither strangers nor a user's spare connections displace the other group.
            larger = max(self._idle, key=len)
            self._displace(oldest := next(iter(larger), connection))
            if oldest is connection:
                accepted.close()
                return
        self.open[connection] = None
        self.add_idle(connection)
        tasks.start_soon(self._run, connection, accepted)

    def _displace(self, connection: Connection) -> None:
        connection.abort("has lost a connection, because max_connections is reached")
        self._remove(connection)

    async def _run(self, connection: Connection, accepted: socket.socket) -> None:
        def protocol() -> Any:
            return self._protocol(config=self._config, server_state=self._state, app_state={_KEY: connection})

        transport = None
        try:
            with connection.lifetime, suppress(OSError):  # the TLS handshake has failed
                context = None if self._tls is None else self._tls.get()
                transport, _ = await asyncio.get_running_loop().connect_accepted_socket(protocol, accepted, ssl=context)
                await anyio.sleep_forever()
        finally:
            self._remove(connection)
            if transport is not None:
                transport.abort()

    def add_idle(self, connection: Connection) -> None:
        """Give a connection that is not held a new deadline."""
        if connection in self.open and not connection.holders:
            connection.deadline = time.monotonic() + PEER_TIMEOUT_S
            self._idle[connection.user == STRANGER][connection] = None

    def remove_idle(self, connection: Connection) -> None:
        """Protect a connection from being closed in favour of a new one."""
        self._idle[connection.user == STRANGER].pop(connection, None)

    def _remove(self, connection: Connection) -> None:
        self.remove_idle(connection)
        self.open.pop(connection, None)
        for task, timer in connection.requests.items():
            connection.requests[task] = timer or _cancel_later(task)

    def sweep(self) -> None:
        """Close the connections whose deadlines have passed, free the closed ones, and update the `Date` header."""
        self.garbage.collect_if_due()
        now, self._state.default_headers = time.monotonic(), [(b"date", formatdate(usegmt=True).encode())]
        for connection in [each for each in self.open if each.deadline < now]:
            if connection.holders:
                connection.report("sends or reads too slowly")
            connection.lifetime.cancel()
        self._reported = {key: until for key, until in self._reported.items() if until > now}

    def report(self, offender: str, offence: str, detail: str, error: Exception | None = None) -> bool:
        """Log an offence, unless it has been logged recently. Only `detail` may depend on what a stranger has sent."""
        if is_new := (offender, offence) not in self._reported:
            self._reported[offender, offence] = time.monotonic() + REPORT_INTERVAL_S
            _logger.warning("%s %s (%s)", offender, offence, detail, exc_info=error)
        return is_new

    async def end_requests(self, grace_s: float) -> None:
        """Wait for the requests in flight, and cancel those that take longer than `grace_s`."""
        if self._state.tasks:
            await asyncio.wait(self._state.tasks, timeout=grace_s)
        while self._state.tasks:
            for connection in self.open:
                connection.lifetime.cancel()
            for task in self._state.tasks:
                task.cancel()
            await asyncio.wait(self._state.tasks, timeout=0.1)


def _cancel_later(request: asyncio.Task[Any]) -> asyncio.TimerHandle:
    """End a request without a connection. Not at once, so that leaving does not free a user's slot for more work."""
    return request.get_loop().call_later(PEER_TIMEOUT_S, request.cancel)


def _tracked(protocol: Any) -> Any:
    """Return a subclass of one of uvicorn's protocols that keeps its `Connection` up to date."""

    class Tracked(protocol):  # type: ignore[misc]
        def __init__(self, **arguments: Any) -> None:
            super().__init__(**arguments)
            self.tracked: Connection = arguments["app_state"][_KEY]
            self.logger, self.access_log = _SILENT, False

        def connection_made(self, transport: asyncio.WriteTransport) -> None:
            self.tracked.transport = transport
            super().connection_made(transport)

        def pause_writing(self) -> None:
            self.tracked.drained = self.tracked.drained or anyio.Event()
            super().pause_writing()

        def resume_writing(self) -> None:
            self.tracked.resume_writing()
            super().resume_writing()

        def connection_lost(self, error: Exception | None) -> None:
            self.tracked.lifetime.cancel()
            self.tracked.resume_writing()
            super().connection_lost(error)

    return Tracked


def _bounded_http(protocol: Any) -> Any:
    """Bound the requests of a connection. The methods `on_...` are the callbacks of `httptools`."""

    class BoundedHttp(_tracked(protocol)):  # type: ignore[misc]
        _head_bytes = 0

        def data_received(self, data: bytes) -> None:
            self.tracked.count_received(data)
            self._head_bytes += len(data)
            self._unset_keepalive_if_required()
            while data:
                try:
                    self.parser.feed_data(data)
                    break
                except httptools.HttpParserUpgrade as upgrade:
                    data = self._upgrade(data[upgrade.args[0] :])
                except httptools.HttpParserError:
                    self.send_400_response("Invalid HTTP request received.")
                    break
            if self._head_bytes > MAX_HEAD_BYTES:
                self.tracked.abort("has sent a URL or headers that are too long")

        def _upgrade(self, rest: bytes) -> bytes:
            """Handle a request that asks for another protocol, and return the bytes to parse next."""
            if (method := self.parser.get_method()) == b"CONNECT":
                self.send_400_response("CONNECT is not supported.")
            elif not self._should_upgrade():
                # The parser skips the body of any upgrade, such as h2c, so a call would run with its default arguments.
                # A new parser reads the request again without that header (RFC 9110 §7.8).
                line = b" ".join([method, self.url, b"HTTP/" + self.parser.get_http_version().encode()])
                headers = [name + b": " + value for name, value in self.headers if name != b"upgrade"]
                self.parser: Any = httptools.HttpRequestParser(self)
                self.tracked.unanswered -= 1
                return b"\r\n".join([line, *headers, b"", rest])
            elif self.cycle is None or self.cycle.response_complete:
                self.handle_websocket_upgrade()
            else:  # the earlier request would never learn that the socket is writable or closed
                self.tracked.abort("has pipelined a WebSocket behind a request")
            return b""

        def _require(self, condition: bool, offence: str) -> None:
            if not condition:
                self.tracked.abort(offence)
                raise ValueError(offence)  # stops the parser

        def on_message_begin(self) -> None:
            self.tracked.unanswered += 1
            self._require(self.tracked.unanswered <= MAX_PIPELINED, "has pipelined too many requests")
            super().on_message_begin()

        def on_header(self, name: bytes, value: bytes) -> None:
            self._require(len(self.headers) < MAX_HEADERS, "has sent too many headers")
            super().on_header(name, value)

        def on_headers_complete(self) -> None:
            if not self.parser.should_upgrade():
                super().on_headers_complete()
                self.cycle.transport = self.tracked  # for `write`, `is_closing` and `close`
            elif self._should_upgrade():  # see `_upgrade`
                super().on_headers_complete()

        def on_body(self, body: bytes) -> None:
            self._head_bytes -= len(body)
            super().on_body(body)

        def on_message_complete(self) -> None:
            if not self.parser.should_upgrade():
                self._require(self._head_bytes <= MAX_HEAD_BYTES, "has sent a URL or headers that are too long")
                self._head_bytes = 0
                super().on_message_complete()

    return BoundedHttp


def _bounded_websocket(protocol: Any) -> Any:
    """Bound the frames of a WebSocket. An ASGI application sees neither pings nor the fragments of a message."""

    class BoundedWebSocket(_tracked(protocol)):  # type: ignore[misc]
        _has_handshake = False
        _header, _rest = b"", 0
        """The start of an incomplete frame header, or the number of bytes that the last frame still lacks."""
        _paid_at = 0.0
        """The time at which the peer may send a full burst again."""

        def __init__(self, **arguments: Any) -> None:
            super().__init__(**arguments)
            self.conn.logger = _SILENT

        def data_received(self, data: bytes) -> None:
            self.tracked.count_received(data)
            # The first call has the upgrade request, which the HTTP protocol has read in full.
            if self._has_handshake:
                now = time.monotonic()
                self._paid_at = max(self._paid_at, now) + self._count_frames(self._header + data) / FRAME_RATE
                if self._paid_at > now + FRAME_BURST / FRAME_RATE:
                    self.tracked.abort("has sent too many WebSocket frames")
                    return
            self._has_handshake = True
            super().data_received(data)

        def _count_frames(self, data: bytes) -> int:
            at, count = self._rest, 0
            while count <= FRAME_BURST and at + 2 <= len(data):  # RFC 6455 §5.2
                length = data[at + 1] & 0x7F
                end = at + 2 + {126: 2, 127: 8}.get(length, 0)
                if end > len(data):
                    break
                at, count = end + 4 + (int.from_bytes(data[at + 2 : end]) if length > 125 else length), count + 1
            self._header, self._rest = data[at:], max(0, at - len(data))
            return count

    return BoundedWebSocket
