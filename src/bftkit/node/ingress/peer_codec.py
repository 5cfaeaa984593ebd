"""Encode messages between replicas as frames."""

from functools import lru_cache
from typing import Any, NamedTuple

from bftkit.core.batch import BatchBody
from bftkit.network.priority_channel import BULK, CONTROL, PROPOSALS
from bftkit.replica.messages import BULK_MESSAGES, AnyReplicaMessage
from bftkit.replica.settings import ReplicaSettings
from bftkit.wire.codec import Codec
from bftkit.wire.envelope import encode_body, encode_envelope
from bftkit.wire.framing import FrameType, frame_header

ENGINE_KIND = 0
"""Envelope kind of engine messages."""

REPLICA_KIND = 1
"""Envelope kind of replica messages, which are the same for all engines."""

_LARGE_BYTES = 60_000
"""Longest encoding of an engine message that has the priority of a vote."""


class Encoded(NamedTuple):
    """One frame, ready to be sent."""

    priority: int
    buffers: tuple[bytes | memoryview, ...]


@lru_cache
def _codec_of(messages: Any) -> Codec[Any]:
    """Return the cached codec of a union: creating one takes a thousand times as long as encoding a message."""
    return Codec(messages)


class PeerCodec:
    """Encodes and decodes the messages between the members of one epoch."""

    def __init__(self, settings: ReplicaSettings) -> None:
        self._group = settings.genesis.config.group
        self._epoch = settings.epoch
        self._lane_key = settings.spec.lane_key
        self._references, self._proposals = settings.spec.references, settings.spec.proposals
        self.engine: Codec[Any] = _codec_of(settings.spec.messages)
        self.replica: Codec[Any] = _codec_of(AnyReplicaMessage)
        self._replica_types = AnyReplicaMessage.__args__

    def encode(self, message: Any) -> Encoded:
        """Return a message as one frame; raises FrameTooLarge."""
        if type(message) is BatchBody:
            return self.encode_body(message.header, message.blob)
        if type(message) in self._replica_types:
            payload = encode_envelope(self._group, self._epoch, b"", REPLICA_KIND, self.replica.encode(message))
            bulk = isinstance(message, BULK_MESSAGES)
            kind, priority = (FrameType.BULK, BULK) if bulk else (FrameType.CONTROL, CONTROL)
        else:
            body = self.engine.encode(message)
            payload = encode_envelope(self._group, self._epoch, self._lane_key(message), ENGINE_KIND, body)
            # A proposal must not overtake the batch bodies that it refers to: its receiver would request them again.
            refers_to_bodies = type(message) in self._proposals and any(True for _ in self._references(message))
            is_proposal = len(payload) > _LARGE_BYTES or refers_to_bodies
            kind, priority = (FrameType.PROPOSAL, PROPOSALS) if is_proposal else (FrameType.VOTE, CONTROL)
        return Encoded(priority, (frame_header(kind, len(payload)) + payload,))

    def encode_body(self, header: bytes, blob: bytes | memoryview) -> Encoded:
        """Return a batch body as one frame, without copying its blob."""
        buffers = [memoryview(buffer) for buffer in encode_body(header, blob)]
        size = sum(len(buffer) for buffer in buffers)
        return Encoded(PROPOSALS, (frame_header(FrameType.BODY, size), *buffers))
