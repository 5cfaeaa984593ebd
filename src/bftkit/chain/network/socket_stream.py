"""A socket stream that writes and reads without a task switch.

Writing a short message is cheaper than a task switch, so it is written directly through a duplicate descriptor. The
event loop writes only what does not fit in the kernel's send buffer. Under asyncio and uvloop, the loop's read event
passes received bytes straight to a callback.
"""

import errno
import math
import os
import socket
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NoReturn

from anyio.abc import SocketAttribute, SocketStream

from bftkit.chain.event_loop import callback_context
from bftkit.chain.forks import close_in_children, forget
from bftkit.chain.network.tls_stream import RECEIVE_BYTES

MIN_READ_BYTES: Final = 1_024
"""Minimum number of bytes charged to a stream's allowance per read, because a peer may send one byte at a time."""


class DirectStream:
    """A socket stream that is closed automatically in forked children.

    One task may receive while other tasks write.
    """

    def __init__(self, stream: SocketStream, allowance: float = math.inf) -> None:
        """Take ownership of an anyio stream.

        Raises:
            OSError: The stream is already closed.
        """
        self._stream = stream
        # The event loop may close its own descriptor at any time, and the system may reuse the number immediately.
        try:
            self._socket = socket.socket(fileno=socket.dup(stream.extra(SocketAttribute.raw_socket).fileno()))
        except (AttributeError, ValueError):  # uvloop drops the socket of a closed connection, or sets it to -1.
            raise OSError(errno.EBADF, os.strerror(errno.EBADF)) from None
        self._socket.setblocking(False)
        self._file = close_in_children(self._socket.fileno())
        self._left: deque[bytes] = deque()
        # anyio does not expose asyncio's transport and protocol. If they are missing, as under trio, a task reads.
        self._transport: Any = getattr(stream, "_transport", None)
        self._protocol: Any = getattr(stream, "_protocol", None)
        self.allowance: float = allowance
        """The remaining read budget of `receive`, in bytes."""
        # A new stream of anyio may read ahead without a limit.
        self.stop_delivery()

    def write(self, item: bytes) -> bool:
        """Write as much as possible without blocking.

        Returns:
            True if everything was written, False if `send` must write the rest.

        Raises:
            OSError: The connection is lost.
        """
        # Bytes of an earlier write may still wait. New ones must not overtake them.
        if not self._left:
            try:
                written = self._socket.send(item)
            except BlockingIOError:
                written = 0
            if written == len(item):
                return True
            item = item[written:]
        self._left.append(item)
        return False

    async def send(self, item: bytes = b"") -> None:
        """Write any buffered data, followed by `item`.

        Only one task at a time may call this method.
        """
        if item:
            self.write(item)
        while self._left:
            # The item stays in the queue while it is sent, so that a `write` in the meantime appends to the queue.
            await self._stream.send(self._left[0])
            self._left.popleft()

    async def receive(self, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """Wait for at least one byte and return the received data.

        Raises:
            OSError: The stream's read allowance is exhausted.
        """
        data = await self._stream.receive(max_bytes)
        self.allowance -= max(len(data), MIN_READ_BYTES)
        if self.allowance < 0:
            raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))
        return data

    decrypt: Callable[[bytes | memoryview], bytes] = staticmethod(bytes)
    """Return the bytes unchanged, since this stream is not encrypted."""

    async def deliver(self, on_bytes: Callable[[bytes], None]) -> NoReturn:
        """Pass incoming bytes to `on_bytes` until cancelled.

        The callback must not raise. A lost connection raises the same errors as in `receive`.
        """
        transport, protocol = self._transport, self._protocol
        if transport is None or protocol is None:
            while True:
                on_bytes(await self._stream.receive(RECEIVE_BYTES))
        # What the event loop has read ahead comes first.
        self.stop_delivery()
        while protocol.read_queue:
            on_bytes(await self._stream.receive(RECEIVE_BYTES))
        in_context: Callable[..., None] = callback_context().run
        protocol.data_received = partial(in_context, on_bytes)
        try:
            transport.set_protocol(protocol)  # uvloop looks up the method only here
            while True:
                # This makes the event loop read. As anyio gets no bytes, it waits until the connection ends.
                await self._stream.receive(RECEIVE_BYTES)
        finally:
            self.stop_delivery()
            del protocol.data_received
            if not transport.is_closing():
                transport.set_protocol(protocol)

    def stop_delivery(self) -> None:
        """Stop reading immediately.

        Cancelling `deliver` is not enough, because cancellation takes several event loop iterations.
        """
        if self._transport is not None and not self._transport.is_closing():
            self._transport.pause_reading()

    async def aclose(self) -> None:
        """Close the stream immediately."""
        self._socket.close()
        try:
            await self._stream.aclose()
        finally:
            forget(self._file)
            # On asyncio, anyio keeps what was read ahead: megabytes, until the garbage collector finds this stream.
            if self._protocol is not None:
                self._protocol.read_queue.clear()
