"""A socket stream that writes directly to the socket, without a task switch or a turn of the event loop.

A short message costs less than a task switch, so it is written through a second descriptor of the same socket. The
event loop reads, and writes only what the system's send buffer did not take at once.
"""

import errno
import os
from collections import deque

from anyio.abc import SocketAttribute, SocketStream

from bftkit.embedding.forks import close_in_children, forget
from bftkit.network.tls_stream import RECEIVE_BYTES


class DirectStream:
    """One end of a connection, which forked children close. One task may receive while others write."""

    def __init__(self, stream: SocketStream) -> None:
        """Take ownership of an anyio stream; raises `OSError` if it is closed."""
        self._stream = stream
        # The event loop may close its own descriptor at any time, and the system may reuse the number at once.
        try:
            self._descriptor = os.dup(stream.extra(SocketAttribute.raw_socket).fileno())
        except AttributeError:  # uvloop drops the socket object of a closed connection.
            raise OSError(errno.EBADF, os.strerror(errno.EBADF)) from None
        self._file = close_in_children(self._descriptor)
        self._left: deque[bytes] = deque()
        self.has_received: bool = False
        """Whether `receive` has returned any data."""

    def write(self, item: bytes) -> bool:
        """Write what the system accepts at once; return False if `send` must write the rest.

        Raises:
            OSError: the connection is lost.
        """
        # Bytes of an earlier write may still wait. New ones must not overtake them.
        if not self._left:
            try:
                written = os.write(self._descriptor, item)
            except BlockingIOError:
                written = 0
            if written == len(item):
                return True
            item = item[written:]
        self._left.append(item)
        return False

    async def send(self, item: bytes = b"") -> None:
        """Write everything that is left, then the item; only one task at a time may call this."""
        if item:
            self.write(item)
        while self._left:
            # The item stays in the queue while it is sent, so that a `write` in the meantime appends to the queue.
            await self._stream.send(self._left[0])
            self._left.popleft()

    async def receive(self, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """Wait for data and return it, at least one byte."""
        data = await self._stream.receive(max_bytes)
        self.has_received = True
        return data

    async def aclose(self) -> None:
        """Close at once."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
        try:
            await self._stream.aclose()
        finally:
            forget(self._file)
            # On asyncio, anyio keeps what was read ahead: megabytes, until the garbage collector finds this stream.
            if (protocol := getattr(self._stream, "_protocol", None)) is not None:
                protocol.read_queue.clear()
