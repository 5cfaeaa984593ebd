"""Convert stored values to JSON and back without loss, using only their shapes.

A value is plain JSON wherever its shape determines its meaning. Other values, such as bytes in an `Any` or 1.0 in an
`int | float`, are written as an object with a single *escape* member. The result survives tools such as jq, which may
read every number as a double.
"""

import json
import math
import re
from collections.abc import Callable
from datetime import datetime
from functools import lru_cache
from typing import Any

import msgspec

from bftkit.apps.replicated.model.encoding import decode_plain, decoder_for, dump
from bftkit.apps.replicated.model.json_values import LARGEST_SAFE_INTEGER, bytes_from_text, scalar_from_json, takes_text
from bftkit.apps.replicated.model.shapes import ANY, Shape, fill_defaults, wire_type
from bftkit.core.ids import DECODE_ERRORS

_MAX_DECIMAL_BITS = 2_048
"""Size above which an integer is written in hexadecimal, because Python limits the number of decimal digits."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_MAP = "$map"
"""The escape for a dictionary, which holds a list of key-value pairs."""


_decode_raw = decoder_for(msgspec.Raw)


_ESCAPES: dict[str, Callable[[str], Any]] = {
    "$bytes": bytes_from_text,
    "$datetime": lambda text: msgspec.convert(text, datetime),
    "$float": float,
    "$int": lambda text: int(text, 0),
    "$msgpack": lambda text: _decode_raw(bytes_from_text(text)),
    "$str": lambda text: bytes_from_text(text).decode("utf-8", "surrogatepass"),
}
"""The parser for each escape that holds a string."""


@lru_cache(maxsize=4_096)
def _kinds(shape: Shape) -> frozenset[str]:
    return frozenset(each.kind for each in shape.alternatives)


@lru_cache(maxsize=4_096)
def _is_opaque(shape: Shape) -> bool:
    return any(each.kind in ("Raw", "Ext") for each in shape.walk())


def _is_escape(value: dict[Any, Any]) -> bool:
    return len(value) == 1 and (_MAP in value or next(iter(value)) in _ESCAPES)


def encoded_to_json(data: bytes, shape: Shape) -> Any:
    """Convert an encoded value to JSON types, including the attributes that have their default."""
    if _is_opaque(shape):
        return {"$msgpack": data.hex()}
    return to_json(fill_defaults(decode_plain(data), shape), shape)


def to_json(value: Any, shape: Shape) -> Any:
    """Convert a table key, or a value that was decoded without a type, to JSON types."""
    match value:
        case str():
            if _SURROGATE.search(value):
                return {"$str": value.encode("utf-8", "surrogatepass").hex()}
            return value
        case int() | float():
            return _number_to_json(value, shape)
        case list() | tuple():
            return list(
                map(to_json, value, (shape.alternative_for(value) or ANY).item_shapes(len(value)), strict=False)
            )
        case dict():
            return _map_to_json(value, shape.alternative_for(value))
    text, kind = value.hex() if isinstance(value, bytes) else msgspec.to_builtins(value), type(value).__name__
    return text if value is None or kind in _kinds(shape) else {f"${kind}": text}


def _number_to_json(value: float, shape: Shape) -> Any:
    if isinstance(value, int):
        if abs(value) <= LARGEST_SAFE_INTEGER:
            return value
        if value.bit_length() > _MAX_DECIMAL_BITS:
            return {"$int": hex(value)}
        return {"$int": str(value)} if takes_text(shape, str(value)) else str(value)
    if not math.isfinite(value):
        return {"$float": json.dumps(value)} if takes_text(shape, json.dumps(value)) else json.dumps(value)
    # Other tools may drop the ".0", and "-0" is the integer 0.
    is_ambiguous = value.is_integer() and (_kinds(shape) & {"Any", "enum", "int"} or repr(value) == "-0.0")
    return {"$float": repr(value)} if is_ambiguous else value


def _member_shapes(shape: Shape | None) -> tuple[Shape, Callable[[Any], Shape | None]]:
    """Return the shape of a map's keys, and a function that returns a key's value shape, or None for an unknown key."""
    if shape is None or shape.kind == "dict":
        keys, items = (ANY, ANY) if shape is None else shape.items
        return keys, lambda key: items
    return ANY, ({each.name: each.shape for each in shape.attributes} | ({shape.tag[0]: ANY} if shape.tag else {})).get


def _map_to_json(value: dict[Any, Any], shape: Shape | None) -> dict[str, Any]:
    keys, shape_at = _member_shapes(shape)
    pairs = [(to_json(key, keys), to_json(item, shape_at(key) or ANY)) for key, item in value.items()]
    names = (str, int) if keys.kind == "int" else (str,)
    members = {str(key): item for key, item in pairs if type(key) in names}
    return members if len(members) == len(pairs) and not _is_escape(members) else {_MAP: pairs}


def from_json(value: Any, shape: Shape, path: str = "$") -> Any:
    """Convert a result of `parse_json` to msgpack types.

    Values of the wrong type are left for the decoder to reject.

    Raises:
        ValueError, TypeError: An escape is malformed, or the conversion would lose data.
    """
    if type(value).__name__ == shape.kind in ("str", "int", "bool"):
        return value
    if isinstance(value, list):
        own = shape.alternative_for(value) or ANY
        if own.kind == "array" and len(value) > len(own.attributes) + bool(own.tag):
            raise ValueError(f"Array has too many items - at `{path}`")
        shapes = own.item_shapes(len(value))
        return tuple(from_json(item, shapes[index], f"{path}[{index}]") for index, item in enumerate(value))
    if not isinstance(value, dict):
        return scalar_from_json(value, shape, path)
    if not _is_escape(value):
        return _map_from_json(list(value.items()), shape.alternative_for(value), path)
    ((escape, content),) = value.items()
    try:
        if escape != _MAP:
            return _ESCAPES[escape](msgspec.convert(content, str))
        pairs = msgspec.convert(content, list[tuple[Any, Any]])
    except DECODE_ERRORS as error:
        raise ValueError(f"Invalid `{escape}`: {error} - at `{path}`") from None
    return _map_from_json(pairs, shape.alternative_for({key: item for key, item in pairs if type(key) is str}), path)


def _map_from_json(pairs: list[tuple[Any, Any]], shape: Shape | None, path: str) -> dict[Any, Any]:
    keys, shape_at = _member_shapes(shape)
    members = {}
    for key, item in pairs:
        if (inner := shape_at(key)) is None:
            raise ValueError(f"Object contains unknown field `{key}` - at `{path}`")
        name = key if keys is ANY and type(key) is str else from_json(key, keys, f"{path}[...]")
        members[name] = from_json(item, inner, f"{path}.{key}")
    # Two spellings may name the same key, as with a UUID in upper and in lower case.
    is_literal = keys.kind in ("Any", "bytes", "int", "str")
    if len(members if is_literal else set(map(decoder_for(wire_type(keys)), map(dump, members)))) < len(pairs):
        raise ValueError(f"Duplicate key after type conversion - at `{path}`")
    return members
