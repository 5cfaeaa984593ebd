"""The verification pipeline: from frames of other members to inputs of the replica.

1. Decode only the envelope, and drop frames of another group or epoch before they cost more.
2. Choose a lane: all messages of one proposal take the same one.
3. In the lane, decode the message, let the engine check its form, drop it if it is a redundant vote, and verify all its
   signatures. A batch may have to wait before that: see `bftkit.node.ingress.batch_limiter`.
4. Pass the message to the replica.

A lane is a queue with a task on the event loop. Worker processes verify signatures ahead if many wait and the machine
has free cores: see `bftkit.node.ingress.signature_workers`.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import anyio
import msgspec
from anyio.abc import TaskGroup

from bftkit.clock import Clock
from bftkit.core.batch import BatchBody, BatchRef, decode_header, parse_body
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import Received
from bftkit.core.statement import SignedBytes, VerifySignature
from bftkit.errors import MalformedMessage, WireError
from bftkit.network.priority_channel import BULK, CONTROL, PROPOSALS, PriorityChannel
from bftkit.node.ingress.batch_limiter import Arrival, Charged
from bftkit.node.ingress.next_epoch_buffer import NextEpochBuffer
from bftkit.node.ingress.peer_codec import ENGINE_KIND, REPLICA_KIND, PeerCodec
from bftkit.node.ingress.shard_router import ShardRouter
from bftkit.node.ingress.signature_workers import MIN_BATCH, SignatureWorkers
from bftkit.observability.stage_times import StageTimes
from bftkit.replica.message_cost import (
    LONE_MESSAGE_US,
    SHORT_BYTES,
    data_length,
    listed_us,
    processing_us,
)
from bftkit.replica.message_validation import (
    REDUNDANT,
    IsRedundant,
    nothing_is_redundant,
    validate_body,
    validate_message,
)
from bftkit.replica.messages import BULK_MESSAGES, CROSS_EPOCH_MESSAGES, Commits, FetchBodies, SnapshotChunk
from bftkit.replica.settings import ReplicaSettings
from bftkit.replica.sync.commit_log import CommitLog
from bftkit.wire.auth import SignatureVerifier
from bftkit.wire.envelope import decode_body, decode_envelope
from bftkit.wire.framing import Frame, FrameType

LANE_CAPACITY = (8192, 2048, 16, 512)
"""Frames that may wait in one lane, by priority: control, proposals, clients (unused here), bulk."""

QUEUED_BYTES = 8_388_608
"""Length of the waiting frames from which on a member's next ones are not taken, in all lanes together."""

_PRIORITIES = {FrameType.BULK: BULK, FrameType.BODY: PROPOSALS, FrameType.PROPOSAL: PROPOSALS}
"""Priorities in the replica's inbox; all other frames are control."""

_FRAMES = {
    REPLICA_KIND: (FrameType.CONTROL, FrameType.BULK),
    ENGINE_KIND: (FrameType.VOTE, FrameType.PROPOSAL),
}
"""Allowed frame types by envelope kind: the frame type decides about cost and priority, so a sender must not choose."""


class PipelineCounters(msgspec.Struct):
    """Counts of received messages."""

    received: int = 0
    rejected: int = 0
    """Malformed messages, and those with an invalid signature or content."""
    foreign: int = 0
    """Messages of another group or epoch."""
    surplus: int = 0
    """Redundant votes, which came after a quorum: dropped without verification."""
    verified: int = 0
    """Signatures checked, including those found in the cache."""
    last_rejection: str = ""
    """Sender and reason of the newest rejection."""


class PipelineCallbacks(msgspec.Struct, frozen=True, kw_only=True):
    """What a pipeline calls in the other parts of its node."""

    on_work: Callable[[str, int, bool], None] = lambda peer, us, is_short: None
    """Called with a member, the processor time that it has caused in microseconds, and whether by a short message."""
    admit_batch: Callable[[str, BatchBody, Charged], bool] = lambda peer, body, charged: True
    """Returns whether to verify a batch now. This and the next three are methods of `BatchLimiter`."""
    would_admit: Callable[[str], bool] = lambda peer: True
    transfer_discount: Callable[[str, BatchRef], int | None] = lambda peer, ref: 1
    on_fetch: Callable[[str, FetchBodies], None] = lambda peer, message: None
    expects_chunks: Callable[[], bool] = lambda: True
    """Returns whether a snapshot is being fetched."""
    claims_in: Callable[[bytes | memoryview], Iterable[SignedBytes]] = lambda blob: ()
    """Returns the signatures of the clients in a batch, to verify them ahead."""
    validate_requests: Callable[[ReplicaSettings, VerifySignature, ReplicaIndex, BatchBody], BatchBody | None] = (
        lambda settings, verify, sender, body: body
    )
    """Verifies the requests in a batch, see `bftkit.replica.message_validation.validate_requests`."""
    is_redundant: IsRedundant = nothing_is_redundant
    """Returns whether an engine message is no longer needed. The sender has paid for it all the same."""


class VerifyPipeline:
    """Decodes and verifies the messages of all other members for one replica."""

    def __init__(
        self,
        settings: ReplicaSettings,
        verifier: SignatureVerifier,
        clock: Clock,
        give: Callable[[list[tuple[int, Any]]], Awaitable[None]],
        commits: CommitLog,
        lanes: int = 1,
        workers: SignatureWorkers | None = None,
        callbacks: PipelineCallbacks | None = None,
    ) -> None:
        """Prepare; `give` passes inputs with their priorities to the replica."""
        self._settings = settings
        self._codec = PeerCodec(settings)
        self._verifier = verifier
        self._clock = clock
        self._give = give
        self._commits = commits
        self._workers = workers or SignatureWorkers(verifier, 0)
        self._router = ShardRouter(lanes)
        self._lanes: list[PriorityChannel[tuple[str, Frame]]] = [PriorityChannel(LANE_CAPACITY) for _ in range(lanes)]
        self.rejections: list[int] = [0] * len(settings.membership.replicas)
        """Rejected messages by sender."""
        self._queued_bytes = Counter[str]()
        """Length of each member's waiting frames."""
        self._has_taken = anyio.Event()
        """Set when frames are taken from a lane; then replaced."""
        self.counters: PipelineCounters = PipelineCounters()
        self._callbacks = callbacks or PipelineCallbacks()
        self._proved = 0
        """Last position of the decisions that were passed on; the replica may not have handled them yet."""
        self._early: NextEpochBuffer[Frame] = NextEpochBuffer()

    def start(self, tasks: TaskGroup) -> None:
        """Start one worker for each lane."""
        for lane in self._lanes:
            tasks.start_soon(self._work, lane)

    async def submit(self, peer: str, frames: Sequence[Frame]) -> None:
        """Take frames of one member; waits while their lanes are full.

        A few frames for an empty lane are handled in place: waking the lane's task costs more than most messages.
        """
        lane = self._lanes[0]
        if len(frames) < MIN_BATCH and len(self._lanes) == 1 and lane.record_bypass(CONTROL, len(frames)):
            try:
                events = self._open_all([(peer, frame) for frame in frames])
            finally:
                lane.times.done()
            await self._give(events)
            return
        for frame in frames:
            while self._queued_bytes[peer] >= QUEUED_BYTES:
                await self._has_taken.wait()
            lane, priority = self._route(frame)
            if not lane.send_nowait(priority, (peer, frame)):
                await lane.send(priority, (peer, frame))
            self._queued_bytes[peer] += len(frame.payload)

    def _route(self, frame: Frame) -> tuple[PriorityChannel[tuple[str, Frame]], int]:
        if frame.type == FrameType.BULK:
            return self._lanes[0], BULK
        if frame.type == FrameType.BODY:
            # A body has no lane key. Its last bytes differ between batches, and are equal in copies of one batch.
            return self._lanes[self._router.lane(bytes(frame.payload[-16:]))], PROPOSALS
        priority = PROPOSALS if frame.type == FrameType.PROPOSAL else CONTROL
        if len(self._lanes) == 1:
            return self._lanes[0], priority
        try:
            key = decode_envelope(frame.payload).lane_key
        except WireError:
            # Any lane will do, because decoding the frame there fails again and is counted.
            key = b""
        return self._lanes[self._router.lane(key)], priority

    async def _work(self, lane: PriorityChannel[tuple[str, Frame]]) -> None:
        signatures = 0
        while True:
            try:
                waiting = await lane.receive()
            except anyio.EndOfStream:
                return
            for peer, frame in waiting:
                self._queued_bytes[peer] -= len(frame.payload)
            self._has_taken.set()
            self._has_taken = anyio.Event()
            if self._workers.count and signatures >= MIN_BATCH:
                # The last list had many signatures, so this one may have many, too.
                await self._workers.preverify(self._claims(waiting))
            before = self.counters.verified
            events = self._open_all(waiting)
            signatures = self.counters.verified - before
            lane.times.done()
            await self._give(events)

    def _open_all(self, waiting: Sequence[tuple[str, Frame]]) -> list[tuple[int, Received]]:
        """Return the inputs for the replica, each with its priority; invalid messages are counted and dropped."""
        events: list[tuple[int, Received]] = []
        charged: Charged = set()
        for peer, frame in waiting:
            self.counters.received += 1
            # Look up the index here and not earlier: a new epoch may have begun while the frame waited.
            sender = self._settings.membership.index(peer)
            if sender is None:
                continue
            verified, misses = self.counters.verified, self._verifier.misses
            try:
                event = self._open(sender, frame)
            except WireError as error:
                event = None
                self._reject(sender, str(error))
            message = None if event is None else event.message
            new = self._verifier.misses - misses
            known = self.counters.verified - verified - new
            if isinstance(message, Commits):
                # A member that helps this one to catch up sends hundreds of new signatures.
                part = self._useless_part(message)
                new, known = round(new * part), round(known * part)
            us = self._receiving_us(peer, frame, message, new, known)
            if isinstance(message, FetchBodies):
                self._callbacks.on_fetch(peer, message)
            elif isinstance(message, BatchBody):
                is_admitted = self._callbacks.admit_batch(peer, message, charged)
                event = self._checked_batch(sender, message) if is_admitted else None
            self._callbacks.on_work(peer, us, frame.type is not FrameType.BODY and len(frame.payload) <= SHORT_BYTES)
            if event is not None:
                events.append((_PRIORITIES.get(frame.type, CONTROL), event))
        return events

    def _receiving_us(self, peer: str, frame: Frame, message: Any, new: int, known: int) -> int:
        """Return the price of a frame with so many new and known signatures."""
        discount: int | None = None
        if isinstance(message, BatchBody):
            discount = self._callbacks.transfer_discount(peer, message.ref)
        elif isinstance(message, SnapshotChunk) and self._callbacks.expects_chunks():
            discount = 1
        # Raw data of no use costs as much as fields, so that a flood of it gets less than a member that catches up.
        data = 0 if discount is None else data_length(message)
        us = processing_us(len(frame.payload) - data, new, known, data=data // (discount or 1))
        # The rate limiter passes each request alone.
        return us + LONE_MESSAGE_US + listed_us(message) if frame.type is FrameType.CONTROL else us

    async def submit_released(self, batches: Sequence[Arrival]) -> None:
        """Take batches that have waited for their admission."""
        senders = ((self._settings.membership.index(peer), body) for peer, body in batches)
        events = (self._checked_batch(sender, body) for sender, body in senders if sender is not None)
        await self._give([(PROPOSALS, event) for event in events if event is not None])

    def _checked_batch(self, sender: ReplicaIndex, body: BatchBody) -> Received | None:
        """Verify the requests in a batch; return None if it is dropped."""
        try:
            checked = self._callbacks.validate_requests(self._settings, self._verify, sender, body)
        except WireError as error:
            self._reject(sender, str(error))
            return None
        return None if checked is None else Received(self._clock.now_ms(), sender, checked, None, self._settings.epoch)

    def _useless_part(self, message: Commits) -> float:
        """Return the part of some decisions that does not continue those known here; each one does so only once."""
        if not message.entries:
            return 1
        first, last = message.entries[0].position, message.entries[-1].position
        known = max(self._commits.position, self._proved)
        if not first <= known + 1 <= last:
            return 1
        self._proved = last
        return sum(entry.position <= known for entry in message.entries) / len(message.entries)

    def _claims(self, waiting: Sequence[tuple[str, Frame]]) -> list[SignedBytes]:
        """Return all signatures in waiting messages, for verification ahead; invalid messages are rejected later."""
        claims: list[SignedBytes] = []

        def note(public_key: bytes, statement: bytes, signature: bytes) -> bool:
            # Accept every signature for now: after a refusal, `open_frame` would not come to the next one.
            claims.append((public_key, statement, signature))
            return True

        for peer, frame in waiting:
            sender = self._settings.membership.index(peer)
            if sender is None or frame.type is FrameType.BULK:
                continue
            if frame.type is FrameType.BODY:
                with suppress(WireError, msgspec.DecodeError, RecursionError):
                    header, blob = decode_body(frame.payload)
                    made = decode_header(header)
                    # The sender pays for these. Others may be dropped, and would have been verified for free.
                    is_paid = made.origin == sender and self._callbacks.would_admit(peer)
                    if is_paid and made.epoch <= self._settings.epoch:
                        claims += self._callbacks.claims_in(blob)
            else:
                with suppress(WireError):
                    open_frame(self._settings, self._codec, note, sender, frame, self._callbacks.is_redundant)
        return claims

    def _reject(self, sender: ReplicaIndex, reason: str) -> None:
        self.counters.rejected += 1
        self.rejections[sender] += 1
        self.counters.last_rejection = f"{self._settings.membership.name(sender)}: {reason}"

    def _open(self, sender: ReplicaIndex, frame: Frame) -> Received | None:
        """Return the input for the replica, or None; a frame of a later epoch is kept until that begins."""
        opened = open_frame(self._settings, self._codec, self._verify, sender, frame, self._callbacks.is_redundant)
        if opened is not None and opened.message is REDUNDANT:
            self.counters.surplus += 1
            return None
        if opened is not None and opened.message is not None:
            return Received(self._clock.now_ms(), sender, opened.message, opened.epoch, self._settings.epoch)
        self.counters.foreign += 1
        if opened is None or opened.epoch == self._settings.epoch:
            return None
        if opened.epoch is None or opened.epoch > self._settings.epoch:
            self._early.hold(sender, frame, len(frame.payload))
        if opened.epoch is None:
            return None
        # The epoch alone is of use: the replica sends its transitions to a peer that lags, and requests them from one
        # ahead.
        return Received(self._clock.now_ms(), sender, None, opened.epoch, self._settings.epoch)

    def enter(self, settings: ReplicaSettings) -> None:
        """Switch to another epoch, and queue the frames that came too early for it."""
        before = self._settings.membership
        self._settings, self._codec = settings, PeerCodec(settings)
        self._proved = 0
        self.rejections = [0] * len(settings.membership.replicas)
        # By name, because the sender may have another index in the new epoch. If a lane is full, the frame is lost like
        # one on a broken connection.
        for sender, frame in self._early.release():
            lane, priority = self._route(frame)
            if lane.send_nowait(priority, (before.name(sender), frame)):
                self._queued_bytes[before.name(sender)] += len(frame.payload)

    def _verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        self.counters.verified += 1
        return self._verifier.verify(public_key, statement, signature)

    def statistics(self) -> list[Any]:
        """Return the statistics of each lane."""
        return [lane.statistics() for lane in self._lanes]

    def times(self) -> list[StageTimes]:
        """Return the waiting and working time of each lane."""
        return [lane.times for lane in self._lanes]


class Opened(NamedTuple):
    """A decoded frame."""

    message: Any
    """The verified message; None if it is of another epoch, `REDUNDANT` if it is redundant and was not verified."""
    epoch: int | None
    """The sender's epoch; None for a batch body, which does not carry it."""


def open_frame(
    settings: ReplicaSettings,
    codec: PeerCodec,
    verify: VerifySignature,
    sender: ReplicaIndex,
    frame: Frame,
    is_redundant: IsRedundant = nothing_is_redundant,
) -> Opened | None:
    """Decode and verify a frame; return None for one of another group. Raises WireError with the problem.

    Of another epoch, only `CROSS_EPOCH_MESSAGES` can be decoded: they have the same form in all epochs.
    """
    if frame.type == FrameType.BODY:
        return Opened(_open_body(settings, verify, frame), None)
    envelope = decode_envelope(frame.payload)
    if envelope.group != settings.genesis.config.group:
        return None
    if envelope.kind not in _FRAMES:
        raise MalformedMessage(f"an envelope of unknown kind {envelope.kind}")
    if frame.type not in _FRAMES[envelope.kind]:
        raise MalformedMessage(f"an envelope of kind {envelope.kind} in a frame of type {frame.type.name}")
    if envelope.kind == REPLICA_KIND:
        message = codec.replica.decode(memoryview(envelope.body))
        if isinstance(message, BULK_MESSAGES) != (frame.type is FrameType.BULK):
            raise MalformedMessage(f"{type(message).__name__} in a frame of type {frame.type.name}")
    elif envelope.epoch == settings.epoch:
        message = codec.engine.decode(memoryview(envelope.body))
    else:
        return Opened(None, envelope.epoch)
    if envelope.epoch != settings.epoch and not isinstance(message, CROSS_EPOCH_MESSAGES):
        return Opened(None, envelope.epoch)
    return Opened(validate_message(settings, verify, sender, message, is_redundant), envelope.epoch)


def _open_body(settings: ReplicaSettings, verify: VerifySignature, frame: Frame) -> BatchBody | None:
    """Return a batch body, or None if it was made in an epoch that has not begun here."""
    header, blob = decode_body(frame.payload)
    try:
        body = parse_body(header, blob)
    except ValueError as error:
        raise MalformedMessage(str(error)) from error
    epoch = decode_header(header).epoch
    return validate_body(settings, verify, body, epoch) if epoch <= settings.epoch else None
