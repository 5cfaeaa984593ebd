"""An authenticated connection that exchanges frames, sends pings and enforces timeouts."""

import math
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from time import perf_counter, thread_time
from typing import Final

import anyio
import msgspec
from anyio.abc import AsyncResource, TaskGroup

from bftkit.core.channel import CLIENTS, CONTROL
from bftkit.errors import HandshakeRefused, MalformedMessage, WireError
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.embedding.ticks import to_next_tick_s
from bftkit.host.network.addresses.record import RECORDS, AddressRecord
from bftkit.host.network.outbox import OUTBOX_BYTES, OUTBOX_MESSAGES, WRITE_BYTES, Outbox
from bftkit.host.network.quotas import Charge, InputQuota
from bftkit.host.network.tls_stream import CONNECTION_ERRORS, ByteStream, linger
from bftkit.protocol.wire.framing import Frame, FrameDecoder, FrameType, frame_header
from bftkit.protocol.wire.handshake import Handshake, PeerIdentity, refuse_frame

SILENT_INTERVALS: Final = 3
"""Number of ping intervals without incoming data after which a peer is considered dead."""
DIRECT_WRITE_BYTES: Final = 64 * 1024
"""Maximum number of bytes that a sender may write directly while the writer task is idle.

A direct write saves a task switch.
"""
STALLED_WRITE_MS: Final = 1_000
"""Milliseconds that a write may block after a send queue overflow before queued messages are dropped as stale."""
SIGNAL_PAUSE_S: Final = 0.002
"""Seconds to pause reading for each PING, PONG or ADDRESSES frame.

The connection rate-limits these frames itself because its owner never sees them.
"""
SIGNAL_BYTES: Final = 2 * 1024
"""Payload size, in bytes, that incurs one additional `SIGNAL_PAUSE_S`.

Large frames cost more because decoding them can take milliseconds.
"""
MAX_SIGNAL_PAUSE_S: Final = 1.0
"""Maximum pause, in seconds, after a read that contains PING, PONG or ADDRESSES frames."""
STEP_BYTES: Final = 16 * 1024
"""Number of bytes that a connection with a quota decodes in one turn, after the rest of a partial frame."""
FAREWELL_TIMEOUT_S: Final = 0.5
"""Timeout, in seconds, for sending the final frames before closing a connection."""
_PING: Final = (frame_header(FrameType.PING, 0),)
_PONG: Final = (frame_header(FrameType.PONG, 0),)
_FIRST_MESSAGE: Final = FrameType.CONTROL
"""The lowest frame type that is passed to the connection's owner.

The connection handles lower frame types itself.
"""

OnFrames = Callable[[list[Frame]], None]
"""Callback that receives a non-empty list of frames, in the order in which they were sent."""
OnAddresses = Callable[[tuple[AddressRecord, ...]], object]
"""Callback that receives the address records sent by a replica."""


class NetworkTuning(msgspec.Struct, frozen=True, kw_only=True):
    """Connection limits and timeouts, with defaults that suit a local network."""

    handshake_timeout_ms: int = 5_000
    """Timeout for authentication, including the TLS handshake."""
    frame_timeout_ms: int = 10_000
    """Timeout for receiving the rest of a frame after its first byte."""
    ping_interval_ms: int = 5_000
    """Idle time before a PING is sent.

    A peer is dropped after `SILENT_INTERVALS` silent intervals.
    """
    write_timeout_ms: int = 30_000
    """Timeout for a write that is blocked because the peer is not reading."""
    dial_timeout_ms: int = 3_000
    """Timeout for resolving a host name and connecting."""
    outbox_bytes: int = OUTBOX_BYTES
    """Maximum number of bytes in the send queue of one connection."""
    outbox_messages: int = OUTBOX_MESSAGES
    """Maximum number of messages in the send queue of one connection."""
    write_bytes: int = WRITE_BYTES
    """Maximum size of one write, in bytes."""
    max_unauthenticated: int = 64
    """Maximum number of unauthenticated connections per port."""
    max_unauthenticated_per_address: int = 8
    """Maximum number of unauthenticated connections per remote address.

    127.0.0.1 and ::1 are exempt.
    """
    unauthenticated_grace_ms: int = 1_000
    """Minimum age at which an unauthenticated connection may be evicted for a new one."""
    reconnect_pause_ms: int = 500
    """Minimum delay between a member's inbound handshakes.

    The value must be well below `handshake_timeout_ms`.
    """


class _Uptime:
    """A millisecond clock for a peer's deadlines that excludes time during which this process is suspended.

    The clock stops when a tick is overdue. The peer's bytes may then be waiting unread, which is not the peer's fault.
    """

    def __init__(self, clock: Clock, tick_ms: float) -> None:
        self._clock, self.tick_ms = clock, tick_ms
        self._overdue_ms = math.ceil(2 * tick_ms)
        self.offset_ms = clock.now_ms()
        """Offset of the monotonic clock from the uptime, as of the last tick."""
        self.limit_ms = self._overdue_ms
        """The value at which the uptime stops advancing until the next tick."""

    def now_ms(self) -> int:
        """Return the uptime in milliseconds."""
        return min(self._clock.now_ms() - self.offset_ms, self.limit_ms)

    def tick(self) -> int:
        """Record that the process is running, and return the uptime.

        Call this method every `tick_ms` milliseconds.
        """
        by_clock = self._clock.now_ms()
        now = min(by_clock - self.offset_ms, self.limit_ms)
        self.offset_ms, self.limit_ms = by_clock - now, now + self._overdue_ms
        return now


class FramedConnection:
    """Exchanges frames with an authenticated peer.

    The owner starts `run` as a task and passes it a synchronous callback for frames. Under asyncio and uvloop, the
    event loop invokes the callback from its read event; under trio, a task does. While reading is paused, nothing is
    read from the socket, which applies backpressure to the sender. The synchronous methods may be called from any task
    or event loop callback.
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
        """The peer's authenticated identity."""
        self.address = address
        """The peer's network address, for logs and errors."""
        self.reason: str | None = None
        """Why the connection ended, or None while it is open."""
        self.has_misbehaved: bool = False
        """Whether the connection ended because the peer sent malformed input."""
        self.outbox: Outbox = Outbox(tuning.outbox_bytes, tuning.outbox_messages, tuning.write_bytes)
        """The send queue.

        Call `flush` after pushing messages to the queue.
        """
        self._stream = stream
        self._decoder = decoder
        self._handshake = handshake
        self._tuning = tuning
        self._clock = clock or SystemClock()
        self._ended = anyio.Event()
        self._farewell = b""
        self._arrived: list[Frame] = []
        """Frames that arrived together with the end of the handshake."""
        self._unread = b""
        """Bytes that the stream delivered after reading stopped."""
        self._quota: InputQuota | None = None
        self._charge_time: Charge = _ignore_time
        self._held_bytes = 0
        """The memory that is charged to the quota."""
        self._largest_bytes = 0
        """The largest frame buffer since the last pause. The owner may keep that frame during the next pause."""
        self._on_frames: OnFrames = self._keep
        self._on_addresses: OnAddresses | None = None
        self._failure: BaseException | None = None
        """The exception raised by a callback, which `run` re-raises."""
        self._kept: list[Frame] = []
        self._has_kept: anyio.Event | None = None
        self._written: anyio.Event | None = None
        """Event that signals the next completed write, or None if no task is waiting."""
        self._reading: anyio.CancelScope | None = None
        """Cancel scope of the running `deliver` call, or None while not reading."""
        self._resumed: anyio.Event | None = None
        """Event that signals when reading may resume, or None if reading is not paused."""
        self._pause_s = 0.0
        """Seconds to pause before the next read."""
        self._sent_at = self._clock.now_ms()
        """Monotonic time of the last write.

        Uptime is not used here, because the peer keeps waiting while this process is suspended.
        """
        # With this interval, each deadline is exceeded by a quarter of its length at most.
        tick_ms = min(tuning.ping_interval_ms, tuning.frame_timeout_ms, tuning.write_timeout_ms) / 4
        self._uptime = _Uptime(self._clock, tick_ms)
        self._received_at = self._stopped_at = 0
        self._frame_began: int | None = None
        self._write_began: int | None = None

    @property
    def refusal_key(self) -> str:
        """The refusal code with which the peer closed the connection, or an empty string."""
        failure = self._handshake.failure
        return (failure.key or "") if isinstance(failure, HandshakeRefused) else ""

    def use_quota(self, quota: InputQuota, charge_time: Charge) -> None:
        """Decode input only within `quota`, and pass its times to `charge_time`. Call this method before `run`."""
        self._quota, self._charge_time = quota, charge_time
        self._charge_memory()

    def push_back(self, frames: list[Frame]) -> None:
        """Queue frames that arrived with the end of the handshake, so that they are delivered first."""
        self._arrived += frames
        if self._decoder.in_frame:
            self._frame_began = self._stopped_at

    def send(self, buffers: Sequence[bytes | memoryview], priority: int = CLIENTS) -> bool:
        """Send complete frames without waiting.

        Pass all frames that are ready in one call, as each call may cause a write. The buffers must not change later.

        Returns:
            True if the frames were queued, False if they were dropped.
        """
        outbox = self.outbox
        if outbox.idle_writer and not outbox.waiting_messages and sum(map(len, buffers)) <= DIRECT_WRITE_BYTES:
            self._write_directly(outbox.join(buffers, 1))
            return True
        accepted = outbox.push(priority, buffers)
        self.flush()
        return accepted

    def send_while_blocked(self, frame: bytes) -> None:
        """Write a short frame from another thread, which must keep the event loop from running meanwhile.

        The frame is dropped unless the connection is idle. The next regular write completes a partial write.
        """
        if self.reason is None and self.outbox.idle_writer is not None and not self.outbox.waiting_messages:
            with suppress(*CONNECTION_ERRORS):  # the event loop notices a lost connection by itself
                self._stream.write(frame)

    def flush(self) -> None:
        """Write the queued messages.

        A small amount of data is written directly if the writer task is idle. Otherwise the writer task sends the data.
        """
        outbox = self.outbox
        if outbox.idle_writer is None or outbox.waiting_bytes > DIRECT_WRITE_BYTES:
            outbox.wake()
        elif data := outbox.take():
            self._write_directly(data)

    def _write_directly(self, data: bytes) -> None:
        """Write without blocking. The writer task must be idle."""
        outbox, self._sent_at = self.outbox, self._clock.now_ms()
        try:
            if not self._stream.write(data):
                # The kernel accepted only part of the data. The writer task sends the rest.
                self._write_began = self._uptime.now_ms()
                outbox.wake_now()
            elif outbox.waiting_messages:
                outbox.wake_now()  # The queue held more than one write.
        except CONNECTION_ERRORS as error:
            self.close(loss_reason(error))

    async def wait_until_below(self, waiting_bytes: int) -> None:
        """Wait until the send queue is smaller than `waiting_bytes`, which must exceed `DIRECT_WRITE_BYTES`."""
        while self.outbox.waiting_bytes >= waiting_bytes:
            self._written = self._written or anyio.Event()
            await self._written.wait()

    def pause_reading(self) -> None:
        """Stop delivering frames, and suspend the peer's deadlines, until `resume_reading`."""
        if self._resumed is None:
            self._resumed = anyio.Event()
            self._stop_reading()
            self._charge_memory()

    def resume_reading(self) -> None:
        """Resume reading if paused.

        Frames are delivered in a later event loop iteration.
        """
        if self._resumed is not None:
            self._resumed.set()
            self._resumed, self._largest_bytes = None, 0
            self._charge_memory()

    async def receive(self) -> list[Frame]:
        """Wait for at least one frame and return all received frames.

        This method works only if `run` was called without a frame callback. Only one task may wait at a time.

        Raises:
            WireError: The connection is closed; see `reason`.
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
        """Close the connection and discard its send queue.

        Only the first call has an effect.

        Args:
            reason: Why the connection is being closed.
            tell: Whether to send `reason` and `key` to the peer in a REFUSE frame.
            finish: Whether to make one last write of queued messages first.
            key: The machine-readable refusal code.
        """
        if self.reason is not None:
            return
        self.reason = reason
        # Before `outbox.close`, which discards the queue.
        last = self.outbox.take() if finish else b""
        self._farewell = last + refuse_frame(reason, key) if tell else last
        self.outbox.close()
        # Free the buffer of a partial frame now: the owner may keep this connection for a long time.
        self._decoder.end(WireError(reason))
        self._arrived, self._unread, self._largest_bytes = [], b"", 0
        self._charge_memory()
        self._stop_reading()
        self._ended.set()
        if self._written is not None:
            self._written.set()
        if self._has_kept is not None:
            self._has_kept.set()

    async def run(self, on_frames: OnFrames | None = None, on_addresses: OnAddresses | None = None) -> None:
        """Serve the connection until it ends, then close the stream.

        An exception in a callback ends the connection. The message of a `WireError` is sent to the peer, and any other
        exception propagates to the caller.

        Args:
            on_frames: Receives incoming frames. If None, frames are buffered for `receive`.
            on_addresses: Receives address records. If None, the records are dropped.
        """
        self._on_frames, self._on_addresses = on_frames or self._keep, on_addresses
        try:
            async with anyio.create_task_group() as tasks:
                scopes = [_start_in_scope(tasks, each) for each in (self._write, self._watch, self._read)]
                await self._ended.wait()
                for scope in scopes:
                    scope.cancel()
        finally:
            # This has an effect only if the task was cancelled. Otherwise the connection has its reason already.
            self.close("this side has stopped")
            # The callbacks refer to this connection. The cycle would keep its TLS buffers until a garbage collection.
            self._on_frames, self._on_addresses, self._charge_time = lambda frames: None, None, _ignore_time
            with anyio.CancelScope(shield=True):
                await self._close_stream()
        if self._failure is not None:
            raise self._failure

    async def _read(self) -> None:
        """Read from the stream unless paused.

        Under asyncio, this task wakes only when a pause starts or ends.
        """
        quota = self._quota
        on_bytes = self._on_bytes if quota is None else partial(self._on_bytes_within, quota)
        while self.reason is None:
            if self._resumed is not None:
                await self._resumed.wait()
            elif self._pause_s:
                await anyio.sleep(self._pause_s)
                self._pause_s = 0.0
            elif quota is not None and (self._unread or self._arrived):
                await quota.run_in_turn(self._decode_some)
            else:
                self._extend_reading(self._uptime.now_ms() - self._stopped_at)
                with anyio.CancelScope() as self._reading:
                    unread, self._unread = self._unread, b""
                    # Call this even with no bytes: the decoder and TLS may hold data left from the handshake.
                    self._on_bytes(unread)
                    try:
                        if self._reading is not None:
                            await self._stream.deliver(on_bytes)
                    except CONNECTION_ERRORS as error:
                        # Bytes that came before the end of the stream go first; the next delivery raises again.
                        if not self._unread:
                            self.close(loss_reason(error))

    def _stop_reading(self) -> None:
        if self._reading is not None:
            self._stream.stop_delivery()
            self._reading.cancel()
            self._reading, self._stopped_at = None, self._uptime.now_ms()

    def _on_bytes_within(self, quota: InputQuota, data: bytes) -> None:
        """Decode as many received bytes as the quota allows, and stop reading if any are left."""
        if self.reason is None:
            self._unread += data
            quota.run_now(self._decode_some)
            if self._unread:
                self._stop_reading()
                self._charge_memory()

    def _decode_some(self) -> bool:
        """Decode up to `STEP_BYTES` unless reading is paused, and return whether to continue."""
        if self.reason is not None or self._resumed is not None or self._pause_s:
            return False
        if self._reading is None:
            now = self._uptime.now_ms()
            self._extend_reading(now - self._stopped_at)
            self._stopped_at = now
        size = STEP_BYTES if self._frame_began is None else STEP_BYTES + self._decoder.missing_bytes
        data, self._unread = self._unread[:size], self._unread[size:]
        began_cpu, began = thread_time(), perf_counter()
        self._on_bytes(data, has_turn=True)
        self._charge_time(thread_time() - began_cpu, perf_counter() - began)
        if self._held_bytes or self._unread or self._frame_began is not None:
            self._charge_memory()
        return bool(self._unread)

    def _charge_memory(self) -> None:
        """Report the size of the unprocessed input to the quota, and close the connection if it does not fit."""
        if self._quota is None:
            return
        reserved, before = self._decoder.reserved_bytes, self._held_bytes
        self._largest_bytes = max(self._largest_bytes, reserved)
        self._held_bytes = len(self._unread) + (reserved if self._resumed is None else self._largest_bytes)
        if not self._quota.hold(self._held_bytes - before):
            self.close("this client or its organization has too much unprocessed input", tell=True)

    def _on_bytes(self, data: bytes, has_turn: bool = False) -> None:
        """Decrypt and decode received bytes, and deliver the resulting frames.

        The event loop calls this method directly.
        """
        if self._reading is None and not has_turn:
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
                # `_Uptime.now_ms`, inlined because this runs on every read.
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
            self.has_misbehaved = True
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
        """Handle and rate-limit connection-level frames, and return the remaining frames."""
        signals = [frame for frame in frames if frame.type < _FIRST_MESSAGE]
        count = sum(1 + len(frame.payload) // SIGNAL_BYTES for frame in signals)
        self._pause_s = min(count * SIGNAL_PAUSE_S, MAX_SIGNAL_PAUSE_S)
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
        """Ping an idle peer and enforce the connection's timeouts.

        The connection is closed if the peer is silent, stops reading, or sends a frame too slowly.
        """
        while self.reason is None:
            await anyio.sleep(to_next_tick_s(self._uptime.tick_ms / 1_000))
            self._check(self._uptime.tick())

    def _check(self, now: int) -> None:
        tuning = self._tuning
        silence = now - self._received_at
        if self._reading and silence >= SILENT_INTERVALS * tuning.ping_interval_ms:
            self.close(f"no data received for {silence / 1_000:.1f} s")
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
        """Extend the peer's deadlines by the time during which reading was paused."""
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


def _ignore_time(cpu_s: float, elapsed_s: float) -> None:
    """The `Charge` of a connection without a quota."""


def _start_in_scope(tasks: TaskGroup, function: Callable[[], Awaitable[None]]) -> anyio.CancelScope:
    """Start a task that returns normally when the returned scope is cancelled.

    If a task ends with a cancellation error instead, anyio leaves the task's frames in a reference cycle.
    """

    async def run() -> None:
        with scope:
            await function()

    scope = anyio.CancelScope()
    tasks.start_soon(run, name=function.__qualname__)
    return scope


async def close_stream(stream: AsyncResource | ByteStream) -> None:
    """Close a stream in any state, within `FAREWELL_TIMEOUT_S`."""
    with anyio.move_on_after(FAREWELL_TIMEOUT_S, shield=True), suppress(*CONNECTION_ERRORS):
        await stream.aclose()


def loss_reason(error: BaseException) -> str:
    """Return a human-readable reason for a lost connection."""
    if isinstance(error, anyio.EndOfStream):
        return "the other side closed the connection"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {error.reason or type(error).__name__}"
    cause = error if isinstance(error, OSError) else error.__cause__
    detail = getattr(cause, "strerror", None) or type(cause or error).__name__
    return f"the connection was lost: {detail}"


def _passed(since: int | None, now: int, limit_ms: int) -> bool:
    return since is not None and now - since >= limit_ms
