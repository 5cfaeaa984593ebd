"""Encode replica messages as frames, and decode and verify received frames."""

from functools import lru_cache
from typing import Any, Protocol

import msgspec

from bftkit.core.batch import BatchBody, parse_body
from bftkit.core.channel import BULK, CONTROL, PROPOSALS
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import VerifySignature
from bftkit.errors import MalformedMessage
from bftkit.protocol.wire.codec import Codec
from bftkit.protocol.wire.envelope import decode_body, decode_envelope, encode_body, encode_envelope
from bftkit.protocol.wire.framing import Frame, FrameType, frame_header
from bftkit.replication.replica.message_validation import (
    IsRedundant,
    nothing_is_redundant,
    validate_body,
    validate_message,
)
from bftkit.replication.replica.messages import BULK_MESSAGES, CROSS_EPOCH_MESSAGES, AnyReplicaMessage
from bftkit.replication.replica.settings import ReplicaSettings

ENGINE_KIND = 0
"""Envelope kind of engine messages."""

REPLICA_KIND = 1
"""Envelope kind of replica messages, which are the same for all engines."""

_LARGE_BYTES = 60_000
"""Engine messages larger than this are sent with proposal priority instead of vote priority."""


_FRAMES = {
    REPLICA_KIND: (FrameType.CONTROL, FrameType.BULK),
    ENGINE_KIND: (FrameType.VOTE, FrameType.PROPOSAL),
}
"""The allowed frame types for each envelope kind.

Senders must not choose the frame type freely, because it determines the cost and priority of a message.
"""

PRIORITIES = {
    FrameType.CONTROL: CONTROL,
    FrameType.VOTE: CONTROL,
    FrameType.PROPOSAL: PROPOSALS,
    FrameType.BODY: PROPOSALS,
    FrameType.BULK: BULK,
}
"""The channel priority of each frame type that members exchange."""

_REPLICA_TYPES = frozenset(AnyReplicaMessage.__args__)


class Encoded(msgspec.Struct, frozen=True, gc=False):
    """One frame, ready to be sent."""

    priority: int
    buffers: tuple[bytes | memoryview, ...]


class Opened(msgspec.Struct, frozen=True, gc=False):
    """A decoded frame."""

    message: Any
    """The verified message.

    The value is None if the message belongs to another epoch, and `REDUNDANT` if it was dropped unverified.
    """
    epoch: int | None
    """The sender's epoch, or None if the frame is a batch body."""


class MessageCodec(Protocol):
    """The codec interface that a member uses.

    `PeerCodec` is the production implementation.
    """

    def encode(self, message: Any) -> Encoded:
        """Encode a message as one frame.

        Raises:
            FrameTooLarge: The message exceeds the frame size limit.
        """
        ...

    def open(
        self, sender: ReplicaIndex, frame: Frame, verify: VerifySignature, is_redundant: IsRedundant
    ) -> Opened | None:
        """Decode and verify a frame, or return None if the frame belongs to another epoch.

        Raises:
            WireError: The frame is invalid.
        """
        ...


@lru_cache
def _codec_of(messages: Any) -> Codec[Any]:
    """Return the codec for a union of message types.

    The result is cached because creating a codec takes a thousand times as long as encoding a message.
    """
    return Codec(messages)


class PeerCodec:
    """Encodes and decodes the messages between the members of one epoch."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self.settings = settings
        self.engine: Codec[Any] = _codec_of(settings.spec.messages)
        self.replica: Codec[Any] = _codec_of(AnyReplicaMessage)

    def frame_type(self, message: Any) -> FrameType:
        """Return the frame type for a message.

        `encode` may still send a very large vote as a `PROPOSAL`.
        """
        kind, spec = type(message), self.settings.spec
        if kind in _REPLICA_TYPES:
            return FrameType.BULK if isinstance(message, BULK_MESSAGES) else FrameType.CONTROL
        # A proposal must not overtake the batch bodies that it refers to: its receiver would request them again.
        if kind in spec.proposals and next(iter(spec.references(message)), None) is not None:
            return FrameType.PROPOSAL
        return FrameType.BODY if kind is BatchBody else FrameType.VOTE

    def encode(self, message: Any) -> Encoded:
        """Encode a message as one frame.

        Raises:
            FrameTooLarge: The message exceeds the frame size limit.
        """
        kind, settings = self.frame_type(message), self.settings
        if kind is FrameType.BODY:
            return body_frame(message.header, message.blob)
        if kind in _FRAMES[REPLICA_KIND]:
            payload = encode_envelope(settings.epoch, b"", REPLICA_KIND, self.replica.encode(message))
        else:
            key = settings.spec.routing_key(message)
            payload = encode_envelope(settings.epoch, key, ENGINE_KIND, self.engine.encode(message))
            kind = FrameType.PROPOSAL if len(payload) > _LARGE_BYTES else kind
        return Encoded(PRIORITIES[kind], (frame_header(kind, len(payload)) + payload,))

    def open(
        self,
        sender: ReplicaIndex,
        frame: Frame,
        verify: VerifySignature,
        is_redundant: IsRedundant = nothing_is_redundant,
    ) -> Opened | None:
        """Decode and verify a frame, or return None if the frame belongs to another epoch.

        Messages from another epoch are returned only if they are `CROSS_EPOCH_MESSAGES`, whose format never changes.

        Raises:
            WireError: The frame is invalid.
        """
        settings = self.settings
        if frame.type is FrameType.BODY:
            body = received_body(*decode_body(frame.payload))
            return Opened(validate_body(settings, verify, sender, body, is_redundant), None)
        envelope = decode_envelope(frame.payload)
        if envelope.kind not in _FRAMES:
            raise MalformedMessage(f"unknown envelope kind: {envelope.kind}; expected one of {sorted(_FRAMES)}")
        if frame.type not in _FRAMES[envelope.kind]:
            raise MalformedMessage(f"envelope kind {envelope.kind} is not allowed in a frame of type {frame.type.name}")
        if envelope.kind == REPLICA_KIND:
            message = self.replica.decode(memoryview(envelope.body))
            if isinstance(message, BULK_MESSAGES) != (frame.type is FrameType.BULK):
                raise MalformedMessage(f"{type(message).__name__} is not allowed in a frame of type {frame.type.name}")
        elif envelope.epoch == settings.epoch:
            message = self.engine.decode(memoryview(envelope.body))
        else:
            return Opened(None, envelope.epoch)
        if envelope.epoch != settings.epoch and not isinstance(message, CROSS_EPOCH_MESSAGES):
            return Opened(None, envelope.epoch)
        return Opened(validate_message(settings, verify, sender, message, is_redundant), envelope.epoch)


def body_frame(header: bytes, blob: bytes | memoryview) -> Encoded:
    """Encode a batch body as one frame without copying its blob.

    Raises:
        FrameTooLarge: The body exceeds the frame size limit.
    """
    start = bytes(encode_body(header, blob)[0])
    return Encoded(PROPOSALS, (frame_header(FrameType.BODY, len(start) + len(blob)) + start, blob))


def received_body(header: bytes, blob: bytes | memoryview) -> BatchBody:
    """Parse a batch body received from a peer.

    Raises:
        MalformedMessage: The batch header is invalid.
    """
    try:
        return parse_body(header, blob)
    except ValueError as error:
        raise MalformedMessage(str(error)) from error
