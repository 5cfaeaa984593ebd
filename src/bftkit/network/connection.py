"""A framed, authenticated connection: it sends, receives, pings and enforces deadlines until it ends."""

import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import anyio
import msgspec
from anyio.abc import AsyncResource

from bftkit.clock import Clock, SystemClock
from bftkit.errors import MalformedMessage, WireError
from bftkit.network.addresses.record import RECORDS, AddressRecord
from bftkit.network.outbox import OUTBOX_BYTES, OUTBOX_MESSAGES, WRITE_BYTES, Outbox
from bftkit.network.priority_channel import CLIENTS, CONTROL
from bftkit.network.tls_stream import CONNECTION_ERRORS, RECEIVE_BYTES, ByteStream, linger
from bftkit.wire.framing import Frame, FrameDecoder, FrameType, frame_header
from bftkit.wire.handshake import Handshake, PeerIdentity, refuse_frame

SILENT_INTERVALS: Final = 3
"""The peer counts as dead after this many ping intervals without a byte from it."""
DIRECT_WRITE_BYTES: Final = 64 * 1024
"""Up to this many bytes are written at once by the sender, if the writer task is idle; this saves a task switch."""
STALLED_WRITE_MS: Final = 1_000
"""If the send queue has overflowed and a write is blocked for this long, the queued messages are too old to be sent."""
SIGNAL_PAUSE_S: Final = 0.002
"""Pause in reading for each PING, PONG or ADDRESSES frame. The owner never sees these, so it cannot limit a flood."""
SIGNAL_BYTES: Final = 2 * 1024
"""Such a frame counts once more for each this many bytes: decoding the longest one takes milliseconds."""
LONGEST_PAUSE_S: Final = 1.0
"""Greatest pause for the frames of one read."""
FAREWELL_TIMEOUT_S: Final = 0.5
"""Time limit for sending the final frames before the connection is closed, seconds."""
_PING: Final = (frame_header(FrameType.PING, 0),)
_PONG: Final = (frame_header(FrameType.PONG, 0),)
_FIRST_MESSAGE: Final = FrameType.CONTROL
"""Frames of a lower type belong to the connection itself and are not passed on."""

OnAddresses = Callable[[tuple[AddressRecord, ...]], Awaitable[None]]
"""Takes the address records that a replica has sent; the connection is not read meanwhile."""


class NetworkTuning(msgspec.Struct, frozen=True, kw_only=True):
    """Limits and deadlines of connections; the defaults suit a local network."""

    handshake_timeout_ms: int = 5_000
    """How long authentication may take, TLS included."""
    frame_timeout_ms: int = 10_000
    """How long a frame may take from its first to its last byte."""
    ping_interval_ms: int = 5_000
    """Time without a write after which a PING is sent; `SILENT_INTERVALS` times that is the limit for a silent peer."""
    write_timeout_ms: int = 30_000
    """How long one write may be blocked by a peer that does not read."""
    dial_timeout_ms: int = 3_000
    """How long resolving a name and connecting may take."""
    outbox_bytes: int = OUTBOX_BYTES
    """Most bytes in the send queue of one connection."""
    outbox_messages: int = OUTBOX_MESSAGES
    """Most messages in the send queue of one connection."""
    write_bytes: int = WRITE_BYTES
    """Most bytes of one write."""
    gather_ms: int = 0
    """How long short messages (votes, acknowledgements, heartbeats) wait for others to share a write with."""
    max_unauthenticated: int = 64
    """Most connections of one port that are not authenticated yet."""
    max_unauthenticated_per_address: int = 8
    """The same for one remote address; loopback addresses are exempt."""
    unauthenticated_grace_ms: int = 1_000
    """Age from which an unauthenticated connection is closed to make room for a new one."""
    reconnect_pause_ms: int = 500
    """How long after accepting a member its next handshakes wait; far less than `handshake_timeout_ms`."""


class FramedConnection:
    """Exchanges frames with an authenticated peer.

    The owner starts `run` as a task, which writes, pings and checks deadlines until the connection ends, and then
    closes the stream. One other task calls `receive` in a loop. While it does not, nothing is read from the socket, so
    that a slow reader slows down the sender (backpressure). Any task of the event loop may call `send` and `close`.
    """

    def __init__(
        self,
        stream: ByteStream,
        decoder: FrameDecoder,
        handshake: Handshake,
        address: str,
        tuning: NetworkTuning,
        clock: Clock | None = None,
    ) -> None:
        self.peer: PeerIdentity = handshake.result
        """The authenticated identity of the other side."""
        self.address = address
        """Its network address, for messages."""
        self.reason: str | None = None
        """Why the connection has ended; None while it is open."""
        self.outbox: Outbox = Outbox(tuning.outbox_bytes, tuning.outbox_messages, tuning.write_bytes)
        """The send queue; call `flush` after a `push`."""
        self._stream = stream
        self._decoder = decoder
        self._handshake = handshake
        self._tuning = tuning
        self._clock = clock or SystemClock()
        self._ended = anyio.Event()
        self._farewell = b""
        self._arrived: list[Frame] = []
        self._reading = False
        self._pause_s = 0.0
        """Pause before the next read."""
        # All times are in milliseconds of the clock.
        self._received_at = self._sent_at = self._clock.now_ms()
        self._frame_began: int | None = None
        self._write_began: int | None = None

    def push_back(self, frames: list[Frame]) -> None:
        """Put back frames that arrived with the end of the handshake; `receive` returns them first."""
        self._arrived += frames

    def send(self, buffers: Sequence[bytes | memoryview], priority: int = CLIENTS) -> bool:
        """Send complete frames without waiting; return False if they were dropped.

        Pass all frames that are ready in one call, as each call may cause a write. The buffers must not change later.
        """
        accepted = self.outbox.push(priority, buffers)
        self.flush()
        return accepted

    def flush(self) -> None:
        """Write the queued messages: directly if they are short and the writer task is idle, else by that task."""
        outbox, tuning = self.outbox, self._tuning
        # The writer task writes if it is busy, if the messages are long, or if it gathers more.
        if not outbox.has_idle_writer or outbox.waiting_bytes > DIRECT_WRITE_BYTES or tuning.gather_ms:
            outbox.wake()
            return
        data = outbox.take()
        if not data:
            return
        self._sent_at = self._clock.now_ms()
        try:
            if self._stream.write(data):
                outbox.wake()  # The queue may hold more than one write.
            else:
                # The system has not taken everything. The writer task sends the rest, even if the queue is empty.
                self._write_began = self._sent_at
                outbox.wake_now()
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))

    async def receive(self, on_addresses: OnAddresses | None = None) -> list[Frame]:
        """Return the next frames, at least one, in the order in which the peer sent them.

        Address records that arrive meanwhile go to `on_addresses`, or are dropped.

        Raises:
            WireError: the connection has ended; `reason` says why.
        """
        while self.reason is None:
            frames = await self._read()
            signals = sum(1 + len(frame.payload) // SIGNAL_BYTES for frame in frames if frame.type < _FIRST_MESSAGE)
            if signals:
                if on_addresses is not None:
                    await self._handle_addresses(frames, on_addresses)
                frames = self._handle_signals(frames)
                self._pause_s = min(signals * SIGNAL_PAUSE_S, LONGEST_PAUSE_S)
            if frames:
                return frames
        raise WireError(self.reason)

    def close(self, reason: str, *, tell: bool = False, finish: bool = False) -> None:
        """End the connection and discard its send queue; only the first call has an effect.

        With `tell` the peer receives the reason in a REFUSE frame. With `finish` one more write of queued messages is
        sent before it.
        """
        if self.reason is not None:
            return
        self.reason = reason
        # Before `outbox.close`, which discards the queue.
        last = self.outbox.take() if finish else b""
        self._farewell = last + refuse_frame(reason) if tell else last
        self.outbox.close()
        # Free the buffer of a partial frame now: the garbage collector may take long to find this connection.
        self._decoder.end(WireError(reason))
        self._arrived.clear()
        self._ended.set()

    async def run(self) -> None:
        """Write, ping and check deadlines until the connection ends, then close the stream; raises nothing."""
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._write)
                tasks.start_soon(self._watch)
                await self._ended.wait()
                tasks.cancel_scope.cancel()
        finally:
            # This has an effect only if the task was cancelled. Otherwise the connection has its reason already.
            self.close("this side has stopped")
            with anyio.CancelScope(shield=True):
                await self._close_stream()

    async def _read(self) -> list[Frame]:
        """Return the frames of one read; empty if none was complete or the connection has ended."""
        if self._arrived:
            frames, self._arrived = self._arrived, []
            self._frame_began = None
            return frames
        if self._pause_s:
            with anyio.move_on_after(self._pause_s):
                await self._ended.wait()
                return []
            self._pause_s = 0.0
        # Since the last call nothing was read, perhaps because the owner was busy. The peer's silence counts from now
        # on.
        self._received_at = now = self._clock.now_ms()
        if not self._decoder.in_frame:
            self._frame_began = None
        elif self._frame_began is None:
            # The peer must complete the frame in time, or it could occupy the buffer for a partial frame forever.
            self._frame_began = now
        self._reading = True
        try:
            data = await self._stream.receive(RECEIVE_BYTES)
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))
            return []
        finally:
            self._reading = False
        try:
            frames = self._decoder.feed(data)
        except WireError as error:
            self.close(str(error), tell=True)
            return []
        if frames:
            self._frame_began = None
        statistics = self.outbox.statistics
        statistics.frames_received += len(frames)
        statistics.bytes_received += len(data)
        return frames

    async def _handle_addresses(self, frames: list[Frame], on_addresses: OnAddresses) -> None:
        # Each frame has all records of its sender, so the last one is enough.
        last = next((frame for frame in reversed(frames) if frame.type is FrameType.ADDRESSES), None)
        if last is not None:
            try:
                await on_addresses(RECORDS.decode(last.payload))
            except MalformedMessage as error:
                self.close(f"malformed ADDRESSES: {error}", tell=True)

    def _handle_signals(self, frames: list[Frame]) -> list[Frame]:
        """Handle PING and REFUSE frames, and return the frames that are for the owner."""
        types = {frame.type for frame in frames}
        if FrameType.REFUSE in types:
            self._handshake.receive(next(frame for frame in frames if frame.type is FrameType.REFUSE))
            self.close(str(self._handshake.failure))
        elif FrameType.PING in types:
            # One PONG is enough for all PINGs of one read.
            self.send(_PONG, CONTROL)
        return [frame for frame in frames if frame.type >= _FIRST_MESSAGE]

    async def _write(self) -> None:
        outbox = self.outbox
        try:
            while True:
                await outbox.wait()
                if outbox.closed:
                    return
                if self._tuning.gather_ms:
                    await outbox.gather(self._tuning.gather_ms / 1_000)
                data = outbox.take()
                if self._write_began is None:
                    self._write_began = self._clock.now_ms()
                await self._stream.send(data)
                self._sent_at, self._write_began = self._clock.now_ms(), None
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))

    async def _watch(self) -> None:
        """Ping an idle peer; close the connection if the peer is dead, does not read, or sends a frame too slowly."""
        tuning = self._tuning
        # With this interval, each deadline is exceeded by a quarter of its length at most.
        tick_ms = min(tuning.ping_interval_ms, tuning.frame_timeout_ms, tuning.write_timeout_ms) / 4
        last = self._clock.now_ms()
        while self.reason is None:
            await anyio.sleep(tick_ms / 1_000)
            now = self._clock.now_ms()
            if now - last > 2 * tick_ms:
                # This process was suspended. The peer's bytes of that time are still unread, so it is not to blame.
                self._extend_deadlines(now - last - int(tick_ms))
            last = now
            self._check(now)

    def _check(self, now: int) -> None:
        tuning = self._tuning
        silence = now - self._received_at
        if self._reading and silence >= SILENT_INTERVALS * tuning.ping_interval_ms:
            self.close(f"nothing heard for {silence / 1_000:.1f} s")
        elif self._reading and _passed(self._frame_began, now, tuning.frame_timeout_ms):
            self.close(f"a frame was not complete within {tuning.frame_timeout_ms} ms", tell=True)
        elif _passed(self._write_began, now, tuning.write_timeout_ms):
            self.close(f"the other side did not read for {tuning.write_timeout_ms} ms")
        elif self.outbox.has_overflowed and _passed(self._write_began, now, STALLED_WRITE_MS):
            # The peer has lost messages, and will fetch what it needs. The answers would wait behind the old messages.
            # This is repeated at each tick while the write stays blocked.
            self.outbox.drop_backlog()
        elif self._write_began is None and now - self._sent_at >= tuning.ping_interval_ms:
            # While a write is blocked, a PING would only wait behind it. The writer task may send this one later, so
            # the time is set here: otherwise the next tick would queue another one.
            self._sent_at = now
            self.send(_PING, CONTROL)

    def _extend_deadlines(self, milliseconds: int) -> None:
        self._received_at += milliseconds
        if self._frame_began is not None:
            self._frame_began += milliseconds
        if self._write_began is not None:
            self._write_began += milliseconds

    async def _close_stream(self) -> None:
        """Send the final frames and close the stream."""
        sends_farewell = bool(self._farewell) and self._write_began is None
        # After a partial write, further frames could not be decoded. Errors here must not replace `reason`.
        with anyio.move_on_after(FAREWELL_TIMEOUT_S), suppress(*CONNECTION_ERRORS):
            if sends_farewell:
                await self._stream.send(self._farewell)
                await linger(self._stream)
        await close_stream(self._stream)


async def close_stream(stream: AsyncResource | ByteStream) -> None:
    """Close a stream in any state, within `FAREWELL_TIMEOUT_S`."""
    with anyio.move_on_after(FAREWELL_TIMEOUT_S, shield=True), suppress(*CONNECTION_ERRORS):
        await stream.aclose()


def loss_reason(error: BaseException) -> str:
    """Describe for an operator how a connection was lost."""
    if isinstance(error, anyio.EndOfStream):
        return "the other side closed the connection"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {error.reason or type(error).__name__}"
    cause = error if isinstance(error, OSError) else error.__cause__
    detail = getattr(cause, "strerror", None) or type(cause or error).__name__
    return f"the connection was lost: {detail}"


def _passed(since: int | None, now: int, limit_ms: int) -> bool:
    return since is not None and now - since >= limit_ms
