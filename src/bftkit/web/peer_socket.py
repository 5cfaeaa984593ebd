"""An accepted socket, with optional TLS, that reads only on demand.

Data that the server has not requested stays in the kernel, so a peer cannot fill the gateway's memory. The node's
`DirectStream` is not used because it needs two file descriptors, which would halve the number of stream readers.
"""

import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import StrEnum
from typing import Any

import anyio
from anyio.abc import TaskGroup

from bftkit.host.embedding.background import asyncio_loop

RECEIVE_BYTES = 32_768
"""Size of the socket's receive buffer, and of the largest read."""
ANONYMOUS_TLS_BYTES = 2_048
"""Size of the largest read that is decrypted in one turn, which bounds the number of tiny records."""
LINGER_S = 1.0
"""Seconds for which a closing connection discards input, because unread input would reset the connection."""


class ConnectionEnd(StrEnum):
    """The reason why a connection ended."""

    CLOSED = "closed"
    LIMIT = "limit"
    IDLE = "idle"
    STALLED = "stalled"
    MALFORMED = "malformed"


class _Readability:
    """Waits for input like `anyio.wait_readable`, but stays registered with asyncio between waits.

    Registering again for each request would add a tenth to its cost.
    """

    def __init__(self, watched: socket.socket) -> None:
        self._socket = watched
        self._descriptor = watched.fileno()
        self._loop: Any = asyncio_loop()
        self._future: Any = None
        """The future of the latest wait, or None while the socket is not registered."""

    async def wait(self) -> None:
        if self._loop is None:
            await anyio.wait_readable(self._descriptor)
            return
        await anyio.lowlevel.checkpoint_if_cancelled()
        if self._future is None:
            self._loop.add_reader(self._descriptor, self._wake)
        elif self._is_readable():  # uvloop reports a reset only once, even if data preceded it
            await anyio.lowlevel.checkpoint()
            return
        self._future = self._loop.create_future()
        await self._future

    def _is_readable(self) -> bool:
        try:
            self._socket.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
        return True

    def _wake(self) -> None:
        if self._future.done():  # the loop would otherwise report the unread input in every iteration
            self.unregister()
        else:
            self._future.set_result(None)

    def unregister(self) -> None:
        if self._future is not None:
            self._future = None
            self._loop.remove_reader(self._descriptor)


class PeerSocket:
    """The server's end of a connection.

    One task may receive while other tasks send. Network errors are not raised: they set `is_lost`, after which reads
    return nothing and writes are discarded.
    """

    def __init__(self, accepted: socket.socket, tls: ssl.SSLContext | None, stall_s: float, tasks: TaskGroup) -> None:
        """Wrap a non-blocking socket, whose peer may leave output unread for `stall_s` seconds.

        Output that must wait is written by a task in `tasks`, which has to end before the socket is closed.
        """
        self.is_lost: bool = False
        self.end: ConnectionEnd = ConnectionEnd.CLOSED
        self.unsent: bytearray = bytearray()
        """Output that did not fit in the kernel's buffer."""
        self.turn: Callable[[Callable[[], bytes]], Awaitable[None]] | None = None
        """Waits for the turn of a piece of input, while the connection is anonymous."""
        self._pause: anyio.CancelScope | None = None
        self._socket = accepted
        self._stall_s = stall_s
        self._tasks = tasks
        self._readable = _Readability(accepted)
        self._drained: anyio.Event | None = None
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = None if tls is None else tls.wrap_bio(self._incoming, self._outgoing, server_side=True)

    async def receive(self) -> bytes:
        """Wait for input, and return it; the result is empty once the connection has ended.

        The first call also performs the TLS handshake. Cancellation loses no input.
        """
        while not self.is_lost:
            await self.drain()  # a peer that does not read must not be able to cause more output
            await self._readable.wait()
            is_paced = self._tls is not None and self.turn is not None
            if is_paced and not await self.pause():
                break
            try:
                if not (data := self._socket.recv(ANONYMOUS_TLS_BYTES if is_paced else RECEIVE_BYTES)):
                    self.abort()
                elif plain := data if self._tls is None else self._decrypt(self._tls, data):
                    return plain
            except BlockingIOError:
                continue
            except OSError:
                self.abort()
        return b""

    async def pause(self, unparsed: Callable[[], bytes] = bytes) -> bool:
        """Let other connections run before more input is processed, and return whether this one is still open.

        `unparsed` returns that input; it is a function so that a waiting connection holds no copy.
        """
        if self.turn is None or self.is_lost:
            await anyio.lowlevel.checkpoint()
        else:
            with anyio.CancelScope() as self._pause:
                await self.turn(unparsed)
            self._pause = None
        return not self.is_lost

    def _decrypt(self, tls: ssl.SSLObject, data: bytes) -> bytes:
        self._incoming.write(data)
        records = []
        try:
            with suppress(ssl.SSLWantReadError):
                while self._incoming.pending:
                    if record := tls.read(RECEIVE_BYTES):
                        records.append(record)
                    elif records:  # the input that preceded the close alert is still valid
                        break
                    else:
                        raise ConnectionResetError("the peer has ended the TLS session")
        finally:
            self._transmit(self._outgoing.read())  # handshake messages and alerts
        return b"".join(records)

    def write(self, data: bytes) -> None:
        """Write without waiting; to bound `unsent`, the caller must `drain` between writes."""
        if self._tls is not None and data and not self.is_lost:
            try:
                self._tls.write(data)
            except ssl.SSLError:
                self.abort()
            data = self._outgoing.read()
        self._transmit(data)

    def _transmit(self, data: bytes) -> None:
        if not data or self.is_lost:
            return
        self.unsent += data
        if self._drained is None:
            self._send_some()
            if self.unsent:
                self._drained = anyio.Event()
                self._tasks.start_soon(self._send_rest, self._drained)

    def _send_some(self) -> None:
        try:
            del self.unsent[: self._socket.send(self.unsent)]
        except BlockingIOError:
            return
        except OSError:
            self.abort()

    async def _send_rest(self, drained: anyio.Event) -> None:
        try:
            while self.unsent:
                with anyio.fail_after(self._stall_s):
                    await anyio.wait_writable(self._socket)
                self._send_some()
        except TimeoutError:
            self.abort(ConnectionEnd.STALLED)
        self._drained = None
        drained.set()

    async def drain(self) -> None:
        """Wait until the kernel has taken all output, or the connection is lost."""
        if self._drained is not None:
            await self._drained.wait()

    async def finish(self) -> None:
        """Send the remaining output, signal its end, and give the peer time to read it."""
        if self._tls is not None and not self.is_lost:
            with suppress(ssl.SSLError):  # raised because the peer's own close alert has not arrived
                self._tls.unwrap()
            self._transmit(self._outgoing.read())
        self._tls = None
        await self.drain()
        with anyio.move_on_after(LINGER_S), suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
            while await self.receive():
                await self.pause()

    def abort(self, reason: ConnectionEnd | None = None) -> None:
        """Discard the remaining output, and wake the tasks that wait for the socket."""
        self.is_lost, self.end = True, reason or self.end
        self.unsent.clear()
        if self._pause is not None:
            self._pause.cancel()
        with suppress(OSError):  # the peer may have reset the connection already
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop watching the socket, so that its owner can close it."""
        self._readable.unregister()
