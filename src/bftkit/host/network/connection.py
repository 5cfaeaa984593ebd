"""A framed, authenticated connection: it sends, receives, pings and enforces deadlines until it ends."""

import math
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import anyio
import msgspec
from anyio.abc import AsyncResource

from bftkit.core.channel import CLIENTS, CONTROL
from bftkit.errors import HandshakeRefused, MalformedMessage, WireError
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.host.network.addresses.record import RECORDS, AddressRecord
from bftkit.host.network.outbox import OUTBOX_BYTES, OUTBOX_MESSAGES, WRITE_BYTES, Outbox
from bftkit.host.network.tls_stream import CONNECTION_ERRORS, ByteStream, linger
from bftkit.protocol.wire.framing import Frame, FrameDecoder, FrameType, frame_header
from bftkit.protocol.wire.handshake import Handshake, PeerIdentity, refuse_frame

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

OnFrames = Callable[[list[Frame]], None]
"""Takes the frames of one read, at least one, in the order in which the peer sent them."""
OnAddresses = Callable[[tuple[AddressRecord, ...]], object]
"""Takes the address records that a replica has sent."""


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
    max_unauthenticated: int = 64
    """Most connections of one port that are not authenticated yet."""
    max_unauthenticated_per_address: int = 8
    """The same for one remote address; 127.0.0.1 and ::1 are exempt."""
    unauthenticated_grace_ms: int = 1_000
    """Age from which an unauthenticated connection is closed to make room for a new one."""
    reconnect_pause_ms: int = 500
    """How long after accepting a member its next handshakes wait; far less than `handshake_timeout_ms`."""


class _Uptime:
    """The milliseconds for which this process has run since a connection began: the time of the peer's deadlines.

    It stands still once a tick is overdue. The process is suspended then, and the peer's bytes wait unread.
    """

    def __init__(self, clock: Clock, tick_ms: float) -> None:
        self._clock, self.tick_ms = clock, tick_ms
        self._overdue_ms = math.ceil(2 * tick_ms)
        self.offset_ms = clock.now_ms()
        """How far the clock was ahead of the uptime at the last tick."""
        self.limit_ms = self._overdue_ms
        """The uptime at which it stands still until the next tick."""

    def now_ms(self) -> int:
        """Return the uptime."""
        return min(self._clock.now_ms() - self.offset_ms, self.limit_ms)

    def tick(self) -> int:
        """Note that the process runs, and return the uptime; call it every `tick_ms`."""
        by_clock = self._clock.now_ms()
        now = min(by_clock - self.offset_ms, self.limit_ms)
        self.offset_ms, self.limit_ms = by_clock - now, now + self._overdue_ms
        return now


class FramedConnection:
    """Exchanges frames with an authenticated peer.

    The owner starts `run` as a task, and gives it a plain function for the frames. Under asyncio and uvloop the event
    loop calls that function from its read event; under trio a task does. While the owner pauses the reading, nothing
    is read from the socket, which slows down the sender (backpressure). Any task or callback of the event loop may call
    the plain methods.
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
        """Frames that came with the handshake."""
        self._unread = b""
        """Bytes that the stream has delivered after the reading had stopped."""
        self._on_frames: OnFrames = self._keep
        self._on_addresses: OnAddresses | None = None
        self._failure: BaseException | None = None
        """What one of these two functions has raised, for `run`."""
        self._kept: list[Frame] = []
        self._has_kept: anyio.Event | None = None
        self._written: anyio.Event | None = None
        """Exists while a task waits for the next write."""
        self._reading: anyio.CancelScope | None = None
        """The scope of the delivery; None while nothing is read."""
        self._resumed: anyio.Event | None = None
        """Exists while the owner pauses the reading."""
        self._pause_s = 0.0
        """Pause before the next read."""
        self._sent_at = self._clock.now_ms()
        """By the clock, since the peer also waits while this process is suspended. The other times are uptimes."""
        # With this interval, each deadline is exceeded by a quarter of its length at most.
        tick_ms = min(tuning.ping_interval_ms, tuning.frame_timeout_ms, tuning.write_timeout_ms) / 4
        self._uptime = _Uptime(self._clock, tick_ms)
        self._received_at = self._stopped_at = 0
        self._frame_began: int | None = None
        self._write_began: int | None = None

    @property
    def refusal_key(self) -> str:
        """Return the `key` with which the peer has ended the connection; empty without one."""
        failure = self._handshake.failure
        return (failure.key or "") if isinstance(failure, HandshakeRefused) else ""

    def push_back(self, frames: list[Frame]) -> None:
        """Put back frames that arrived with the end of the handshake; the owner gets them first."""
        self._arrived += frames
        if self._decoder.in_frame:
            self._frame_began = self._stopped_at

    def send(self, buffers: Sequence[bytes | memoryview], priority: int = CLIENTS) -> bool:
        """Send complete frames without waiting; return False if they were dropped.

        Pass all frames that are ready in one call, as each call may cause a write. The buffers must not change later.
        """
        accepted = self.outbox.push(priority, buffers)
        self.flush()
        return accepted

    def flush(self) -> None:
        """Write the queued messages: directly if they are short and the writer task is idle, else by that task."""
        outbox = self.outbox
        if outbox.idle_writer is None or outbox.waiting_bytes > DIRECT_WRITE_BYTES:
            outbox.wake()
            return
        data = outbox.take()
        if not data:
            return
        self._sent_at = self._clock.now_ms()
        try:
            if not self._stream.write(data):
                # The system has not taken everything. The writer task sends the rest, even if the queue is empty.
                self._write_began = self._uptime.now_ms()
                outbox.wake_now()
            elif outbox.waiting_messages:
                outbox.wake_now()  # The queue held more than one write.
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))

    async def wait_until_below(self, waiting_bytes: int) -> None:
        """Wait until the send queue holds less than so many bytes, which must be more than `DIRECT_WRITE_BYTES`."""
        while self.outbox.waiting_bytes >= waiting_bytes:
            self._written = self._written or anyio.Event()
            await self._written.wait()

    def pause_reading(self) -> None:
        """Pass on no more frames until `resume_reading`; the peer's deadlines do not run meanwhile."""
        if self._resumed is None:
            self._resumed = anyio.Event()
            self._stop_reading()

    def resume_reading(self) -> None:
        """End the pause, if there is one; frames come in a later pass of the event loop."""
        if self._resumed is not None:
            self._resumed.set()
            self._resumed = None

    async def receive(self) -> list[Frame]:
        """Return the next frames, at least one, if `run` has got no function for them; for one task at a time.

        Raises:
            WireError: the connection has ended; `reason` says why.
        """
        while not self._kept:
            if self.reason is not None:
                raise WireError(self.reason)
            self._has_kept = anyio.Event()
            self.resume_reading()
            await self._has_kept.wait()
        frames, self._kept = self._kept, []
        return frames

    def close(self, reason: str, *, tell: bool = False, finish: bool = False, key: str = "") -> None:
        """End the connection and discard its send queue; only the first call has an effect.

        With `tell` the peer receives the reason and `key` in a REFUSE frame. With `finish` one more write of queued
        messages is sent before it.
        """
        if self.reason is not None:
            return
        self.reason = reason
        # Before `outbox.close`, which discards the queue.
        last = self.outbox.take() if finish else b""
        self._farewell = last + refuse_frame(reason, key) if tell else last
        self.outbox.close()
        # Free the buffer of a partial frame now: the garbage collector may take long to find this connection.
        self._decoder.end(WireError(reason))
        self._arrived, self._unread = [], b""
        self._stop_reading()
        self._ended.set()
        if self._written is not None:
            self._written.set()
        if self._has_kept is not None:
            self._has_kept.set()

    async def run(self, on_frames: OnFrames | None = None, on_addresses: OnAddresses | None = None) -> None:
        """Read, write, ping and check deadlines until the connection ends, then close the stream.

        Without `on_frames`, frames wait for `receive`; without `on_addresses`, address records are dropped. If one of
        them raises, the connection ends: the peer is sent the text of a `WireError`, and `run` raises any other error.
        """
        self._on_frames, self._on_addresses = on_frames or self._keep, on_addresses
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._write)
                tasks.start_soon(self._watch)
                tasks.start_soon(self._read)
                await self._ended.wait()
                tasks.cancel_scope.cancel()
        finally:
            # This has an effect only if the task was cancelled. Otherwise the connection has its reason already.
            self.close("this side has stopped")
            with anyio.CancelScope(shield=True):
                await self._close_stream()
        if self._failure is not None:
            raise self._failure

    async def _read(self) -> None:
        """Let the stream deliver its bytes between the pauses; under asyncio, this task wakes only around a pause."""
        while self.reason is None:
            if self._resumed is not None:
                await self._resumed.wait()
            elif self._pause_s:
                await anyio.sleep(self._pause_s)
                self._pause_s = 0.0
            else:
                self._extend_reading(self._uptime.now_ms() - self._stopped_at)
                with anyio.CancelScope() as self._reading:
                    unread, self._unread = self._unread, b""
                    # Also without any: the decoder and TLS may hold what came with the handshake.
                    self._on_bytes(unread)
                    try:
                        if self._reading is not None:
                            await self._stream.deliver(self._on_bytes)
                    except CONNECTION_ERRORS as error:
                        # Bytes that came before the end of the stream go first; the next delivery raises again.
                        if not self._unread:
                            self.close(loss_reason(error))

    def _stop_reading(self) -> None:
        if self._reading is not None:
            self._stream.stop_delivery()
            self._reading.cancel()
            self._reading, self._stopped_at = None, self._uptime.now_ms()

    def _on_bytes(self, data: bytes) -> None:
        """Decrypt and decode the bytes of one read, and pass the frames on; the event loop calls this."""
        if self._reading is None:
            self._unread += data
            return
        try:
            data = self._stream.decrypt(data)
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))
            return
        try:
            frames = self._decoder.feed(data)
            if data:
                # `_Uptime.now_ms` without its call, which every read would pay for.
                self._received_at = now = min(self._clock.now_ms() - self._uptime.offset_ms, self._uptime.limit_ms)
                # The peer must complete a frame in time, or it could occupy the buffer for a partial frame forever.
                if frames or self._frame_began is None:
                    self._frame_began = now if self._decoder.in_frame else None
                statistics = self.outbox.statistics
                statistics.frames_received += len(frames)
                statistics.bytes_received += len(data)
            if self._arrived:
                frames, self._arrived = self._arrived + frames, []
            for frame in frames:
                if frame.type < _FIRST_MESSAGE:
                    frames = self._handle_signals(frames)
                    break
            if frames:
                self._on_frames(frames)
        except WireError as error:
            self.close(str(error), tell=True)
        except BaseException as error:
            # The event loop would only log it.
            self._failure = error
            self.close("this side has failed")

    def _keep(self, frames: list[Frame]) -> None:
        self._kept += frames
        self.pause_reading()
        if self._has_kept is not None:
            self._has_kept.set()

    def _handle_signals(self, frames: list[Frame]) -> list[Frame]:
        """Handle the frames of the connection itself, and begin the pause for them; return those for the owner."""
        signals = [frame for frame in frames if frame.type < _FIRST_MESSAGE]
        count = sum(1 + len(frame.payload) // SIGNAL_BYTES for frame in signals)
        self._pause_s = min(count * SIGNAL_PAUSE_S, LONGEST_PAUSE_S)
        self._stop_reading()
        # One PONG is enough for all PINGs of one read, and each ADDRESSES frame has all records of its sender.
        last = {frame.type: frame for frame in signals}
        if FrameType.ADDRESSES in last and self._on_addresses is not None:
            try:
                self._on_addresses(RECORDS.decode(last[FrameType.ADDRESSES].payload))
            except MalformedMessage as error:
                self.close(f"malformed ADDRESSES: {error}", tell=True)
        if FrameType.REFUSE in last:
            self._handshake.receive(last[FrameType.REFUSE])
            self.close(str(self._handshake.failure))
        elif FrameType.PING in last:
            self.send(_PONG, CONTROL)
        return [frame for frame in frames if frame.type >= _FIRST_MESSAGE]

    async def _write(self) -> None:
        outbox = self.outbox
        try:
            while True:
                await outbox.wait()
                if outbox.closed:
                    return
                data = outbox.take()
                if self._write_began is None:
                    self._write_began = self._uptime.now_ms()
                await self._stream.send(data)
                self._sent_at, self._write_began = self._clock.now_ms(), None
                if self._written is not None:
                    self._written.set()
                    self._written = None
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))

    async def _watch(self) -> None:
        """Ping an idle peer; close the connection if the peer is dead, does not read, or sends a frame too slowly."""
        while self.reason is None:
            await anyio.sleep(to_next_tick_s(self._uptime.tick_ms / 1_000))
            self._check(self._uptime.tick())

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
        elif self._write_began is None and self._clock.now_ms() - self._sent_at >= tuning.ping_interval_ms:
            # While a write is blocked, a PING would only wait behind it. The writer task may send this one later, so
            # the time is set here: otherwise the next tick would queue another one.
            self._sent_at = self._clock.now_ms()
            self.send(_PING, CONTROL)

    def _extend_reading(self, milliseconds: int) -> None:
        """Give the peer more time for its next bytes, because this side has not read for so long."""
        self._received_at += milliseconds
        if self._frame_began is not None:
            self._frame_began += milliseconds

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
