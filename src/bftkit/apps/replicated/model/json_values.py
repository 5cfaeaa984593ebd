"""Convert JSON to arguments and results to JSON without loss, for HTTP, the command line and imported rows.

JavaScript reads every number as a double. So an integer may be written as a string of digits. NaN and the infinities
are strings too. Bytes are hexadecimal digits, like keys and hashes. Base64 is not accepted as well, because a
printed key is also valid base64, for other bytes.
"""

import json
import math
import re
import reprlib
import sys
from binascii import unhexlify
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from functools import lru_cache
from typing import Any, NoReturn

import msgspec

from bftkit.apps.replicated.model.encoding import MAX_COLLIDING_KEYS, TOO_MANY_KEYS, decoder_for, dump
from bftkit.apps.replicated.model.procedures import Procedure
from bftkit.apps.replicated.model.shapes import ANY, Shape, rename, wire_type
from bftkit.apps.replicated.model.values import BELOW_A_MICROSECOND, Layout, require_bounded_decimals, with_defaults

LARGEST_SAFE_INTEGER = (1 << 53) - 1
INTEGER_PATTERN = "^-?(0|[1-9][0-9]*)$"
"""Matches an integer written as a string."""
NOT_FINITE_PATTERN = "^(NaN|-?Infinity)$"
"""Matches the string form of a float that JSON cannot represent as a number."""

MAX_DIGITS = 4_300
"""Maximum length of a JSON integer. Python's own limit is configurable, so it may differ between nodes."""

_TEXTS = frozenset({"Any", "Decimal", "UUID", "bytes", "date", "datetime", "str", "time", "timedelta"})


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(members := dict(pairs)) < len(pairs):
        name = next(name for name, count in Counter(name for name, _ in pairs).items() if count > 1)
        raise ValueError(f"duplicate key in a JSON object: {name!r}")
    return members


def _refuse(word: str) -> NoReturn:
    raise ValueError(f"invalid JSON value: {word}; write it as a quoted string")


def _integer(digits: str) -> int:
    if len(digits) > MAX_DIGITS:
        raise OverflowError
    return int(digits) if len(digits) < sys.int_info.str_digits_check_threshold else int(Decimal(digits))


_DECODER = json.JSONDecoder(parse_float=Decimal, parse_int=_integer, parse_constant=_refuse, object_pairs_hook=_unique)


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, reading fractional numbers as `Decimal`.

    Raises:
        ValueError: The text is malformed, or an object has a duplicate key.
    """
    try:
        return _DECODER.decode(text if isinstance(text, str) else text.decode())
    except RecursionError, ArithmeticError:
        raise ValueError("cannot parse JSON: nested too deeply, or a number is too large") from None


def json_form(value: Any, layout: Layout | None = None) -> Any:
    """Convert a value, including its default attributes, to types that any JSON parser reads without loss.

    Keys other than strings, such as tuples, are written as JSON text. If two keys would have the same text, the
    dictionary becomes a list of pairs.
    """
    plain = msgspec.to_builtins(with_defaults(value), builtin_types=(bytes, bytearray, memoryview), enc_hook=bytes)
    return _rendered(rename(plain, layout.aliased) if layout is not None and layout.has_aliases else plain)


def _rendered(value: Any) -> Any:
    match value:
        case int() if abs(value) > LARGEST_SAFE_INTEGER:
            return str(value)
        case float() if not math.isfinite(value):
            return json.dumps(value)
        case bytes() | bytearray() | memoryview():
            return value.hex()
        case list() | tuple():
            return [_rendered(item) for item in value]
        case dict():
            pairs = [[_rendered(key), _rendered(item)] for key, item in value.items()]
            members = {key if isinstance(key, str) else json.dumps(key): item for key, item in pairs}
            return members if len(members) == len(pairs) else pairs
    return value


def takes_text(shape: Shape, text: str) -> bool:
    """Return whether unquoted input from a key or a shell should be read as a string rather than as JSON."""
    return any(
        each.kind in _TEXTS
        or any(value == text or (each.is_open and isinstance(value, str)) for _, value in each.members)
        for each in shape.alternatives
    )


def parse_bare(text: str, shape: Shape) -> Any:
    """Convert unquoted input to a JSON value.

    Raises:
        ValueError: The text is a malformed array or object.
    """
    if takes_text(shape, text):
        return text
    try:
        return parse_json(text)
    except ValueError:
        if text.startswith(("[", "{")):
            raise
        return text  # the typed decoder will report the expected type


def parse_word(text: str, shape: Shape) -> Any:
    """Convert a command-line argument to a JSON value.

    Raises:
        ValueError: The argument is malformed.
    """
    # Where `null` is None, `"null"` is that string, and each additional pair of quotes escapes the last one.
    if any(each.kind in ("NoneType", "Any") for each in shape.alternatives) and re.fullmatch(r'("*)null\1', text):
        return None if text == "null" else text[1:-1]
    return parse_bare(text, shape)


def call_from_json(procedure: Procedure, arguments: Any) -> bytes:
    """Encode a call from JSON arguments.

    Args:
        procedure: The command or query.
        arguments: A result of `parse_json`: the arguments by name.

    Returns:
        The same bytes as a call from Python.

    Raises:
        ValueError: A name is unknown or missing at any depth, or a value cannot be converted losslessly.
        Exception: Any exception raised by a `__post_init__` of the application.
    """
    try:
        values = value_from_json(arguments, procedure.by_name)
        return procedure.encode_fields(msgspec.structs.astuple(values))
    except (TypeError, RecursionError, ArithmeticError) as error:
        raise ValueError(str(error)) from None


def value_from_json(value: Any, layout: Layout) -> Any:
    """Convert parsed JSON or TOML to the types described by `layout`.

    Raises:
        ValueError, TypeError: The value does not match the layout.
    """
    return with_defaults(layout.decode(dump(_plain(value, layout.shape, "$"))))


def encode_json(value: Any, shape: Shape) -> bytes:
    """Encode parsed JSON as a value of a shape, without the classes that the shape describes.

    Raises:
        ValueError: The value does not match the shape.
    """
    try:
        return dump(decoder_for(wire_type(shape, True))(dump(_plain(value, shape, "$"))))
    except (TypeError, RecursionError, ArithmeticError, msgspec.MsgspecError) as error:
        raise ValueError(str(error)) from None


def _require_bounded_decimal(value: Any, shape: Shape) -> None:
    """Check the limits of a decimal before the `__post_init__` of an enclosing object can compute with it."""
    if type(value) in (str, int, Decimal) and any(each.kind == "Decimal" for each in shape.alternatives):
        with suppress(InvalidOperation):  # the decoder names the malformed value
            require_bounded_decimals(Decimal(value))


def _plain(value: Any, shape: Shape, path: str) -> Any:
    """Convert a JSON value to msgpack types.

    Values of the wrong type are left for the decoder to reject.
    """
    _require_bounded_decimal(value, shape)
    if isinstance(value, list):
        own = shape.alternative_for(value) or ANY
        shapes = own.item_shapes(len(value))
        if own.kind == "array" and len(value) > len(own.attributes) + bool(own.tag):
            raise ValueError(f"Array has too many items - at `{path}`")
        return tuple(_plain(item, shapes[index], f"{path}[{index}]") for index, item in enumerate(value))
    if isinstance(value, dict):
        return _plain_map(value, shape.alternative_for(value), path)
    return scalar_from_json(value, shape, path)


def scalar_from_json(value: Any, shape: Shape, path: str) -> Any:
    """Convert a JSON value other than an array or object to a msgpack type.

    Raises:
        ValueError: The conversion would lose data. The message names `path`.
    """
    kinds = {each.kind for each in shape.alternatives}
    try:
        if isinstance(value, str):
            if not takes_text(shape, value) and re.fullmatch(INTEGER_PATTERN, value) and kinds & {"int", "enum"}:
                return int(value)
            if "float" in kinds and not takes_text(shape, value) and re.fullmatch(NOT_FINITE_PATTERN, value):
                return float(value)
            if "Decimal" in kinds and not value.isascii():  # each version of Unicode adds digits
                raise ValueError("Invalid decimal string: expected ASCII digits")
            if kinds & {"datetime", "time", "timedelta"} and BELOW_A_MICROSECOND.search(value):
                raise ValueError("Time precision is limited to microseconds")
            if kinds - {"NoneType"} == {"enum"} and not takes_text(shape, value):
                values = dict.fromkeys(repr(member) for each in shape.alternatives for _, member in each.members)
                raise ValueError(f"Invalid enum value {reprlib.repr(value)}: expected one of {', '.join(values)}")
            return bytes_from_text(value) if "bytes" in kinds else value
        if type(value) is int and any(
            each.is_open or value in dict(each.members).values() for each in shape.alternatives
        ):
            return value  # a member of an enum, even if the union also has a Decimal
        return _number(value, kinds) if type(value) in (int, Decimal) else value
    except ValueError as error:
        raise ValueError(f"{error} - at `{path}`") from None


def bytes_from_text(text: str) -> bytes:
    """Convert hexadecimal digits to bytes.

    Raises:
        ValueError: The number of digits is odd, or there is any other character.
    """
    try:
        return unhexlify(text)  # `bytes.fromhex` would skip whitespace
    except ValueError:
        raise ValueError("invalid bytes value: expected hexadecimal digits, two per byte and without 0x") from None


def _number(value: int | Decimal, kinds: set[str]) -> Any:
    if isinstance(value, int) and (kinds & {"int", "Any"} or not kinds & {"float", "Decimal"}):
        return value
    if "Decimal" in kinds and "float" not in kinds:
        return str(Decimal(value))
    near = float(Decimal(value))
    if (
        math.isinf(near)
        or (value and not near)
        or (isinstance(value, int) and value not in (near, Decimal(repr(near))))
    ):
        raise ValueError("Number cannot be represented as a float")
    # JSON Schema counts 5.0 as an integer, and some languages write every number that way.
    if not kinds & {"float", "Any"} and value == int(value):
        if abs(near) > LARGEST_SAFE_INTEGER:
            raise ValueError("Number may have lost precision: write large integers without a decimal point or exponent")
        return int(value)
    return value if isinstance(value, int) and "enum" in kinds else near


def _plain_map(value: Mapping[str, Any], shape: Shape | None, path: str) -> dict[Any, Any]:
    if shape is None or shape.kind == "dict":
        keys, items = (ANY, ANY) if shape is None else shape.items
        if keys.kind in ("Any", "str"):
            return {name: _plain(item, items, f"{path}[...]") for name, item in value.items()}
        names = [_plain(parse_bare(key, keys), keys, f"{path}[...]") for key in value]
        limit = None if shape is None else shape.max_keys
        if (limit and len(names) > limit) or sum(map(_may_collide, names)) > MAX_COLLIDING_KEYS:
            raise ValueError(f"{TOO_MANY_KEYS} - at `{path}`")
        with suppress(msgspec.ValidationError):  # the decoder names the key that does not fit
            if len(set(map(_key_decoder(keys), map(dump, names)))) < len(names):
                raise ValueError(f"Duplicate key after type conversion - at `{path}`")
        return {name: _plain(item, items, f"{path}[...]") for name, item in zip(names, value.values(), strict=True)}
    known = {each.name: each.shape for each in shape.attributes} | ({shape.tag[0]: ANY} if shape.tag else {})
    for name in value:
        if name not in known:
            raise ValueError(
                f"Object contains unknown field `{name}` - at `{path}`; expected {', '.join(known) or 'none'}"
            )
    return {name: _plain(item, known[name], f"{path}.{name}") for name, item in value.items()}


@lru_cache(maxsize=256)
def _key_decoder(shape: Shape) -> Callable[[bytes], Any]:
    return decoder_for(wire_type(shape))


def _may_collide(key: Any) -> bool:
    return key.bit_length() > 64 if isinstance(key, int) else not isinstance(key, str | bytes)
