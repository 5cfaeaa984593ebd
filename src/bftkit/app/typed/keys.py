"""Order-preserving encoding of row keys.

::

    row of a table    name of the field | 00 | key
    row of a field    00 | name of the field             (of a table: the number of its rows)

    key   01 bytes 00 01  |  02 text in UTF-8 00 01  |  03 length, integer  |  04 UUID  |  05 keys 00

A zero byte inside bytes or a string is escaped as 00 FF, so that a value sorts before all values that it is a prefix
of.
"""

from collections.abc import Callable
from types import GenericAlias
from typing import Any
from uuid import UUID

from msgspec import inspect as types

from bftkit.errors import ConfigurationError

FIELD_ROWS = b"\x00"
"""Key prefix of the rows that hold plain field values and table lengths."""

_BYTES, _TEXT, _INTEGER, _UUID, _TUPLE = (bytes([tag]) for tag in range(1, 6))
_END_OF_TEXT, _END_OF_TUPLE = b"\x00\x01", b"\x00"
_ZERO = 128
"""The length byte that encodes the integer 0.

To preserve the sort order, positive integers add their length to this value and negative integers subtract it.
"""

Encode = Callable[[Any], bytes]


class KeyCodec:
    """Encodes the keys of one table.

    All methods raise TypeError for a key of the wrong type.
    """

    def __init__(self, field: str, annotation: Any, title: str) -> None:
        """Build the key codec for a table, using `title` to identify the table in errors.

        Raises:
            ConfigurationError: The key type is unsupported.
        """
        try:
            kind = types.type_info(annotation)
        except TypeError as error:
            raise ConfigurationError(f"{title}: {error}") from None
        self._start = field.encode() + b"\x00"
        self._whole = _encoder(kind, title, is_partial=False)
        self._partial = _encoder(kind, title, is_partial=True)
        self._title = title

    def encode(self, key: Any) -> bytes:
        """Return the encoded row key for a table key."""
        return self._start + self._whole(key)

    def bounds(self, start: Any, stop: Any, prefix: Any) -> tuple[bytes, bytes]:
        """Return the half-open range of encoded keys for a scan.

        Each argument may be None or a partial tuple.
        """
        low = self._start
        if prefix is not None:
            data = self._partial(prefix)
            if not isinstance(prefix, str | bytes | tuple):
                raise TypeError(f"{self._title}: a prefix must be str, bytes or a tuple, not {type(prefix).__name__}")
            low += data.removesuffix(_END_OF_TUPLE if isinstance(prefix, tuple) else _END_OF_TEXT)
        shortened = low.rstrip(b"\xff")
        high = shortened[:-1] + bytes([shortened[-1] + 1])
        return (
            low if start is None else max(low, self._start + self._partial(start)),
            high if stop is None else min(high, self._start + self._partial(stop)),
        )


def _encoder(kind: types.Type, title: str, *, is_partial: bool) -> Encode:
    def refuse(key: Any, expected: str) -> TypeError:
        return TypeError(f"invalid key for {title}: expected {expected}, got {type(key).__name__}")

    def text(key: Any) -> bytes:
        if not isinstance(key, str):
            raise refuse(key, "str")
        return _TEXT + key.encode("utf-8", "surrogatepass").replace(b"\x00", b"\x00\xff") + _END_OF_TEXT

    def binary(key: Any) -> bytes:
        if not isinstance(key, bytes):
            raise refuse(key, "bytes")
        return _BYTES + key.replace(b"\x00", b"\x00\xff") + _END_OF_TEXT

    def integer(key: Any) -> bytes:
        if not isinstance(key, int) or isinstance(key, bool):
            raise refuse(key, "int")
        length = (abs(key).bit_length() + 7) // 8
        if length >= _ZERO:
            raise OverflowError(f"invalid key for {title}: integer exceeds {8 * (_ZERO - 1)} bits")
        if key < 0:
            return _INTEGER + bytes([_ZERO - length]) + (key + (1 << 8 * length)).to_bytes(length)
        return _INTEGER + bytes([_ZERO + length]) + key.to_bytes(length)

    def uuid(key: Any) -> bytes:
        if not isinstance(key, UUID):
            raise refuse(key, "UUID")
        return _UUID + key.bytes

    simple = (
        (types.StrType(), text),
        (types.BytesType(), binary),
        (types.IntType(), integer),
        (types.UUIDType(), uuid),
    )
    for known, encode in simple:
        if kind == known:
            return encode
    if isinstance(kind, types.TupleType | types.VarTupleType):
        return _tuple_encoder(kind, title, is_partial=is_partial)
    raise ConfigurationError(f"{title}: the keys of a Table must be str, bytes, int, UUID, or tuples of them")


def _tuple_encoder(kind: types.TupleType | types.VarTupleType, title: str, *, is_partial: bool) -> Encode:
    is_fixed = isinstance(kind, types.TupleType)
    inner = kind.item_types if isinstance(kind, types.TupleType) else (kind.item_type,)
    parts = [_encoder(each, title, is_partial=False) for each in inner]

    def encode(key: Any) -> bytes:
        if not isinstance(key, tuple):
            raise TypeError(f"invalid key for {title}: expected a tuple, got {type(key).__name__}")
        if is_fixed and (len(key) > len(parts) or (len(key) < len(parts) and not is_partial)):
            raise TypeError(f"invalid key for {title}: expected a tuple of {len(parts)} items, got {len(key)}")
        encoded = [parts[place if is_fixed else 0](item) for place, item in enumerate(key)]
        return _TUPLE + b"".join(encoded) + _END_OF_TUPLE

    return encode


def field_key(field: str) -> bytes:
    """Return the key of the row that holds a plain field's value or a table's length."""
    return FIELD_ROWS + field.encode()


def encode_key(field: str, key: Any) -> bytes:
    """Encode a row key, inferring the type from `key`.

    Raises:
        TypeError: The type is unsupported.
    """

    def type_of(value: Any) -> Any:
        return GenericAlias(tuple, tuple(map(type_of, value))) if isinstance(value, tuple) else type(value)

    try:
        return KeyCodec(field, type_of(key), field).encode(key)
    except ConfigurationError as error:
        raise TypeError(str(error)) from None


def decode_key(row: bytes) -> tuple[str, Any]:
    """Decode a row key into its field name and table key.

    The table key is None for the field's own row.

    Raises ValueError or IndexError if the key is malformed.
    """
    field, _, key = row.partition(b"\x00")
    return (field.decode(), _decode(key, 0)[0]) if field else (key.decode(), None)


def _decode(data: bytes, at: int) -> tuple[Any, int]:
    """Decode the key at offset `at`, and return it with the offset of the next byte."""
    tag, at = data[at : at + 1], at + 1
    if tag in (_TEXT, _BYTES):
        end = data.index(_END_OF_TEXT, at)
        value = data[at:end].replace(b"\x00\xff", b"\x00")
        return value.decode("utf-8", "surrogatepass") if tag == _TEXT else value, end + len(_END_OF_TEXT)
    if tag == _INTEGER:
        length = abs(data[at] - _ZERO)
        number = int.from_bytes(data[at + 1 : at + 1 + length])
        return number - (1 << 8 * length) if data[at] < _ZERO else number, at + 1 + length
    if tag == _UUID:
        return UUID(bytes=data[at : at + 16]), at + 16
    if tag != _TUPLE:
        raise ValueError(f"unknown type tag in row key: {tag!r}")
    items = []
    while data[at]:
        item, at = _decode(data, at)
        items.append(item)
    return tuple(items), at + 1


def shown_key(row: bytes) -> str:
    """Format a row key for display, such as ``accounts['eve']``."""
    field, key = decode_key(row)
    return field if key is None else f"{field}[{key!r}]"
