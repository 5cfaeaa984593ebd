"""Msgpack encoding of application values, with arbitrary-size integers and limits on untrusted input."""

import re
from collections.abc import Callable
from datetime import datetime
from traceback import walk_tb
from typing import Any

import msgspec

from bftkit.apps.replicated.model.unions import require_decodable_unions

MAX_DEPTH = 64
"""Maximum nesting depth of arguments, results and rows.

The limit is far below the depth at which decoders on different machines could disagree.
"""

MAX_ARGUMENT_BITS = 256
"""Maximum bit length of an integer argument.

The limit exists because arithmetic on longer integers could stall all nodes.
"""

MAX_DECIMAL_DIGITS = 100
"""Maximum number of digits on each side of the point in a `Decimal` argument.

Formatting, rounding or converting a decimal takes time and memory for every digit that its exponent implies.
"""

MAX_COLLIDING_KEYS = 256
"""Maximum number of collision-prone keys, such as UUIDs and tuples, in a dictionary argument.

A caller can choose such keys to have equal hashes, which makes insertion quadratic. The limit counts keys rather than
collisions, because hashes differ between nodes.
"""

MAX_INTEGER_KEYS = 4_096
"""Maximum number of integer keys in a dictionary argument.

The limit exists because integers with different hashes can share a probe sequence.
"""

TOO_MANY_KEYS = (
    f"a dictionary has more than {MAX_INTEGER_KEYS} integer keys, or more than {MAX_COLLIDING_KEYS} keys that are not "
    "strings, bytes or 64-bit integers"
)

_BIG_INTEGER = 1
"""Msgpack extension code for integers wider than 64 bits, which are stored in signed big-endian form."""

_FORMATS = {
    **dict.fromkeys([*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xE0, 0x100)], (0, 0, 0)),  # small integers, nil, bool
    **{0x80 + size: (0, size, 2) for size in range(16)},  # fixmap
    **{0x90 + size: (0, size, 1) for size in range(16)},  # fixarray
    **{0xA0 + size: (0, size, 0) for size in range(32)},  # fixstr
    **{code + power: (1 << power, 0, 0) for code in (0xC4, 0xD9) for power in range(3)},  # bin, str
    **{0xC7 + power: (1 << power, 1, 0) for power in range(3)},  # ext
    **{0xCA + power: (0, 4 << power, 0) for power in range(2)},  # float
    **{code + power: (0, 1 << power, 0) for code in (0xCC, 0xD0) for power in range(4)},  # uint, int
    **{0xD4 + power: (0, 1 + (1 << power), 0) for power in range(5)},  # fixext
    **{0xDC + power: (2 << power, 0, 1) for power in range(2)},  # array
    **{0xDE + power: (2 << power, 0, 2) for power in range(2)},  # map
}
"""Msgpack format descriptions, keyed by the first byte of a value.

Each tuple holds the width of the length field, a constant to add to the length, and the number of values per container
entry. If the last number is 0, the length counts bytes.
"""
_CONTAINERS = bytes(code for code, (_, _, values) in _FORMATS.items() if values)
_COLLIDING = frozenset([*_CONTAINERS, *range(0xC7, 0xCC), *range(0xD4, 0xD9)])
"""The msgpack formats (containers, extensions and floats) that allow hash collisions among untyped keys."""
_INTEGERS = frozenset([*range(0x80), *range(0xCC, 0xD4), *range(0xE0, 0x100)])

_NAN = re.compile(rb"\xcb[\x7f\xff](?!\xf0\x00{6})[\xf0-\xff]")
"""Matches the start of an encoded NaN with any sign and payload."""
_CANONICAL_NAN = bytes.fromhex("cb7ff8000000000000")

_encode = msgspec.msgpack.Encoder().encode


def raised_by_user(error: Exception) -> BaseException | None:
    """Return the `__post_init__` exception that caused a msgspec error, or None.

    Msgspec wraps ValueError and TypeError, but propagates its own errors unwrapped if application code raises them.
    """
    *_, (innermost, _) = walk_tb(error.__traceback__)
    return error.__cause__ if innermost.f_globals is globals() else error


def dump(value: Any) -> bytes:
    """Encode a value without validation.

    Raises:
        TypeError: Msgpack cannot represent the value.
    """
    try:
        return _encode(value)
    except OverflowError:
        return _encode(
            _with_big_integers(msgspec.to_builtins(value, builtin_types=(bytes, bytearray, memoryview, datetime)))
        )


def dump_floats(value: Any) -> bytes:
    """Encode a value like `dump`, but give every NaN the same bits.

    The sign and payload of a computed NaN depend on the CPU: `inf - inf` is negative on x86 and positive on ARM.
    """
    if not _NAN.search(data := dump(value)):
        return data
    at, result = 0, bytearray(data)
    while at < len(data) and data[at] in _FORMATS:  # a `Raw` may be malformed
        if _NAN.match(data, at):
            result[at : at + len(_CANONICAL_NAN)] = _CANONICAL_NAN
        width, length, values = _FORMATS[data[at]]
        at += 1 + width
        if not values:
            at += length + int.from_bytes(data[at - width : at])
    return bytes(result)


def _with_big_integers(value: Any) -> Any:
    if type(value) is int and not -(1 << 63) <= value < 1 << 64:
        return msgspec.msgpack.Ext(_BIG_INTEGER, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    if isinstance(value, dict | frozendict):
        # An extension cannot be the key of a dict, so the map is put together from its encoded parts.
        parts = [_encode(_with_big_integers(part)) for item in value.items() for part in item]
        return msgspec.Raw(_map_header(len(value)) + b"".join(parts))
    return list(map(_with_big_integers, value)) if isinstance(value, list | tuple) else value


def _map_header(size: int) -> bytes:
    """Return the msgpack header for a map with `size` entries."""
    if size < 1 << 4:
        return bytes([0x80 + size])
    return b"\xde" + size.to_bytes(2) if size < 1 << 16 else b"\xdf" + size.to_bytes(4)


def _big_integer(code: int, data: memoryview) -> int:
    if code != _BIG_INTEGER:
        raise msgspec.ValidationError(f"unknown msgpack extension {code}")
    return int.from_bytes(data, "big", signed=True)


decode_plain: Callable[[bytes], Any] = msgspec.msgpack.Decoder(ext_hook=_big_integer).decode
"""Decode a value without type information, raising one of `DECODE_ERRORS` if the data is malformed."""


def _argument_integer(code: int, data: memoryview) -> int:
    if (value := _big_integer(code, data)).bit_length() > MAX_ARGUMENT_BITS:
        raise msgspec.ValidationError(f"integer too large: more than {MAX_ARGUMENT_BITS} bits")
    return value


def decoder_for(annotation: Any, *, is_call: bool = False) -> Callable[[bytes], Any]:
    """Return a function that decodes values of type `annotation`.

    The function raises one of `DECODE_ERRORS` for invalid data. If `is_call` is true, it also enforces the limits on
    call arguments.
    """
    hook = _argument_integer if is_call else _big_integer
    require_decodable_unions(annotation)
    decode_typed = msgspec.msgpack.Decoder(annotation, ext_hook=hook).decode

    def decode(data: bytes) -> Any:
        try:
            return decode_typed(data)
        except msgspec.ValidationError as error:
            if raised_by_user(error) is not None or "got `ext`" not in str(error):
                raise
        if is_call:
            require_bounded(data)
        # Typed decoding rejects extensions as integers. Aware datetimes are timestamps, and naive ones are strings.
        plain = msgspec.msgpack.decode(data, ext_hook=hook)
        try:
            return msgspec.convert(plain, annotation, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            if raised_by_user(error) is not None:
                raise
        return msgspec.convert(plain, annotation, builtin_types=(bytes, datetime))

    return decode


def is_nested_too_deep(data: bytes) -> bool:
    """Return whether an encoded value is nested deeper than `MAX_DEPTH`, including parts that its type ignores."""
    return _may_be_deep(data) and _scan(data)[0]


def require_bounded(call: bytes) -> None:
    """Check that an encoded call is safe to decode without type information.

    Raises:
        ValidationError: An argument exceeds `MAX_DEPTH`, or a dictionary has too many keys.
    """
    if _may_be_deep(call) or 0xDE in call or 0xDF in call:  # other maps have at most 15 keys
        is_too_deep, has_too_many_keys = _scan(call)
        if is_too_deep:
            raise msgspec.ValidationError(
                f"an argument exceeds the maximum nesting depth of {MAX_DEPTH}: use a flatter structure"
            )
        if has_too_many_keys:
            raise msgspec.ValidationError(TOO_MANY_KEYS)


def _may_be_deep(data: bytes) -> bool:
    return len(data) - len(data.translate(None, _CONTAINERS)) > MAX_DEPTH  # each level needs such a byte


def _scan(data: bytes) -> tuple[bool, bool]:
    """Scan an encoded value for limit violations without decoding it.

    Returns:
        Whether the value is malformed or nested too deeply, and whether any map has too many keys.
    """
    at, too_many, enclosing = 0, False, list[tuple[int, bool, int, int]]()
    unread, is_map, colliding, integers = 1, False, 0, 0  # of the innermost container
    while at < len(data) and (code := data[at]) in _FORMATS:
        if is_map and unread % 2 == 0:
            colliding, integers = colliding + (code in _COLLIDING), integers + (code in _INTEGERS)
            too_many |= colliding > MAX_COLLIDING_KEYS or integers > MAX_INTEGER_KEYS
        width, length, values = _FORMATS[code]
        at, unread = at + 1 + width, unread - 1
        if width:
            length += int.from_bytes(data[at - width : at])
        if not values:
            at += length
        elif length:
            if len(enclosing) > MAX_DEPTH:
                break
            enclosing.append((unread, is_map, colliding, integers))
            unread, is_map, colliding, integers = length * values, values == 2, 0, 0
        while not unread:
            if not enclosing:
                return False, too_many
            unread, is_map, colliding, integers = enclosing.pop()
    return True, too_many
