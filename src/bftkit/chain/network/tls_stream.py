"""A TLS stream whose `receive` method returns all available records at once.

anyio's own `TLSStream` returns one record (16 KiB) per `receive`, and does not send the alert that says why a handshake
failed. The alert is sent here, so that the operator of the other side sees the reason.
"""

import ssl
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn, Protocol

import anyio

RECEIVE_BYTES: Final = 256 * 1024
"""Default maximum number of bytes per `receive` call."""
_RECORD_BYTES: Final = 16 * 1024
"""Maximum plaintext size of a TLS record (RFC 8446 §5.1), and therefore of one read."""
_ALERT_TIMEOUT_S: Final = 0.5
LINGER_S: Final = 0.2
"""How long the other side has to read the final bytes before the connection is closed."""
CONNECTION_ERRORS: Final = (
    OSError,
    anyio.EndOfStream,
    anyio.BrokenResourceError,
    anyio.ClosedResourceError,
    anyio.BusyResourceError,
)
"""Exceptions that a stream raises when the connection is lost.

`OSError` also covers `ssl.SSLError` and `TimeoutError`.
"""


class ByteStream(Protocol):
    """The stream methods that a connection needs."""

    async def receive(self, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """Wait for at least one byte and return the received data."""
        ...

    async def deliver(self, on_bytes: Callable[[bytes], None]) -> NoReturn:
        """Pass raw socket bytes to `on_bytes` until cancelled.

        This method raises the same errors as `receive`.

        The callback must pass the bytes to `decrypt`, and must not raise.
        """
        ...

    def stop_delivery(self) -> None:
        """Stop reading in preparation for cancelling `deliver`.

        The `on_bytes` callback may still be invoked once more.
        """
        ...

    def decrypt(self, data: bytes, /) -> bytes:
        """Decrypt bytes that were received through `deliver`.

        The result starts with any plaintext left over from `receive`, and may be empty.
        """
        ...

    def write(self, item: bytes) -> bool:
        """Write as much as possible without blocking.

        Returns:
            True if everything was written, False if `send` must write the rest.
        """
        ...

    async def send(self, item: bytes) -> None:
        """Write any buffered data, followed by all of `item`."""
        ...

    async def aclose(self) -> None:
        """Close the stream immediately."""
        ...


async def linger(stream: ByteStream) -> None:
    """Wait briefly for the other side to close the connection after this side's final write.

    Closing a socket with unread data resets the connection, and the reset may discard bytes that the other side has
    not read yet.
    """
    with anyio.move_on_after(LINGER_S), suppress(*CONNECTION_ERRORS):
        while True:
            await stream.receive(RECEIVE_BYTES)


class TlsStream:
    """One end of an established TLS connection.

    One task may receive while another sends.
    """

    def __init__(self, stream: ByteStream, context: ssl.SSLContext, *, server_side: bool) -> None:
        self._stream = stream
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._object = context.wrap_bio(self._incoming, self._outgoing, server_side)
        self._sending = anyio.Lock(fast_acquire=True)

    def getpeercert(self, binary_form: bool = False, /) -> object:
        """Return the peer's certificate, as `ssl.SSLObject` does.

        The handshake must be complete.
        """
        return self._object.getpeercert(binary_form)

    async def handshake(self) -> None:
        """Perform the TLS handshake.

        Raises:
            ssl.SSLError: one side refused the other's certificate or parameters, and has sent an alert.
            anyio.EndOfStream, OSError, anyio.BrokenResourceError: the connection is lost.
        """
        while True:
            try:
                self._object.do_handshake()
            except ssl.SSLWantReadError:
                await self._fetch()
                continue
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                raise anyio.EndOfStream from None
            except ssl.SSLError:
                # Send the alert if possible. A failure to do so must not replace the reason that is raised.
                if self._outgoing.pending:
                    with anyio.move_on_after(_ALERT_TIMEOUT_S), suppress(*CONNECTION_ERRORS):
                        await self._flush()
                        await linger(self._stream)
                raise
            # The last message of this side's handshake is still in the buffer.
            await self._flush()
            return

    async def receive(self, max_bytes: int = RECEIVE_BYTES) -> bytes:
        """Return the decrypted data that has arrived, at most `max_bytes` plus one record.

        Raises:
            anyio.EndOfStream: the other side has closed the connection.
            ssl.SSLError: the bytes are not TLS, or carry an alert.
            OSError, anyio.BrokenResourceError, anyio.ClosedResourceError: The connection is lost.
        """
        while not (data := self.decrypt(b"", max_bytes)):
            if self._incoming.eof:
                raise anyio.EndOfStream
            await self._fetch()
        return data

    async def deliver(self, on_bytes: Callable[[bytes], None]) -> NoReturn:
        """Pass encrypted bytes to `on_bytes` as they arrive."""
        await self._stream.deliver(on_bytes)

    def stop_delivery(self) -> None:
        """Stop reading before cancelling `deliver`."""
        self._stream.stop_delivery()

    def decrypt(self, data: bytes, max_bytes: int = sys.maxsize, /) -> bytes:
        """Feed in encrypted bytes and return the available plaintext, at most `max_bytes` plus one record.

        Raises:
            anyio.EndOfStream: the other side has ended TLS.
            ssl.SSLError: the bytes are not TLS, or carry an alert.
        """
        read, incoming = self._object.read, self._incoming
        if data:
            incoming.write(data)
        records: list[bytes] = []
        size = 0
        # Without input, another read would only raise `SSLWantReadError`, which is slow.
        while incoming.pending and size < max_bytes:
            try:
                record = read(_RECORD_BYTES)
            except ssl.SSLWantReadError:
                break
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                record = b""
            if not record:
                if records:
                    break
                raise anyio.EndOfStream
            records.append(record)
            size += len(record)
        return b"".join(records)

    def write(self, item: bytes) -> bool:
        """Encrypt and write `item` without blocking.

        Returns:
            True if everything was written, False if `send` must write the rest.
        """
        self._object.write(item)
        return self._stream.write(self._outgoing.read())

    async def send(self, item: bytes) -> None:
        """Encrypt and write all of `item`.

        If this call is cancelled, the connection can no longer be written to.
        """
        if item:
            self._object.write(item)
        await self._flush()

    async def aclose(self) -> None:
        """Close the underlying stream.

        No TLS close alert is sent, because frame lengths already reveal a truncated stream.
        """
        await self._stream.aclose()

    async def _fetch(self) -> None:
        """Send pending TLS messages, then wait for more bytes."""
        # The other side may wait for these messages before it sends anything.
        if self._outgoing.pending:
            await self._flush()
        try:
            data = await self._stream.receive(RECEIVE_BYTES)
        except anyio.EndOfStream:
            self._incoming.write_eof()
        else:
            self._incoming.write(data)

    async def _flush(self) -> None:
        # Records must leave in the order of encryption: their sequence numbers are implicit (RFC 8446 §5.3). Therefore
        # the buffer is read under the lock, too.
        async with self._sending:
            await self._stream.send(self._outgoing.read())
