"""Bounds on what the RPC's clients can make a node hold: sockets, requests, and replies that they do not read.

Uvicorn has none of these bounds, and a node without a free file descriptor would fail at its next write.
"""

import asyncio  # noqa: TID251 - a callback of uvicorn's protocol has no task group
import math
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import chain
from typing import Any

import anyio
import msgspec
import uvicorn
from starlette.types import Scope

from bftkit import ConfigurationError
from bftkit.apps.abci.rpc.arguments import RpcError
from bftkit.apps.abci.rpc.time_slices import TimeSlices
from bftkit.apps.garbage import Garbage
from bftkit.chain import require_file_descriptors

MAX_CONNECTIONS, FEWEST_CONNECTIONS = 4_000, 500
"""The range of the limit on connections, in which the limit on open files decides."""

BACKLOG = 112
"""Asyncio accepts this many connections in each iteration, and closes those beyond the limit three iterations later."""

MAX_REFUSED = 64
"""Number of connections beyond the limit that stay open until their clients have read the refusal."""

MAX_UNSENT_BYTES = 64 << 20
"""The size of all unsent replies at which further calls wait."""

MAX_RECEIVED_BYTES = 4 << 20
"""What a client may send without completing a request, which bounds a WebSocket's pings and empty fragments."""

MAX_INCOMPLETE_BYTES = 64 << 20
"""The size of all incomplete requests above which the connection with the longest one is aborted."""

MAX_UNPARSED_BYTES = 128 << 20
"""The size of the reads that wait for a time slice, above which a connection with a further one is aborted."""

MAX_HELD_BYTES = 32 << 20
"""The size of the requests in progress, and of their batches' replies so far, above which further ones are refused."""

SHORT_BYTES = 16 << 10
"""The size up to which these three limits spare a request. The number of connections bounds such requests."""

LINE_BYTES = 128
"""What each line of an HTTP request adds to its size, because a parsed header takes that much memory."""

MAX_FRAMES, FEW_FRAMES = 10_000, 128
"""Number of WebSocket frames between two sweeps after which a connection is aborted if one read has more than few."""

_SLICE_BYTES = 1 << 10
"""How much of a WebSocket's data is parsed before its frames are counted."""

_TO_SPACES = bytes.maketrans(b"\t\r\n", b"   ")
_TOO_BLANK = b" " * 1_024
"""A run of white space that ends a connection. No client needs one, and a parser may take quadratic time for it."""

MAX_LINES, MAX_SEPARATORS = 4_096, 1 << 17
"""Number of lines in an HTTP request, and of its blanks and its head's escapes and commas. Each costs time to parse."""

WRITE_TIMEOUT_S = 10.0
MIN_READ_BYTES = 1 << 20
"""How long a client may take to begin its first request, and to read its replies or this many bytes of them."""

REQUEST_TIMEOUT_S = 120.0
"""How long an HTTP connection may take for a request and its reply, which may be a batch of slow calls."""

SWEEP_S = 0.25

BUSY_REPLY = msgspec.json.encode(
    {"jsonrpc": "2.0", "id": None, "error": RpcError("too many clients are waiting; try again later").document()}
)
"""The reply to a request that was not read, because there are too many connections or calls."""

_BUSY_RESPONSE = (
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\ncontent-type: application/json\r\n"
    b"content-length: %d\r\n\r\n%b" % (len(BUSY_REPLY), BUSY_REPLY)
)


def reserve_connections() -> int:
    """Return the maximum number of connections, for which the process has files, or raise ConfigurationError."""
    count = MAX_CONNECTIONS
    while True:
        try:
            require_file_descriptors(count + MAX_REFUSED + 4 * BACKLOG)
        except ConfigurationError:
            if count <= FEWEST_CONNECTIONS:
                raise
            count -= 100
        else:
            return count


def listen(host: str, port: int) -> socket.socket:
    """Bind the RPC's address, or raise ConfigurationError."""
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigurationError(f"the RPC cannot listen on {host}:{port}: {error.strerror}") from error
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit it
    return listener


class EmbeddedServer(uvicorn.Server):
    """A server in a program that does other things too."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._is_stopping = anyio.Event()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Let the kernel queue a burst of connections. Asyncio has one number for that queue and for `BACKLOG`."""
        await super().startup(sockets)
        for listener in sockets or ():
            listener.listen(MAX_CONNECTIONS)

    def stop(self) -> None:
        """Let `serve` close the connections and return."""
        self.should_exit = True
        self._is_stopping.set()

    async def main_loop(self) -> None:
        """Renew the header `Date` once a second. Uvicorn would wake ten times as often to look for a stop."""
        while not await self.on_tick(0):
            with anyio.move_on_after(1):
                await self._is_stopping.wait()

    @contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to the program."""
        yield


@dataclass(slots=True)
class _Client:
    transport: Any
    next_request_by: float
    read_by: float = math.inf
    unread: int = 0
    """The size of its buffer when `read_by` was set."""
    received: int = 0
    """The bytes since its last complete request or WebSocket message, and the last head, which uvicorn keeps."""
    pipelined: int = 0
    """What `received` was after its last read, if that has brought a request before the previous one's reply."""
    lines: int = 0
    separators: int = 0
    """The line ends since its last request began, and the blanks, escapes and commas."""
    tail: bytes = b""
    """Its last bytes, in which a run of white space may have begun."""

    def is_costly(self, data: bytes, *, is_head: bool) -> bool:
        """Count a part of an HTTP request, and return whether parsing the request would stall the event loop."""
        self.lines += (lines := data.count(b"\n"))
        self.received += lines * LINE_BYTES
        self.separators += sum(map(data.count, b" \t%," if is_head else b" \t"))
        return self.lines > MAX_LINES or self.separators > MAX_SEPARATORS


@dataclass(slots=True)
class _Counted:
    """Bytes that count until the end of a `with` block. A generator would cost each request several times as much."""

    release: Callable[[int], None]
    size: int

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        self.release(self.size)


class Clients:
    """The connections, their requests, and the replies that have not been sent."""

    def __init__(self, max_connections: int) -> None:
        self.max_connections: int = max_connections
        self._clients: dict[object, _Client] = {}
        """By transport. A client that resets a connection can use its address again while that socket is still open."""
        self._refused: dict[object, _Client] = {}
        """The connections beyond the limit, oldest first."""
        self._waiting = self._buffered = self._held = self._unparsed = self._frames = 0
        self._garbage = Garbage()
        self._has_work = asyncio.Event()
        """Set while a sweep may find a connection or a reply."""
        self.slices: TimeSlices = TimeSlices()

    def bounded(self, protocol: Any, *, is_http: bool = False) -> Any:
        """Return a subclass of an asyncio protocol, whose connections count towards the bounds."""
        clients, refused, slices, garbage = self._clients, self._refused, self.slices, self._garbage
        admit, count_unparsed, trim = self._admit, self._count_unparsed, self._trim

        class Bounded(protocol):  # type: ignore[misc]
            def connection_made(self, transport: Any) -> None:
                super().connection_made(transport)
                self.__client = _Client(transport, time.monotonic() + WRITE_TIMEOUT_S)
                self.app_state = {"client": self.__client}  # uvicorn copies this to the "state" of each request
                admit(self.__client)

            def data_received(self, data: bytes) -> None:
                garbage.add(len(data))
                if self.__client.transport in refused:
                    return
                if slices.is_free():
                    self.__parse(data)
                elif count_unparsed(len(data)) > MAX_UNPARSED_BYTES and len(data) > SHORT_BYTES:
                    count_unparsed(-len(data))
                    self.__client.transport.abort()
                else:
                    # Uvicorn pauses only while it parses, so it cannot resume before this data has been parsed.
                    self.__client.transport.pause_reading()
                    self.__parsing = asyncio.create_task(self.__parse_later(data))

            async def __parse_later(self, data: bytes) -> None:
                await slices.wait()
                count_unparsed(-len(data))
                if not self.__client.transport.is_closing():
                    self.__client.transport.resume_reading()
                    self.__parse(data)

            def __parse(self, data: bytes) -> None:
                self.__client.received += len(data)
                recent = self.__client.tail + data.translate(_TO_SPACES)
                self.__client.tail = recent[-len(_TOO_BLANK) :]
                is_head = is_http and (self.cycle is None or self.cycle.response_complete or not self.cycle.more_body)
                is_costly = is_http and self.__client.is_costly(data, is_head=is_head)
                if self.__client.received > MAX_RECEIVED_BYTES or _TOO_BLANK in recent or is_costly:
                    self.__client.transport.abort()
                else:
                    super().data_received(data)
                    self.__client.pipelined = self.__client.received if is_http and self.is_pipelining else 0
                    if self.__client.received > SHORT_BYTES:
                        trim()

            def connection_lost(self, error: Exception | None) -> None:
                clients.pop(self.__client.transport, None)
                refused.pop(self.__client.transport, None)
                super().connection_lost(error)

        return Bounded

    def _admit(self, client: _Client) -> None:
        """Count a new connection, or refuse it. A reset would leave the outcome of its call unknown.

        Closing a socket before its request has arrived causes one, so it stays open, and its input is discarded.
        """
        transport = client.transport
        self._has_work.set()
        # A WebSocket continues an HTTP connection.
        if transport in self._clients or len(self._clients) < self.max_connections:
            self._clients[transport] = client
            return
        if len(self._refused) >= MAX_REFUSED:
            self._refused.pop(next(iter(self._refused))).transport.abort()
        self._refused[transport] = client
        transport.write(_BUSY_RESPONSE)
        try:
            transport.write_eof()
        except OSError:  # the client has left
            transport.abort()

    def is_crowded(self) -> bool:
        """Return whether so few connections are free that none should be kept after its reply."""
        return self.max_connections - len(self._clients) < self.max_connections // 8

    def _count_unparsed(self, size: int) -> int:
        self._unparsed += size
        return self._unparsed

    def _trim(self) -> None:
        clients = self._clients.values()
        if sum(each.pipelined or each.received for each in clients) > MAX_INCOMPLETE_BYTES:
            longest = max(clients, key=lambda each: each.pipelined or each.received)
            longest.received = longest.pipelined = 0
            longest.transport.abort()

    def with_few_frames(self, protocol: Any) -> Any:
        """Return a subclass of uvicorn's WebSocket protocol that stops parsing a flood of frames.

        A read may have 40,000 frames, and the event loop reads from all sockets before it runs anything else.
        """

        def is_flood(count: int, in_this_read: int) -> bool:
            self._frames += count
            return self._frames > MAX_FRAMES and in_this_read > FEW_FRAMES

        class Counting(protocol):  # type: ignore[misc]
            def data_received(self, data: bytes) -> None:
                self.__frames = 0
                for start in range(0, len(data), _SLICE_BYTES):
                    if not self.transport.is_closing():
                        super().data_received(data[start : start + _SLICE_BYTES])

            def handle_events(self) -> None:
                self.__frames += (count := len(self.conn.events))
                if is_flood(count, self.__frames):
                    self.transport.abort()
                else:
                    super().handle_events()

        return Counting

    def on_request(self, scope: Scope) -> None:
        """Note that a request has begun, or a WebSocket has delivered a message. A WebSocket may stay idle."""
        client: _Client = scope["state"]["client"]
        client.lines = client.separators = 0
        client.next_request_by = time.monotonic() + (REQUEST_TIMEOUT_S if scope["type"] == "http" else math.inf)

    def on_complete(self, scope: Scope) -> int:
        """Note that a request or a WebSocket's message has been read, and return the size of its head."""
        size = len(scope["raw_path"]) + len(scope["query_string"]) + sum(map(len, chain(*scope["headers"])))
        size += LINE_BYTES * len(scope["headers"])
        scope["state"]["client"].received = size
        return size

    def holding(self, size: int) -> AbstractContextManager[None]:
        """Count the bytes that a call keeps, also after its client has left, or raise RpcError if there is no room."""
        if size > SHORT_BYTES and self._held + size > MAX_HELD_BYTES:
            raise RpcError("too many long requests are waiting; try again later")
        self._held += size
        return _Counted(self._release, size)

    def _release(self, size: int) -> None:
        self._held -= size

    async def room(self) -> None:
        """Wait until another reply may be built."""
        while self._waiting + self._buffered > MAX_UNSENT_BYTES:
            await anyio.sleep(SWEEP_S)

    def sending(self, data: bytes) -> AbstractContextManager[None]:
        """Count a reply while it is sent, and afterwards until the next sweep has looked at the buffers."""
        self._waiting += len(data)
        return _Counted(self._on_sent, len(data))

    def _on_sent(self, size: int) -> None:
        self._waiting -= size
        self._buffered += size
        self._garbage.add(size)
        self._has_work.set()

    async def sweep(self) -> None:
        """Abort the connections that are too slow or hold too much, and free the closed ones, until cancelled."""
        while True:
            await self._has_work.wait()
            await anyio.sleep(SWEEP_S)
            if not self._clients and not self._refused:
                self._has_work.clear()
            self._garbage.collect_if_due()
            now, self._buffered, self._frames = time.monotonic(), 0, 0
            connected = chain(self._clients.values(), self._refused.values())
            for client in sorted(connected, key=lambda each: each.transport.get_write_buffer_size()):
                size = client.transport.get_write_buffer_size()
                if not size or not client.unread or size <= client.unread - MIN_READ_BYTES:
                    client.unread, client.read_by = size, now + WRITE_TIMEOUT_S
                # A WebSocket answers pings without waiting for room.
                is_excess = size > 0 and self._buffered + size > 2 * MAX_UNSENT_BYTES
                if is_excess or now > min(client.read_by, client.next_request_by):
                    client.transport.abort()
                else:
                    self._buffered += size
