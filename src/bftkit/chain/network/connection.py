"""Frames on an authenticated connection, and the inbox that merges the messages of all connections.

A frame is its kind, its length and its payload. Messages are parsed in the event loop's read callback, without a task
switch. A connection stops reading whenever it cannot take the next frame, so TCP slows the sender down.
"""

import struct
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Final

import anyio
from anyio.lowlevel import checkpoint

from bftkit.chain.network.address_book import RECORD, NodeRecord
from bftkit.chain.network.handshake import MAX_HELLO_BYTES, Session
from bftkit.chain.network.tls_stream import CONNECTION_ERRORS
from bftkit.errors import FrameTooLarge, MalformedMessage

HEADER: Final = struct.Struct(">BI")
MESSAGE: Final = 0
GOSSIP: Final = 1
"""The kind of a frame with one record. Without a payload, the frame is a heartbeat."""

WINDOW_BYTES: Final = 256 << 10
"""Size of the unread messages at which a connection stops reading. A longer message is *large*."""

LARGE_BYTES: Final = 32 << 20
"""Memory for large messages of peers that are not validators, once for inbound and once for outbound connections."""

DEAD_AFTER_TICKS: Final = 8
"""Number of ticks without a received byte after which a connection is closed."""

MIN_BYTES_PER_TICK: Final = 64 << 10
"""The average rate that a peer must keep while it occupies memory for large messages."""

VALIDATOR_SHARE: Final = 8
"""Number of messages from validators that are received for each message from another peer, while both wait."""

_MESSAGE_OVERHEAD: Final = 256  # makes the window bound the number of empty messages too
_BURST_BYTES: Final = 2 << 20
"""Bytes that are encrypted before other connections get a turn. One receiver can then work while the next is served."""
_MAX_UNSENT_RECORDS: Final = 1_024


class Connection:
    """One peer's connection. Any task may send, while `run` reads."""

    def __init__(self, session: Session, host: str, inbox: "Inbox") -> None:
        self.session: Session = session
        self.key: bytes = session.record.key
        self.host: str = host
        self.is_validator: bool = False
        self.messages: deque[bytes] = deque()
        """The unread messages. The connection is in a queue of the inbox exactly while it has some."""
        self._unread_bytes = 0
        self._stream, self._inbox = session.stream, inbox
        self._buffer = bytearray(session.received)
        self._lifetime = anyio.CancelScope()
        self._delivery: anyio.CancelScope | None = None
        """The scope in which the socket is read, or None while reading is paused."""
        self._may_read = anyio.Event()
        self._error: Exception | None = None
        self._sending = anyio.Lock(fast_acquire=True)
        self._unsent: dict[bytes, NodeRecord] = {}
        self._has_gossip = anyio.Event()
        self._has_sent = False
        self._is_behind = False
        """Whether `try_send` has left bytes in the stream's buffer."""
        self._silent_ticks = 0
        self._large_ticks = 0
        """Number of ticks for which the current large message has been arriving."""

    async def run(self, on_gossip: Callable[["Connection", bytes], Awaitable[None]]) -> None:
        """Read frames and send gossip until the connection is lost or closed.

        Raises:
            WireError: The peer has broken the protocol.
        """
        with self._lifetime:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._send_gossip)
                try:
                    await self._read(on_gossip)
                except Exception as error:
                    self._error = error  # raised below, outside of an exception group
                self.close()
        if self._error is not None and not isinstance(self._error, CONNECTION_ERRORS):
            raise self._error

    def close(self) -> None:
        """Make `run` return, and drop the unread messages."""
        self._lifetime.cancel()
        self._pause()
        self._inbox.remove(self)
        self.messages.clear()
        self._buffer.clear()

    def tick(self) -> None:
        """Send a heartbeat if the connection is idle, and close it if the peer is silent or too slow.

        Time is counted in ticks, and only while the socket is read, so a pause of this node makes no peer look dead.
        """
        if not self._has_sent:
            self._has_gossip.set()
        self._has_sent = False
        if self._delivery is not None:
            self._silent_ticks += 1
            self._large_ticks = self._large_ticks + 1 if self._inbox.has_reserved(self) else 0
            is_slow = len(self._buffer) < (self._large_ticks - DEAD_AFTER_TICKS) * MIN_BYTES_PER_TICK
            if is_slow or self._silent_ticks > DEAD_AFTER_TICKS:
                self.close()

    # --- Sending -----------------------------------------------------------------------------------------------------

    def try_send(self, data: bytes) -> bool:
        """Send a short message if nothing else is waiting, and return whether that is done."""
        if len(data) > WINDOW_BYTES or self._is_behind or self._sending.locked():
            return False
        self._has_sent = True
        try:
            if not self._stream.write(HEADER.pack(MESSAGE, len(data)) + data):
                self._is_behind = True
                self._has_gossip.set()  # that task writes the rest, ahead of a heartbeat
        except CONNECTION_ERRORS:
            self.close()
        return True

    async def send(self, kind: int, data: bytes) -> None:
        """Send a frame, or close the connection if that fails or is cancelled."""
        stream, header = self._stream, HEADER.pack(kind, len(data))
        self._has_sent = True
        try:
            if len(data) <= WINDOW_BYTES and not self._sending.locked():
                if not stream.write(header + data):
                    async with self._sending:
                        await stream.send(b"")
                return
            async with self._sending:
                await stream.send(header + data[:WINDOW_BYTES])
                for start in range(WINDOW_BYTES, len(data), WINDOW_BYTES):
                    if not start % _BURST_BYTES:
                        await checkpoint()
                    await stream.send(data[start : start + WINDOW_BYTES])
        except BaseException as error:
            self.close()  # a part of the frame may have been sent
            if not isinstance(error, CONNECTION_ERRORS):
                raise

    def announce(self, records: Iterable[NodeRecord]) -> None:
        """Queue records for the peer."""
        for record in records:
            if record.key != self.key and len(self._unsent) < _MAX_UNSENT_RECORDS:
                self._unsent[record.key] = record
                self._has_gossip.set()

    async def _send_gossip(self) -> None:
        while True:
            await self._has_gossip.wait()
            records, self._unsent, self._has_gossip = self._unsent, {}, anyio.Event()
            for data in [RECORD.encode(record) for record in records.values()] or [b""]:
                await self.send(GOSSIP, data)
            self._is_behind = self._is_behind and self._has_gossip.is_set()

    # --- Receiving ---------------------------------------------------------------------------------------------------

    def take(self) -> bytes:
        """Remove and return the oldest unread message."""
        message = self.messages.popleft()
        self._unread_bytes -= len(message) + _MESSAGE_OVERHEAD
        if len(message) > WINDOW_BYTES:
            self._inbox.release(self)
        if self._delivery is None and not self.messages:
            self.resume()
        return message

    def resume(self) -> None:
        """Make a paused connection check whether it may read again."""
        self._may_read.set()

    async def _read(self, on_gossip: Callable[["Connection", bytes], Awaitable[None]]) -> None:
        self._buffer += self._stream.decrypt(b"")
        while self._error is None and not self._lifetime.cancel_called:
            if self._parse():
                with anyio.CancelScope() as self._delivery:
                    await self._stream.deliver(self._on_bytes)
            elif (gossip := self._take_gossip()) is not None:
                await on_gossip(self, gossip)
            else:
                self._may_read = anyio.Event()
                await self._may_read.wait()

    def _on_bytes(self, data: bytes) -> None:
        if self._lifetime.cancel_called:
            return
        self._silent_ticks = 0
        try:
            self._buffer += self._stream.decrypt(data)
            if not self._parse():
                self._pause()
        except Exception as error:
            self._error = error
            self._pause()

    def _pause(self) -> None:
        if self._delivery is not None:
            self._stream.stop_delivery()
            self._delivery.cancel()
            self._delivery = None

    def _parse(self) -> bool:
        """Move the complete messages from the buffer to the inbox, and return whether to read more bytes."""
        buffer = self._buffer
        while self._unread_bytes < WINDOW_BYTES:
            if len(buffer) < HEADER.size:
                return True
            kind, size = HEADER.unpack_from(buffer)
            if kind not in (MESSAGE, GOSSIP):
                raise MalformedMessage(f"unknown frame kind {kind}")
            if size > (self._inbox.max_message_bytes if kind == MESSAGE else MAX_HELLO_BYTES):
                raise FrameTooLarge(f"a frame of {size:,} bytes exceeds the limit")
            if size > WINDOW_BYTES and not self.is_validator and not self._inbox.reserve(self):
                return False
            if len(buffer) < HEADER.size + size:
                return True
            if kind == GOSSIP:
                return False
            if not self.messages:
                self._inbox.add(self)
            self.messages.append(self._cut(size))
            self._unread_bytes += size + _MESSAGE_OVERHEAD
            self._large_ticks = 0
        return False

    def _take_gossip(self) -> bytes | None:
        """Remove and return the gossip at which `_parse` has stopped, if that was its reason."""
        if self._unread_bytes >= WINDOW_BYTES:
            return None
        kind, size = HEADER.unpack_from(self._buffer)
        return self._cut(size) if kind == GOSSIP else None

    def _cut(self, size: int) -> bytes:
        payload = bytes(memoryview(self._buffer)[HEADER.size : HEADER.size + size])
        del self._buffer[: HEADER.size + size]  # a bytearray only advances its start
        return payload


class Inbox:
    """Takes messages from the connections in turn, and shares out the memory for large messages."""

    def __init__(self, max_message_bytes: int) -> None:
        self.max_message_bytes: int = max_message_bytes
        self._validators: deque[Connection] = deque()
        self._others: deque[Connection] = deque()
        self._streak = 0
        """Number of messages from validators since the last one from another peer."""
        self._arrived: anyio.Event | None = None
        self._large: dict[bool, list[Connection]] = {False: [], True: []}
        """The connections with a large message, by whether they are outbound. Only the first `_slots` may read it.

        Strangers can choose to be inbound, but not outbound, so they cannot delay the peers that this node has chosen.
        """

    @property
    def _slots(self) -> int:
        return max(1, LARGE_BYTES // self.max_message_bytes)

    async def receive(self) -> tuple[bytes, bytes]:
        """Return the next message after its sender's key."""
        while not (self._validators or self._others):
            self._arrived = self._arrived or anyio.Event()
            await self._arrived.wait()
        if self._validators and (self._streak < VALIDATOR_SHARE or not self._others):
            connection, self._streak = self._validators.popleft(), self._streak + 1
        else:
            connection, self._streak = self._others.popleft(), 0
        message = connection.take()
        if connection.messages:
            self.add(connection)
        return connection.key, message

    def add(self, connection: Connection) -> None:
        """Queue a connection that has a message."""
        (self._validators if connection.is_validator else self._others).append(connection)
        if self._arrived is not None:
            self._arrived.set()
            self._arrived = None

    def remove(self, connection: Connection) -> None:
        """Forget a closed connection."""
        self.release(connection)
        for queue in (self._validators, self._others):
            with suppress(ValueError):
                queue.remove(connection)

    def reserve(self, connection: Connection) -> bool:
        """Request memory for a large message. If the result is False, the connection is resumed in its turn."""
        if not self.has_reserved(connection):
            self._large[connection.session.is_outbound].append(connection)
        return connection in self._large[connection.session.is_outbound][: self._slots]

    def has_reserved(self, connection: Connection) -> bool:
        """Return whether a connection holds or awaits memory for a large message."""
        return connection in self._large[connection.session.is_outbound]

    def release(self, connection: Connection) -> None:
        """End a connection's reservation, if it has one."""
        queue = self._large[connection.session.is_outbound]
        if connection in queue:
            queue.remove(connection)
            for each in (connection, *queue[: self._slots]):
                each.resume()
