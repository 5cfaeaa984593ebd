"""The codec that simulated members use to pass messages as encoded frames or by reference.

Both modes validate messages as a real member does. Most simulations pass messages by reference because it is faster.
"""

from collections.abc import Callable
from typing import Any

from bftkit.core.batch import BatchBody, parse_body
from bftkit.core.channel import CONTROL
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import SignedBytes, VerifySignature
from bftkit.errors import WireError
from bftkit.protocol.wire.envelope import decode_body, decode_envelope
from bftkit.protocol.wire.framing import Frame, FrameDecoder, FrameType
from bftkit.replication.member.codec import ENGINE_KIND, Encoded, Opened, PeerCodec, received_body
from bftkit.replication.replica.message_validation import (
    REDUNDANT,
    IsRedundant,
    nothing_is_redundant,
    validate_body,
    validate_message,
)
from bftkit.replication.replica.messages import CROSS_EPOCH_MESSAGES, AnyReplicaMessage, PeerStatus, SnapshotChunk
from bftkit.replication.replica.settings import ReplicaSettings
from bftkit.testing.sim.network import EpochMessage

MAX_CACHED = 1_024
"""Maximum number of verified messages cached for other receivers.

A broadcast normally arrives everywhere long before the cache fills.
"""

_FIELDS = bytes(128)
"""Placeholder payload whose length stands for the size of a message that has no bulk data."""


class Packed(Encoded, frozen=True, gc=False):
    """An outgoing message together with the object that the simulated network transports.

    `carried` is an encoded frame, the message itself, or an `EpochMessage`.
    """

    carried: Any


class ArrivedFrame(Frame, frozen=True, gc=False):
    """An incoming frame, together with the object that the simulated network transported."""

    carried: Any


class SharedVerdicts:
    """Cache of verification results, shared by all receivers of a message.

    Sharing is safe because messages are immutable, and validity depends only on the message, its sender and the epoch.
    """

    def __init__(self) -> None:
        self.opened: dict[tuple[bytes, int, int], tuple[Any, Opened | None, list[SignedBytes]]] = {}
        """The sent message, the verified message and its signatures, by domain, sender and object ID."""
        self.hashes_bodies: bool = False
        """Whether to check batch bodies against their digests, which is necessary only if a member is Byzantine."""


def _payload_of(message: Any) -> bytes | memoryview:
    return message.blob if type(message) is BatchBody else message.data if type(message) is SnapshotChunk else _FIELDS


class SimulatedCodec(PeerCodec):
    """A simulated member's peer codec for one epoch."""

    def __init__(
        self,
        settings: ReplicaSettings,
        shared: SharedVerdicts | None = None,
        on_opened: Callable[[ReplicaIndex, Any, Opened | WireError | None], None] = lambda sender, carried, result: (
            None
        ),
        *,
        encodes: bool = False,
    ) -> None:
        """Create a codec that passes messages by reference unless `encodes` is set.

        `on_opened` is called with each received message and the result of its verification.
        """
        super().__init__(settings)
        self._shared = shared or SharedVerdicts()
        self._on_opened = on_opened
        self._encodes = encodes

    def encode(self, message: Any) -> Packed:
        """Prepare a message for the simulated network."""
        if self._encodes:
            encoded = super().encode(message)
            return Packed(encoded.priority, encoded.buffers, b"".join(encoded.buffers))
        epoch = self.settings.epoch
        return Packed(CONTROL, (_payload_of(message),), EpochMessage(epoch, message) if epoch else message)

    def frame(self, carried: Any) -> ArrivedFrame:
        """Return the frame for an object received from the network.

        Raises:
            WireError: `carried` is a byte string that does not contain exactly one frame.
        """
        if not isinstance(carried, bytes):
            message = carried.message if type(carried) is EpochMessage else carried
            return ArrivedFrame(self.frame_type(message), _payload_of(message), carried)
        frames = FrameDecoder().feed(carried)
        if len(frames) != 1:
            raise WireError(f"expected exactly one frame, got {len(frames)}")
        return ArrivedFrame(frames[0].type, frames[0].payload, carried)

    def open(
        self,
        sender: ReplicaIndex,
        frame: Frame,
        verify: VerifySignature,
        is_redundant: IsRedundant = nothing_is_redundant,
    ) -> Opened | None:
        """Verify and return a message like `PeerCodec.open`, reusing the results of other receivers."""
        carried, settings = frame.carried if isinstance(frame, ArrivedFrame) else frame, self.settings
        known = self._shared.opened.get((settings.domain, sender, id(carried)))
        try:
            opened = self._open_first(sender, frame, carried, verify, is_redundant) if known is None else known[1]
        except WireError as error:
            self._on_opened(sender, carried, error)
            raise
        if known is not None and opened is not None:
            # Redundancy depends on the receiver, so each one decides it for itself.
            may_be = frame.type in (FrameType.VOTE, FrameType.PROPOSAL, FrameType.BODY) and opened.message is not None
            if may_be and is_redundant(settings, sender, opened.message):
                opened = Opened(REDUNDANT, opened.epoch)
            else:
                for claim in known[2]:
                    verify(*claim)  # known to be valid, but this member must be charged the CPU time too
        self._on_opened(sender, carried, opened)
        return opened

    def _open_first(
        self, sender: ReplicaIndex, frame: Frame, carried: Any, verify: VerifySignature, is_redundant: IsRedundant
    ) -> Opened | None:
        claims: list[SignedBytes] = []

        def record(public_key: bytes, statement: bytes, signature: bytes) -> bool:
            claims.append((public_key, statement, signature))
            return verify(public_key, statement, signature)

        if isinstance(carried, bytes | Frame):
            opened = super().open(sender, frame, record, is_redundant)
        else:
            opened = self._open_reference(sender, carried, record, is_redundant)
        message, shared = opened and opened.message, self._shared.opened
        # Only its receiver knows whether it has signed the mark that a status quotes.
        if message is not REDUNDANT and not (type(message) is PeerStatus and message.receiver_mark is not None):
            if len(shared) >= MAX_CACHED:
                shared.clear()
            # Keep the message alive, or a later one could be allocated at its address and match its id().
            shared[self.settings.domain, sender, id(carried)] = carried, opened, claims
        return opened

    def _open_reference(
        self, sender: ReplicaIndex, carried: Any, verify: VerifySignature, is_redundant: IsRedundant
    ) -> Opened:
        settings = self.settings
        epoch, message = (carried.epoch, carried.message) if type(carried) is EpochMessage else (0, carried)
        if type(message) is BatchBody:
            # Not hashing the batches of correct members saves most of the hashing in a run.
            body = received_body(message.header, message.blob) if self._shared.hashes_bodies else message
            return Opened(validate_body(settings, verify, sender, body, is_redundant), None)
        if epoch != settings.epoch and not isinstance(message, CROSS_EPOCH_MESSAGES):
            return Opened(None, epoch)
        return Opened(validate_message(settings, verify, sender, message, is_redundant), epoch)

    def peek(self, data: bytes) -> Any:
        """Decode a frame without verifying it, or return `data` unchanged if the frame is malformed."""
        try:
            frame = self.frame(data)
            if frame.type is FrameType.BODY:
                return parse_body(*decode_body(frame.payload))
            envelope = decode_envelope(frame.payload)
            return (self.engine if envelope.kind == ENGINE_KIND else self.replica).decode(memoryview(envelope.body))
        except (WireError, ValueError):
            return data

    def can_encode(self, message: Any) -> bool:
        """Return whether a fabricated message can be encoded and decoded, and so could reach a real member."""
        if isinstance(message, BatchBody):
            return True
        codec = self.replica if isinstance(message, AnyReplicaMessage) else self.engine
        try:
            codec.decode(codec.encode(message))
        except (WireError, TypeError, OverflowError, ValueError):
            return False
        return True
