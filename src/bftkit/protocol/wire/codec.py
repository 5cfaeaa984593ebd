"""Encode messages as msgpack, and accept only the canonical encoding of each message.

All replicas must agree on which bytes are a valid message, and hash the same bytes for it. So a decoded message is
encoded again and compared with the input (about 0.1 microseconds for a vote).
"""

from collections.abc import Callable
from typing import Any, Generic, TypeVar

import msgspec

from bftkit.core.bounds import unbounded_fields
from bftkit.errors import ConfigurationError, MalformedMessage
from bftkit.protocol.wire.framing import Buffer

M = TypeVar("M")

_REFUSED = (msgspec.MsgspecError, RecursionError, ValueError, TypeError, OverflowError)
"""Exceptions that decoding malformed bytes can raise, including those from a message's `__post_init__`."""


class Codec(Generic[M]):
    """Encodes and decodes the messages of one union type.

    Raises:
        ConfigurationError: A field in the union is unbounded. See `bftkit.core.bounds`.
    """

    __slots__ = ("_decode", "encode")

    def __init__(self, union_type: Any) -> None:
        if unbounded := unbounded_fields(union_type):
            raise ConfigurationError(f"{union_type} cannot be used as a message type: {'; '.join(unbounded)}")
        self.encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
        """Return the canonical encoding of a message."""
        self._decode = msgspec.msgpack.Decoder(union_type).decode

    def decode(self, data: Buffer) -> M:
        """Decode a message.

        Raises:
            MalformedMessage: The bytes are not the canonical encoding of a valid message. No other error is raised.
        """
        try:
            message: M = self._decode(data)
            canonical = same_bytes(self.encode(message), data)
        except _REFUSED as error:
            # Suppress the original exception, whose text may quote untrusted input.
            raise MalformedMessage(_explain(error)) from None
        if not canonical:
            raise MalformedMessage("non-canonical message encoding")
        return message


def same_bytes(encoded: bytes, data: Buffer) -> bool:
    """Return whether two buffers are equal.

    This is about 100 times faster than `==` on a memoryview.
    """
    return len(encoded) == len(data) and encoded.startswith(data)


def _explain(error: Exception) -> str:
    """Return an error's text, truncated and escaped because it may quote untrusted input."""
    text = "nested too deeply" if isinstance(error, RecursionError) else str(error)
    return text[:200].encode("unicode_escape").decode("ascii")
