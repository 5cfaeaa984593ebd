"""Open messages between simulated members, sent as encoded frames or by reference.

Both ways run the checks of a real node's ingress pipeline. Most runs pass messages by reference, which is faster; the
others also exercise framing and encoding.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.core.batch import BatchBody, BatchHeader, parse_body
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import SignedBytes, VerifySignature
from bftkit.errors import WireError
from bftkit.node.ingress.peer_codec import ENGINE_KIND, PeerCodec
from bftkit.node.ingress.pipeline import Opened, open_frame
from bftkit.replica.message_validation import (
    REDUNDANT,
    IsRedundant,
    nothing_is_redundant,
    validate_body,
    validate_message,
)
from bftkit.replica.messages import AnyReplicaMessage, PeerStatus
from bftkit.replica.settings import ReplicaSettings
from bftkit.wire.envelope import decode_body, decode_envelope
from bftkit.wire.framing import FrameDecoder, FrameType


class FrameCodec:
    """Encode a message as a frame, and open a frame through framing, decoding and every check."""

    def __init__(
        self,
        settings: ReplicaSettings,
        verify: Callable[[bytes, bytes, bytes], bool],
        is_redundant: IsRedundant = nothing_is_redundant,
    ) -> None:
        self._settings = settings
        self._codec = PeerCodec(settings)
        self._verify = verify
        self._is_redundant = is_redundant

    def frame(self, message: Any) -> bytes:
        """Return a message as one frame."""
        return b"".join(self._codec.encode(message).buffers)

    def peek(self, data: bytes) -> Any:
        """Return the message in a frame after checking its form only; return the bytes if they hold no message."""
        try:
            (frame,) = FrameDecoder().feed(data)
            if frame.type is FrameType.BODY:
                return parse_body(*decode_body(frame.payload))
            envelope = decode_envelope(frame.payload)
            codec = self._codec.engine if envelope.kind == ENGINE_KIND else self._codec.replica
            return codec.decode(memoryview(envelope.body))
        except (WireError, ValueError):
            return data

    def can_encode(self, message: Any) -> bool:
        """Return whether a fabricated message survives encoding and decoding.

        No other message could reach a real member.
        """
        if isinstance(message, BatchBody):
            return True
        codec = self._codec.replica if isinstance(message, AnyReplicaMessage) else self._codec.engine
        try:
            codec.decode(codec.encode(message))
        except (WireError, TypeError, OverflowError, ValueError):
            return False
        return True

    def open(self, sender: ReplicaIndex, data: bytes) -> Opened | None:
        """Return the message in one frame. Raises WireError if it is invalid."""
        frames = FrameDecoder().feed(data)
        if len(frames) != 1:
            raise WireError(f"{len(frames)} frames where one was sent")
        return open_frame(self._settings, self._codec, self._verify, sender, frames[0], self._is_redundant)


_headers = msgspec.msgpack.Decoder(BatchHeader)


MOST_OPENED = 1_024
"""Verified messages kept for other receivers. A broadcast reaches every member long before so many others are sent."""


OpenedMessages = dict[tuple[bytes, int, int], tuple[Any, Opened | None, tuple[SignedBytes, ...]]]
"""Verified messages by domain, sender and identity: as they were sent, as they were opened, and their signatures."""


class VerificationRecord:
    """Records the signatures that a member verifies in a message."""

    __slots__ = ("claims", "member")

    def __init__(self, member: VerifySignature) -> None:
        self.member: VerifySignature = member
        """Verifies a signature at the member's cost."""
        self.claims: list[SignedBytes] = []

    def verify(self, public_key: bytes, statement: bytes, signature: bytes) -> bool:
        """Return whether a signature is valid."""
        self.claims.append((public_key, statement, signature))
        return self.member(public_key, statement, signature)


class SharedOpening:
    """Verify a message when the first member receives it, and reuse the result for the others.

    This is safe because messages are immutable, and validity depends only on the message, its sender and the epoch.
    Rejected messages are checked again each time. Redundancy depends on the receiver, so each one decides it for
    itself.
    """

    __slots__ = ("_domain", "_is_redundant", "_open", "_opened", "_record")

    def __init__(
        self,
        opened: OpenedMessages,
        domain: bytes,
        opening: Callable[[int, Any], Opened | None],
        is_redundant: Callable[[int, Any], bool],
        record: VerificationRecord,
    ) -> None:
        """Share `opened` with the other members; `opening` verifies a message that is not in it, with `record`.

        `is_redundant` is called for messages that another member has verified. For the rest, `opening` checks
        redundancy.
        """
        self._record = record
        self._opened = opened
        self._domain = domain
        self._open = opening
        self._is_redundant = is_redundant

    def open(self, sender: int, message: Any) -> Opened | None:
        """Return the verified message, or None if it is to be ignored. Raises WireError if it is invalid."""
        key = (self._domain, sender, id(message))
        known = self._opened.get(key)
        if known is not None:
            opened = known[1]
            if opened is not None and self._is_redundant(sender, opened.message):
                return Opened(REDUNDANT, opened.epoch)
            for claim in known[2]:
                self._record.member(*claim)  # valid, but this member has to pay as well
            return opened
        claims = self._record.claims
        claims.clear()
        opened = self._open(sender, message)
        if opened is None or not _depends_on_receiver(opened.message):
            if len(self._opened) >= MOST_OPENED:
                self._opened.clear()
            # Keep the message alive, or a later one could be allocated at its address and match its id().
            self._opened[key] = (message, opened, tuple(claims))
        return opened


def _depends_on_receiver(message: Any) -> bool:
    """Return whether another receiver could open this message differently.

    That is so if it is redundant here, or if it quotes a progress mark of its receiver: only the receiver knows whether
    it signed that mark.
    """
    return message is REDUNDANT or (type(message) is PeerStatus and message.receiver_mark is not None)


class VerifyStage:
    """Check the form of messages and every signature in them.

    If all members are correct, batch bodies are not checked against their digests: that saves most of the hashing in a
    run.
    """

    def __init__(
        self,
        settings: ReplicaSettings,
        verify: Callable[[bytes, bytes, bytes], bool],
        is_redundant: IsRedundant = nothing_is_redundant,
        *,
        hash_bodies: bool = False,
    ) -> None:
        """With `hash_bodies`, check batch bodies against their digests, as is needed if some member is Byzantine."""
        self._settings = settings
        self._verify = verify
        self._is_redundant = is_redundant
        self._hash_bodies = hash_bodies

    def open(self, sender: int, message: Any) -> Any:
        """Return the validated message or batch body. Raises WireError if it is invalid."""
        if type(message) is BatchBody:
            return self.body(message)
        return validate_message(self._settings, self._verify, sender, message, self._is_redundant)

    def body(self, body: BatchBody) -> BatchBody | None:
        """Return a batch body, or None if it belongs to an epoch that has not begun here."""
        if not (self._hash_bodies or self._settings.epoch or body.ref.control or body.header[1]):
            return body
        if self._hash_bodies:
            try:
                body = parse_body(body.header, body.blob)
            except ValueError as error:
                raise WireError(str(error)) from error
        epoch = _headers.decode(body.header).epoch
        return validate_body(self._settings, self._verify, body, epoch) if epoch <= self._settings.epoch else None
