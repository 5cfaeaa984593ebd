"""Order-preserving encoding of row keys.

::

    row of a table    name of the field | 00 | key
    row of a field    00 | name of the field             (of a table: the number of its rows)

    key   01 bytes 00 01  |  02 text in UTF-8 00 01  |  03 length, integer  |  04 UUID  |  05 keys 00
          06 day  |  07 microsecond (naive)  |  08 microsecond in UTC  |  09 class, exponent, digits 00

    only in an index      00 (None)  |  0A bool  |  0B float  |  03 00 or FE, length, very long integer

A zero byte inside bytes or a string is escaped as 00 FF, so that a value sorts before all values that it is a prefix
of. An enum member is encoded as its value, and a NamedTuple as a tuple. Equal values have the same encoding, and no
encoding is a prefix of another.
"""

import math
import struct
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from decimal import Context, Decimal, InvalidOperation
from enum import Enum
from types import NoneType
from typing import Any, get_origin
from uuid import UUID

from msgspec import inspect as types

from bftkit.apps.replicated.model.encoding import MAX_DEPTH
from bftkit.apps.replicated.model.shapes import ANNOTATION_ERRORS, type_info
from bftkit.errors import ConfigurationError

FIELD_ROWS = b"\x00"
"""Key prefix of the rows that hold plain field values and table lengths."""

NONE = b"\x00"
"""The encoding of None in an index, which sorts before all other values."""

_BYTES, _TEXT, _INTEGER, _UUID, _TUPLE, _DATE, _NAIVE, _AWARE, _DECIMAL, _BOOL, _FLOAT = (
    bytes([tag]) for tag in range(1, 12)
)
_END_OF_TEXT, _END_OF_TUPLE = b"\x00\x01", b"\x00"
_ZERO = 128
"""The length byte that encodes the integer 0.

To preserve the sort order, positive integers add their length to this value and negative integers subtract it.
"""

_MICROSECOND = timedelta(microseconds=1)
_FIRST_AWARE = datetime.min.replace(tzinfo=UTC)
_FIRST_NAIVE = _FIRST_AWARE.replace(tzinfo=None)
_LAST_MICROSECOND = (datetime.max.replace(tzinfo=UTC) - _FIRST_AWARE) // _MICROSECOND

_MINUS_INFINITY, _NEGATIVE, _NO_DIGITS, _POSITIVE, _INFINITY, _NAN = (bytes([number]) for number in range(6))
_SPECIAL_DECIMALS = {_MINUS_INFINITY: Decimal("-Infinity"), _NO_DIGITS: Decimal(0), _INFINITY: Decimal("Infinity")}
_PLAIN_DIGITS = 28
"""Maximum number of digits with which a whole decimal is decoded without an exponent, as 100 rather than 1E+2."""
_STRICT = Context(traps=[InvalidOperation])
_SIGN_BIT = 1 << 63
_INVERTED = bytes(reversed(range(256)))
_ASCII_DIGITS = bytes.maketrans(bytes(range(10)), b"0123456789")

Encode = Callable[[Any], bytes]


class KeyCodec:
    """Encodes and decodes the keys of one table.

    Encoding raises TypeError for a key of the wrong type, ValueError for a NaN, and OverflowError for an integer or a
    datetime that is out of range.
    """

    def __init__(self, field: str, annotation: Any, title: str) -> None:
        """Build the key codec for a table, using `title` to identify the table in errors.

        Raises:
            ConfigurationError: The key type is unsupported.
        """
        try:
            kind = type_info(annotation)
        except ANNOTATION_ERRORS as error:
            raise ConfigurationError(f"{title}: {error}") from None
        self.prefix: bytes = field.encode() + b"\x00"
        """The bytes with which all row keys of the table start."""
        self.encode: Encode = _row_encoder(self.prefix, kind, _encoder(kind, title))
        """Returns the row key for a table key."""
        self.locate: Encode = _row_encoder(self.prefix, kind, _encoder(kind, title, is_search=True))
        """Like `encode`, but for a key that is only searched for (see `scalar_encoder`)."""
        self.has_literals: bool = _contains(kind, types.LiteralType)
        self.decode: Callable[[bytes], Any] = _row_decoder(len(self.prefix), kind)
        """Returns the table key for a row key that `encode` has produced, without validating the row key."""
        self.partial: Encode = _encoder(kind, title, is_partial=True, is_search=True)
        """Encodes a key or the leading items of a tuple key, without `prefix`."""
        self._title = title

    def bounds(self, start: Any, stop: Any, prefix: Any) -> tuple[bytes, bytes]:
        """Return the half-open range of encoded keys for a scan.

        Each argument may be None or a partial tuple.
        """
        low = self.prefix
        if prefix is not None:
            low += encode_prefix(prefix, self.partial, self._title)
        high = after_prefix(low)
        return (
            low if start is None else max(low, self.prefix + self.partial(start)),
            high if stop is None else min(high, self.prefix + self.partial(stop)),
        )


def encode_prefix(prefix: Any, encode: Encode, title: str) -> bytes:
    """Return the bytes that the encodings of all values that start with `prefix` have in common."""
    data = encode(prefix)
    if not isinstance(prefix, str | bytes | tuple):
        raise TypeError(f"{title}: a prefix must be str, bytes or a tuple, not {type(prefix).__name__}")
    return data.removesuffix(_END_OF_TUPLE if isinstance(prefix, tuple) else _END_OF_TEXT)


def after_prefix(prefix: bytes) -> bytes:
    """Return the lowest key that sorts after all keys that start with `prefix`."""
    shortened = prefix.rstrip(b"\xff")
    return shortened[:-1] + bytes([shortened[-1] + 1])


# -- encoding by value ----------------------------------------------------------------------------


def _text(value: str) -> bytes:
    return _TEXT + value.encode("utf-8", "surrogatepass").replace(b"\x00", b"\x00\xff") + _END_OF_TEXT


def _integer(value: int) -> bytes:
    length = (value.bit_length() + 7) // 8
    digits = (value + (1 << 8 * length) if value < 0 else value).to_bytes(length)
    if length < _ZERO:
        return _INTEGER + bytes([_ZERO - length if value < 0 else _ZERO + length]) + digits
    # Only an index has such integers. Their markers sort before and after all shorter integers.
    size = length.to_bytes(4)
    return (_INTEGER + b"\x00" + size.translate(_INVERTED) if value < 0 else b"\xfe" + size) + digits


def _microseconds(value: datetime) -> int:
    # Unlike `astimezone`, subtraction cannot overflow and never consults the machine's time zone.
    return (value - (_FIRST_NAIVE if value.utcoffset() is None else _FIRST_AWARE)) // _MICROSECOND


def _datetime(value: datetime) -> bytes:
    return (_NAIVE if value.utcoffset() is None else _AWARE) + (_microseconds(value) + _SIGN_BIT).to_bytes(8)


def _decimal(value: Decimal) -> bytes:
    # Arithmetic would depend on the decimal context, and its cost on the exponent.
    if not value.is_finite():
        return _DECIMAL + (_NAN if value.is_nan() else _MINUS_INFINITY if value.is_signed() else _INFINITY)
    if not value:
        return _DECIMAL + _NO_DIGITS
    digits = bytes(value.as_tuple().digits).rstrip(b"\x00").translate(_ASCII_DIGITS)
    magnitude = (value.adjusted() + _SIGN_BIT).to_bytes(8) + digits + b"\x00"
    return _DECIMAL + (_NEGATIVE + magnitude.translate(_INVERTED) if value.is_signed() else _POSITIVE + magnitude)


def _float(value: float) -> bytes:
    if math.isnan(value):
        return _FLOAT + b"\xff" * 8
    magnitude = int.from_bytes(struct.pack(">d", abs(value)))
    return _FLOAT + (_SIGN_BIT - magnitude if value < 0 else _SIGN_BIT + magnitude).to_bytes(8)


def encode_bytes(value: bytes) -> bytes:
    """Encode a key of type `bytes`."""
    return _BYTES + value.replace(b"\x00", b"\x00\xff") + _END_OF_TEXT


_BY_CLASS: dict[type, Encode] = {
    str: _text,
    bytes: encode_bytes,
    int: _integer,
    UUID: lambda value: _UUID + value.bytes,
    date: lambda value: _DATE + value.toordinal().to_bytes(3),
    datetime: _datetime,
    Decimal: _decimal,
    tuple: lambda value: _TUPLE + b"".join(map(encode_value, value)) + _END_OF_TUPLE,
    NoneType: lambda value: NONE,
    bool: lambda value: _BOOL + bytes([value]),
    float: _float,
}


def encode_value(value: Any) -> bytes:
    """Encode a key or an indexed attribute according to its own class.

    Every value of a supported class has an encoding, so that any stored row can be indexed. NaN sorts last.

    Raises:
        TypeError: The class is unsupported.
    """
    if (encode := _BY_CLASS.get(type(value))) is not None:
        return encode(value)
    if isinstance(value, Enum):
        return encode_value(value.value)
    if isinstance(value, tuple):
        return encode_value(tuple(value))
    raise TypeError(f"unsupported key type: {type(value).__name__}")


# -- encoding by annotation -----------------------------------------------------------------------

_CLASSES: dict[type[types.Type], type] = {
    types.StrType: str,
    types.BytesType: bytes,
    types.IntType: int,
    types.UUIDType: UUID,
    types.DateType: date,
    types.DateTimeType: datetime,
    types.DecimalType: Decimal,
    types.BoolType: bool,
    types.FloatType: float,
}
_OTHER_SUBCLASS: dict[type, type] = {int: bool, date: datetime}
"""The subclasses whose instances are not accepted for their base class."""


def scalar_encoder(kind: types.Type, fault: str, *, is_search: bool) -> Encode | None:
    """Return a function that checks the type of a scalar and encodes it, or None if `kind` is unsupported.

    The function raises a TypeError whose message starts with `fault`. If `is_search` is true, a Literal accepts any
    string or integer, so that looking up an undeclared value finds no row, as in a dict.
    """
    if isinstance(kind, types.LiteralType):
        return _literal_encoder(kind.values, (int, str) if is_search else (), fault)
    if (expected := kind.cls if isinstance(kind, types.EnumType) else _CLASSES.get(type(kind))) is None:
        return None
    accepted, refused = (float, int) if expected is float else expected, _OTHER_SUBCLASS.get(expected, ())
    unchecked, has_zone = _BY_CLASS.get(expected, encode_value), getattr(kind, "tz", None)

    def encode(value: Any) -> bytes:
        if type(value) is not expected and (not isinstance(value, accepted) or isinstance(value, refused)):
            raise TypeError(f"{fault}: expected {expected.__name__}, got {type(value).__name__}")
        data = unchecked(value)
        if has_zone is not None and data.startswith(_AWARE) != has_zone:
            raise TypeError(f"{fault}: expected a datetime {'with' if has_zone else 'without'} a time zone")
        return data

    return encode


def named_tuple_encoder(kind: types.Type, fault: str) -> Encode | None:
    """Return the encoder for lookups of an indexed NamedTuple of scalars, or None if `kind` is another type."""
    if not isinstance(kind, types.NamedTupleType):
        return None
    parts = [part for each in kind.fields if (part := scalar_encoder(each.type, fault, is_search=True))]

    def encode(value: Any) -> bytes:
        if not isinstance(value, tuple) or len(value) != len(parts):
            raise TypeError(f"{fault}: expected a tuple of {len(parts)} items")
        return _TUPLE + b"".join([part(item) for part, item in zip(parts, value, strict=True)]) + _END_OF_TUPLE

    return encode if len(parts) == len(kind.fields) else None


def _literal_encoder(values: tuple[Any, ...], open_classes: tuple[type, ...], fault: str) -> Encode:
    def encode(value: Any) -> bytes:
        if type(value) not in open_classes and not any(type(value) is type(each) and value == each for each in values):
            raise TypeError(f"{fault}: expected one of the values of its Literal")
        return encode_value(value)

    return encode


def is_scalar_key(kind: types.Type) -> bool:
    """Return whether a type other than a tuple can be the key of a table."""
    match kind:
        case types.LiteralType():
            return all(type(each) in (int, str) for each in kind.values)
        case types.EnumType():
            return {type(each.value) for each in kind.cls.__members__.values()} in ({int}, {str})
    unconstrained = types.StrType(), types.BytesType(), types.IntType(), types.UUIDType(), types.DecimalType()
    return kind in unconstrained or isinstance(kind, types.DateType | types.DateTimeType)


def _encoder(kind: types.Type, title: str, *, is_partial: bool = False, is_search: bool = False) -> Encode:
    if _item_types(kind) is not None:
        return _tuple_encoder(kind, title, is_partial=is_partial, is_search=is_search)
    fault = f"invalid key for {title}"
    if not is_scalar_key(kind) or (scalar := scalar_encoder(kind, fault, is_search=is_search)) is None:
        raise ConfigurationError(
            f"{title}: the keys of a Table must be str, bytes, int, UUID, date, datetime, Decimal, enums of strings "
            "or integers, or tuples of them"
        )

    def encode(key: Any) -> bytes:
        data = scalar(key)
        if isinstance(key, int):
            if key.bit_length() > 8 * (_ZERO - 1):
                raise OverflowError(f"{fault}: integer exceeds {8 * (_ZERO - 1)} bits")
        elif isinstance(key, datetime) and not 0 <= _microseconds(key) <= _LAST_MICROSECOND:
            raise OverflowError(f"{fault}: the time in UTC is outside the years 1 to 9999")
        elif isinstance(key, Decimal) and key.is_nan():
            raise ValueError(f"{fault}: NaN is not equal to any key")
        return data

    return scalar if isinstance(kind, types.StrType | types.BytesType | types.UUIDType) else encode


def _item_types(kind: types.Type) -> tuple[types.Type, ...] | None:
    """Return the types of a tuple's items, only one if its length varies, or None if `kind` is not a tuple."""
    match kind:
        case types.TupleType():
            return kind.item_types
        case types.NamedTupleType():
            return tuple(field.type for field in kind.fields)
    return (kind.item_type,) if isinstance(kind, types.VarTupleType) else None


def _tuple_encoder(kind: types.Type, title: str, *, is_partial: bool, is_search: bool) -> Encode:
    is_fixed, inner = not isinstance(kind, types.VarTupleType), _item_types(kind) or ()
    parts = [_row_encoder(b"", each, _encoder(each, title, is_search=is_search)) for each in inner]

    def encode(key: Any) -> bytes:
        if not isinstance(key, tuple):
            raise TypeError(f"invalid key for {title}: expected a tuple, got {type(key).__name__}")
        if is_fixed and (len(key) > len(parts) or (len(key) < len(parts) and not is_partial)):
            raise TypeError(f"invalid key for {title}: expected a tuple of {len(parts)} items, got {len(key)}")
        encoded = [parts[place if is_fixed else 0](item) for place, item in enumerate(key)]
        return _TUPLE + b"".join(encoded) + _END_OF_TUPLE

    return encode


def _row_encoder(prefix: bytes, kind: types.Type, general: Encode) -> Encode:
    """Return an encoder that adds `prefix`, and handles the usual strings and integers without further calls."""
    before_text = prefix + _TEXT
    before_integer = [prefix + _INTEGER + bytes([_ZERO + length]) for length in range(9)]

    def text(key: Any) -> bytes:
        if type(key) is str and key.isascii() and "\x00" not in key:
            return before_text + key.encode() + _END_OF_TEXT
        return prefix + general(key)

    def integer(key: Any) -> bytes:
        if type(key) is int and 0 <= key < 1 << 64:
            length = (key.bit_length() + 7) >> 3
            return before_integer[length] + key.to_bytes(length)
        return prefix + general(key)

    if isinstance(kind, types.StrType | types.IntType):
        return text if isinstance(kind, types.StrType) else integer
    return (lambda key: prefix + general(key)) if prefix else general


def field_key(field: str) -> bytes:
    """Return the key of the row that holds a plain field's value or a table's length."""
    return FIELD_ROWS + field.encode()


# -- decoding -------------------------------------------------------------------------------------


def _row_decoder(at: int, kind: types.Type) -> Callable[[bytes], Any]:
    """Return a function that decodes the key of type `kind` at offset `at` of a row key."""
    after_tag, from_bytes = at + 1, int.from_bytes
    characters, digits = slice(after_tag, -len(_END_OF_TEXT)), slice(after_tag + 1, None)

    def text(row: bytes) -> Any:
        try:
            return row[characters].decode()
        except UnicodeDecodeError:  # an escaped zero or a surrogate
            return _decode(row, at)[0]

    def integer(row: bytes) -> Any:
        return from_bytes(row[digits]) if row[after_tag] >= _ZERO else _decode(row, at)[0]

    if isinstance(kind, types.StrType | types.IntType):
        return text if isinstance(kind, types.StrType) else integer
    if _contains(kind, types.EnumType) or _contains(kind, types.NamedTupleType):
        return lambda row: _with_classes(_decode(row, at)[0], kind)
    return lambda row: _decode(row, at)[0]


def _contains(kind: types.Type, wanted: type[types.Type]) -> bool:
    return isinstance(kind, wanted) or any(_contains(each, wanted) for each in _item_types(kind) or ())


def _with_classes(key: Any, kind: types.Type) -> Any:
    """Replace the values in a decoded key with the enum members and NamedTuples that they stand for."""
    match kind:
        case types.TupleType():
            return tuple(map(_with_classes, key, kind.item_types, strict=False))
        case types.NamedTupleType():
            items = map(_with_classes, key, _item_types(kind) or (), strict=False)
            return tuple.__new__(get_origin(kind.cls) or kind.cls, items)
        case types.VarTupleType():
            return tuple(_with_classes(item, kind.item_type) for item in key)
    return kind.cls(key) if isinstance(kind, types.EnumType) else key


def decode_key(row: bytes) -> tuple[str, Any]:
    """Decode a row key into its field name and table key, in which values stand for enum members.

    The table key is None for the field's own row.

    Raises ValueError, IndexError or OverflowError if the key is malformed.
    """
    field, _, key = row.partition(b"\x00")
    return (field.decode(), _decode(key, 0)[0]) if field else (key.decode(), None)


def _decode(data: bytes, at: int, depth: int = 0) -> tuple[Any, int]:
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
    if tag == _TUPLE:
        if depth >= MAX_DEPTH:  # the depth of a RecursionError differs among nodes
            raise ValueError(f"row key exceeds the maximum nesting depth of {MAX_DEPTH}")
        items = []
        while data[at]:
            item, at = _decode(data, at, depth + 1)
            items.append(item)
        return tuple(items), at + 1
    if tag == _DECIMAL:
        return _decode_decimal(data, at)
    if tag not in _FIXED_SIZE:
        raise ValueError(f"unknown type tag in row key: {tag!r}")
    size, from_number = _FIXED_SIZE[tag]
    return from_number(int.from_bytes(data[at : at + size])), at + size


_FIXED_SIZE: dict[bytes, tuple[int, Callable[[int], Any]]] = {
    _UUID: (16, lambda number: UUID(int=number)),
    _DATE: (3, date.fromordinal),
    _NAIVE: (8, lambda number: _FIRST_NAIVE + (number - _SIGN_BIT) * _MICROSECOND),
    _AWARE: (8, lambda number: _FIRST_AWARE + (number - _SIGN_BIT) * _MICROSECOND),
}


def _decode_decimal(data: bytes, at: int) -> tuple[Decimal, int]:
    category, at = data[at : at + 1], at + 1
    if category in _SPECIAL_DECIMALS:
        return _SPECIAL_DECIMALS[category], at
    is_negative = category == _NEGATIVE
    end = data.index(b"\xff" if is_negative else b"\x00", at + 8)
    magnitude = data[at:end].translate(_INVERTED if is_negative else None)
    whole_digits, digits = int.from_bytes(magnitude[:8]) - _SIGN_BIT + 1, magnitude[8:].decode("ascii")
    if whole_digits <= _PLAIN_DIGITS:
        digits = digits.ljust(whole_digits, "0")
    try:
        return Decimal(f"{'-' * is_negative}{digits}E{whole_digits - len(digits)}", _STRICT), end + 1
    except InvalidOperation:
        raise ValueError("malformed decimal in row key") from None


def shown_key(row: bytes) -> str:
    """Format a row key for display, such as ``accounts['eve']``."""
    field, key = decode_key(row)
    return field if key is None else f"{field}[{key!r}]"
