"""Msgpack for the values of applications: integers of any size, and limits on what a hostile client may send."""

from collections.abc import Callable
from datetime import datetime
from traceback import walk_tb
from typing import Any

import msgspec

MAX_DEPTH = 64
"""Deepest nesting of lists, dictionaries and objects in arguments, results and rows. Decoders of different machines
agree up to here, and far beyond."""

MAX_ARGUMENT_BITS = 256
"""Largest magnitude of an integer in an argument, in bits. Arithmetic on longer ones could stall all members."""

MAX_COMPOSITE_KEYS = 1_024
"""Most dictionary keys that are tuples or extensions, in a call with an integer of more than 64 bits. Such a call is
decoded before its types are checked, and keys with equal hashes take quadratic time."""

_BIG_INTEGER = 1
"""Code of the msgpack extension for integers of more than 64 bits: big endian, signed."""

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
"""Msgpack's formats by their first byte: the width of the length field, a fixed length to add to it, and the number
of values in each entry of a container. If that number is 0, the length counts bytes."""
_CONTAINERS = bytes(code for code, (_, _, values) in _FORMATS.items() if values)
_COMPOSITES = _CONTAINERS + bytes([*range(0xC7, 0xCA), *range(0xD4, 0xD9)])

_encode = msgspec.msgpack.Encoder().encode


def raised_by_user(error: Exception) -> BaseException | None:
    """Return the exception of a `__post_init__` that caused an error of msgspec, or None.

    Msgspec wraps a ValueError or TypeError. It passes on its own errors, if the application's code has called it too.
    """
    *_, (innermost, _) = walk_tb(error.__traceback__)
    return error.__cause__ if innermost.f_globals is globals() else error


def dump(value: Any) -> bytes:
    """Encode a value as it is; raise TypeError if msgpack cannot hold it."""
    try:
        return _encode(value)
    except OverflowError:
        return _encode(
            _with_big_integers(msgspec.to_builtins(value, builtin_types=(bytes, bytearray, memoryview, datetime)))
        )


def _with_big_integers(value: Any) -> Any:
    if type(value) is int and not -(1 << 63) <= value < 1 << 64:
        return msgspec.msgpack.Ext(_BIG_INTEGER, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    if isinstance(value, dict):
        # An extension cannot be the key of a dict, so the map is put together from its encoded parts.
        parts = [_encode(_with_big_integers(part)) for item in value.items() for part in item]
        return msgspec.Raw(_map_header(len(value)) + b"".join(parts))
    return list(map(_with_big_integers, value)) if isinstance(value, list | tuple) else value


def _map_header(size: int) -> bytes:
    """Return the bytes with which msgpack begins a map of so many entries."""
    if size < 1 << 4:
        return bytes([0x80 + size])
    return b"\xde" + size.to_bytes(2) if size < 1 << 16 else b"\xdf" + size.to_bytes(4)


def _big_integer(code: int, data: memoryview) -> int:
    if code != _BIG_INTEGER:
        raise msgspec.ValidationError(f"there is no extension {code}")
    return int.from_bytes(data, "big", signed=True)


decode_plain: Callable[[bytes], Any] = msgspec.msgpack.Decoder(ext_hook=_big_integer).decode
"""Decode a value without a type; raises `DECODE_ERRORS`."""


def _argument_integer(code: int, data: memoryview) -> int:
    if (value := _big_integer(code, data)).bit_length() > MAX_ARGUMENT_BITS:
        raise msgspec.ValidationError(f"an integer has more than {MAX_ARGUMENT_BITS} bits")
    return value


def decoder_for(annotation: Any, *, is_call: bool = False) -> Callable[[bytes], Any]:
    """Return a function that decodes a type, or raises `DECODE_ERRORS`. With `is_call` it applies the limits above."""
    hook = _argument_integer if is_call else _big_integer
    decode_typed = msgspec.msgpack.Decoder(annotation, ext_hook=hook).decode

    def decode(data: bytes) -> Any:
        try:
            return decode_typed(data)
        except msgspec.ValidationError as error:
            if raised_by_user(error) is not None or "got `ext`" not in str(error):
                raise
        if is_call and _count_composite_keys(data) > MAX_COMPOSITE_KEYS:
            raise msgspec.ValidationError(f"more than {MAX_COMPOSITE_KEYS} keys are tuples, times or large integers")
        # Msgspec takes no extension for an integer. A time with a zone has a type of msgpack, one without is a text.
        plain = msgspec.msgpack.decode(data, ext_hook=hook)
        try:
            return msgspec.convert(plain, annotation, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            if raised_by_user(error) is not None:
                raise
        return msgspec.convert(plain, annotation, builtin_types=(bytes, datetime))

    return decode


def is_nested_too_deep(data: bytes) -> bool:
    """Return whether an encoded value is nested more than `MAX_DEPTH` deep, also in parts that its type ignores."""
    if len(data) - len(data.translate(None, _CONTAINERS)) <= MAX_DEPTH:
        return False  # each level needs such a byte
    # Nothing is decoded: a dict of keys with equal hashes would take quadratic time.
    at, unread, enclosing = 0, 1, list[int]()
    while at < len(data) and data[at] in _FORMATS:
        width, length, values = _FORMATS[data[at]]
        at, unread = at + 1 + width, unread - 1
        if width:
            length += int.from_bytes(data[at - width : at])
        if not values:
            at += length
        elif length:
            if len(enclosing) > MAX_DEPTH:
                return True
            enclosing.append(unread)
            unread = length * values
        while not unread:
            if not enclosing:
                return False
            unread = enclosing.pop()
    return True  # malformed


def _count_composite_keys(data: bytes) -> int:
    count, at, open_containers = 0, 0, [[1, False]]  # for each: its unread values, and whether it is a map
    while open_containers and at < len(data) and data[at] in _FORMATS:
        unread, is_map = open_containers[-1]
        count += is_map and unread % 2 == 0 and data[at] in _COMPOSITES
        open_containers[-1][0] -= 1
        width, length, values = _FORMATS[data[at]]
        length += int.from_bytes(data[at + 1 : at + 1 + width])
        at += 1 + width + (0 if values else length)
        open_containers.append([length * values, values == 2])
        while open_containers and not open_containers[-1][0]:
            open_containers.pop()
    return count
