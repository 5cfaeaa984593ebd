"""Encode messages as msgpack, and accept only the canonical encoding of each message.

All nodes must agree on which bytes are a valid message, and hash the same bytes for it. So a decoded message is
encoded again and compared with the input (about 0.1 microseconds for a vote).
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from bftkit.core.bounds import unbounded_fields
from bftkit.errors import ConfigurationError, MalformedMessage

Buffer = bytes | bytearray | memoryview


_REFUSED = (msgspec.MsgspecError, RecursionError, ValueError, TypeError, OverflowError)
"""Exceptions that decoding malformed bytes can raise, including those from a message's `__post_init__`."""


class Codec[M]:
    """Encodes and decodes the messages of one union type.

    The type is checked for bounds before the first message is decoded, because most processes use only a few of the
    codecs that they import. `EngineSpec` checks an engine's messages at once.
    """

    __slots__ = ("_decode", "encode")

    def __init__(self, union_type: Any) -> None:
        self.encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
        """Return the canonical encoding of a message."""
        self._decode: Callable[[Buffer], Any] = partial(self._decode_first, msgspec.msgpack.Decoder(union_type))

    def _decode_first(self, decoder: msgspec.msgpack.Decoder[Any], data: Buffer) -> Any:
        if unbounded := unbounded_fields(decoder.type):
            raise ConfigurationError(f"{decoder.type} cannot be used as a message type: {'; '.join(unbounded)}")
        self._decode = decoder.decode
        return decoder.decode(data)

    def decode(self, data: Buffer) -> M:
        """Decode a message.

        Raises:
            MalformedMessage: The bytes are not the canonical encoding of a valid message.
            ConfigurationError: A field in the union is unbounded, whatever the bytes. See `bftkit.core.bounds`.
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
