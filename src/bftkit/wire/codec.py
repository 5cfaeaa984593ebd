"""Encode messages as msgpack, and accept only the canonical encoding of each message.

All replicas must agree on which bytes are a valid message, and hash the same bytes for it. So a decoded message is
encoded again and compared with the input (about 0.1 microseconds for a vote).
"""

from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import msgspec
from msgspec import inspect

from bftkit.errors import ConfigurationError, MalformedMessage
from bftkit.wire.framing import Buffer

M = TypeVar("M")

_REFUSED = (msgspec.MsgspecError, RecursionError, ValueError, TypeError, OverflowError)
"""What msgspec, a message's `__post_init__` or the interpreter raises on malformed bytes."""


class Codec(Generic[M]):
    """Encodes and decodes the messages of one union type.

    The union may contain neither floats, as NaN differs from itself, nor `Any`, as untyped fields are not checked.
    Integers outside 64 bits cannot be encoded; declare narrower ranges in the types (`msgspec.Meta`).
    """

    __slots__ = ("_decode", "encode")

    def __init__(self, union_type: Any) -> None:
        fault = next(_faults(inspect.type_info(union_type), []), None)
        if fault is not None:
            raise ConfigurationError(f"{union_type} cannot be a message: {fault}")
        self.encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(order="deterministic").encode
        """Return the canonical encoding of a message."""
        self._decode = msgspec.msgpack.Decoder(union_type).decode

    def decode(self, data: Buffer) -> M:
        """Return the message; raise `MalformedMessage`, and nothing else, for bytes that are no canonical encoding."""
        try:
            message: M = self._decode(data)
            canonical = same_bytes(self.encode(message), data)
        except _REFUSED as error:
            # Without `from None`, a traceback would also print the original text, which may quote bytes of the peer.
            raise MalformedMessage(_explain(error)) from None
        if not canonical:
            raise MalformedMessage("the message is not in its canonical encoding")
        return message


def same_bytes(encoded: bytes, data: Buffer) -> bool:
    """Return whether two buffers are equal. `==` compares a memoryview item by item, a hundred times as slowly."""
    return len(encoded) == len(data) and encoded.startswith(data)


def _explain(error: Exception) -> str:
    """Return a short, printable reason, as the text of the error may quote bytes of the peer."""
    text = "nested too deeply" if isinstance(error, RecursionError) else str(error)
    return text[:200].encode("unicode_escape").decode("ascii")


def _faults(kind: inspect.Type, seen: list[type]) -> Iterator[str]:
    """Yield the reasons why a type has no single, checked encoding."""
    match kind:
        case inspect.FloatType() | inspect.DecimalType():
            yield "it holds a float"
        case inspect.AnyType():
            yield "it holds an untyped field"
        case inspect.DateTimeType() | inspect.TimeType() | inspect.DateType() | inspect.TimeDeltaType():
            yield "it holds a wall-clock time; times are integers"
        case inspect.UnionType():
            for member in kind.types:
                yield from _faults(member, seen)
        case inspect.TupleType():
            for item in kind.item_types:
                yield from _faults(item, seen)
        case inspect.VarTupleType() | inspect.ListType() | inspect.SetType() | inspect.FrozenSetType():
            yield from _faults(kind.item_type, seen)
        case inspect.DictType():
            yield from _faults(kind.key_type, seen)
            yield from _faults(kind.value_type, seen)
        case inspect.Metadata():
            yield from _faults(kind.type, seen)
        # `seen` ends the search in a type that contains itself.
        case inspect.StructType() if kind.cls not in seen:
            seen.append(kind.cls)
            for field in kind.fields:
                for fault in _faults(field.type, seen):
                    yield f"{kind.cls.__name__}.{field.name}: {fault}"
