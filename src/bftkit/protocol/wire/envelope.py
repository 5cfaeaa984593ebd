"""Envelopes, which allow a message to be routed by epoch and shard without being decoded.

The message itself stays encoded until a worker has made the cheap checks. Batch bodies have a layout of their own, with
the blob at the end, so that the blob is never copied between the socket and the disk.
"""

from struct import Struct as Layout
from typing import Annotated, Final

import msgspec

from bftkit.core.batch import MAX_HEADER_BYTES
from bftkit.core.bounds import Number
from bftkit.errors import MalformedMessage
from bftkit.protocol.wire.codec import same_bytes
from bftkit.protocol.wire.framing import Buffer

ROUTING_KEY_BYTES: Final = 32
"""Maximum length of a routing key."""


class Envelope(msgspec.Struct, array_like=True, frozen=True, gc=False, forbid_unknown_fields=True):
    """The routing header of a message between replicas.

    The sender is known from the authenticated connection.
    """

    epoch: Number
    """The epoch that the message belongs to."""
    routing_key: Annotated[bytes, msgspec.Meta(max_length=ROUTING_KEY_BYTES)]
    """Id of the message's subject, such as a proposal.

    Messages with equal keys are verified in the same shard.
    """
    kind: Annotated[int, msgspec.Meta(ge=0, le=255)]
    """Identifier of the codec that decodes the body."""
    body: msgspec.Raw
    """The encoded message."""


# No fixed order is needed here, as the envelope has neither dictionaries nor sets.
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Envelope).decode
_U16 = Layout(">H")


def encode_envelope(epoch: int, routing_key: bytes, kind: int, body: bytes) -> bytes:
    """Wrap an encoded message in an envelope, and return the resulting frame payload."""
    return _encode(Envelope(epoch, routing_key, kind, msgspec.Raw(body)))


def decode_envelope(payload: Buffer) -> Envelope:
    """Decode an envelope, leaving its body as an undecoded view into `payload`.

    Raises:
        MalformedMessage: The payload is not a canonically encoded envelope.
    """
    try:
        envelope = _decode(payload)
        canonical = same_bytes(_encode(envelope), payload)
    except (msgspec.MsgspecError, RecursionError, ValueError) as error:
        raise MalformedMessage(f"malformed envelope in frame payload ({type(error).__name__})") from None
    if not canonical:
        raise MalformedMessage("non-canonical envelope encoding")
    return envelope


def encode_body(header: bytes, blob: Buffer) -> list[Buffer]:
    """Return the payload of a BODY or REQUEST frame as a list of buffers, without copying the blob.

    The payload consists of a 16-bit header length, the header and the blob.
    """
    if len(header) > MAX_HEADER_BYTES:
        raise MalformedMessage(f"body header too large: {len(header)} bytes exceeds the limit of {MAX_HEADER_BYTES}")
    return [_U16.pack(len(header)) + header, blob]


def decode_body(payload: Buffer) -> tuple[bytes, memoryview]:
    """Split a BODY or REQUEST payload into the header and a view of the blob.

    Raises:
        MalformedMessage: The payload is truncated or the header is too long.
    """
    view = memoryview(payload)
    if len(view) < _U16.size:
        raise MalformedMessage(f"truncated body: expected at least {_U16.size} bytes, got {len(view)}")
    (length,) = _U16.unpack_from(view)
    end = _U16.size + length
    if length > MAX_HEADER_BYTES or end > len(view):
        raise MalformedMessage(f"invalid body header length of {length} bytes in a payload of {len(view)} bytes")
    return bytes(view[_U16.size : end]), view[end:]
