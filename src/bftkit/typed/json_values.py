"""Arguments from JSON and results as JSON, without loss: for HTTP and the command line.

JavaScript reads every number as a double. So an integer may be sent as a string of digits, and one that a double
cannot hold is returned as such a string.
"""

import json
import math
import re
from base64 import b64decode
from collections.abc import Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, NoReturn

import msgspec

from bftkit.typed.encoding import MAX_COLLIDING_KEYS, TOO_MANY_KEYS, decoder_for, dump
from bftkit.typed.procedures import Procedure
from bftkit.typed.shapes import ANY, Shape, rename, wire_type
from bftkit.typed.values import BELOW_A_MICROSECOND, Layout, with_defaults

LARGEST_SAFE_INTEGER = (1 << 53) - 1
INTEGER_PATTERN = "^-?(0|[1-9][0-9]*)$"
"""Of an integer in a string."""

_TEXTS = frozenset({"Any", "Decimal", "UUID", "bytes", "date", "datetime", "str", "time", "timedelta"})
_STRING_OR_NUMBER = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"|(-?[0-9]{16,}+)(?![.eE])|[-+.0-9eE]+')


def parse_json(text: str | bytes) -> Any:
    """Parse JSON, with fractions as Decimal; raise ValueError if it is malformed or repeats a name."""

    def unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members: dict[str, Any] = {}
        for name, value in pairs:
            if name in members:
                raise ValueError(f"the name {name!r} occurs twice")
            members[name] = value
        return members

    def refuse(word: str) -> NoReturn:
        raise ValueError(f"{word} is not JSON")

    try:
        text = text if isinstance(text, str) else text.decode()
        return json.loads(text, parse_float=Decimal, parse_constant=refuse, object_pairs_hook=unique)
    except (RecursionError, ArithmeticError):
        raise ValueError("the JSON is nested too deeply, or has a number that is too large") from None


def takes_text(shape: Shape, text: str) -> bool:
    """Return whether a text that was written without quotes, in a URL, a key or a shell, is a string and not JSON."""
    return any(
        each.kind in _TEXTS
        or any(value == text or (each.is_open and isinstance(value, str)) for _, value in each.members)
        for each in shape.alternatives
    )


def parse_bare(text: str, shape: Shape) -> Any:
    """Return the JSON value that a text without quotes stands for; raises as `parse_json`."""
    if takes_text(shape, text):
        return text
    try:
        return parse_json(text)
    except ValueError:
        if text.startswith(("[", "{")):
            raise
        return text  # the type then says what it expects


def call_from_json(procedure: Procedure, arguments: Any) -> bytes:
    """Encode a call.

    Args:
        procedure: The command or query.
        arguments: A result of `parse_json`: the arguments by name.

    Returns:
        The same bytes as a call from Python.

    Raises:
        ValueError: A name is unknown or missing at any depth, or a value would not arrive exactly.
        Exception: What a `__post_init__` of the application raises.
    """
    layout = procedure.by_name
    try:
        values = with_defaults(layout.decode(dump(_plain(arguments, layout.shape, "$"))))
        return procedure.encode_fields(msgspec.structs.astuple(values))
    except (TypeError, RecursionError, ArithmeticError) as error:
        raise ValueError(str(error)) from None


def _plain(value: Any, shape: Shape, path: str) -> Any:
    """Return a JSON value as msgpack holds it. A value of the wrong type stays, for the decoder to refuse."""
    if isinstance(value, list):
        own = shape.alternative_for(value) or ANY
        shapes = own.item_shapes(len(value))
        if own.kind == "array" and len(value) > len(own.attributes) + bool(own.tag):
            raise ValueError(f"Array has too many items - at `{path}`")
        return tuple(_plain(item, shapes[index], f"{path}[{index}]") for index, item in enumerate(value))
    if isinstance(value, dict):
        return _plain_map(value, shape.alternative_for(value), path)
    kinds = {each.kind for each in shape.alternatives}
    try:
        if isinstance(value, str):
            if not takes_text(shape, value) and re.fullmatch(INTEGER_PATTERN, value) and kinds & {"int", "enum"}:
                return int(value)
            if kinds & {"datetime", "time", "timedelta"} and BELOW_A_MICROSECOND.search(value):
                raise ValueError("A time has at most microseconds")
            return b64decode(value, validate=True) if "bytes" in kinds else value
        return _number(value, kinds) if type(value) in (int, Decimal) else value
    except ValueError as error:
        raise ValueError(f"{error} - at `{path}`") from None


def _number(value: int | Decimal, kinds: set[str]) -> Any:
    if isinstance(value, int) and (kinds & {"int", "Any"} or not kinds & {"float", "Decimal"}):
        return value
    if "Decimal" in kinds and "float" not in kinds:
        return str(value)
    near = float(Decimal(value))
    if (
        math.isinf(near)
        or (value and not near)
        or (isinstance(value, int) and value not in (near, Decimal(repr(near))))
    ):
        raise ValueError("A float cannot hold this number")
    # JSON Schema counts 5.0 as an integer, and some languages write every number so.
    if not kinds & {"float", "Any"} and value == int(value):
        if abs(near) > LARGEST_SAFE_INTEGER:
            raise ValueError("The sender may have rounded this number: write a large integer with only digits")
        return int(value)
    return value if isinstance(value, int) and "enum" in kinds else near


def _plain_map(value: Mapping[str, Any], shape: Shape | None, path: str) -> dict[Any, Any]:
    if shape is None or shape.kind == "dict":
        keys, items = (ANY, ANY) if shape is None else shape.items
        names = [_plain(parse_bare(key, keys), keys, f"{path}[...]") for key in value]
        colliding = len(names) if shape is not None and shape.has_colliding_keys else sum(map(_may_collide, names))
        if colliding > MAX_COLLIDING_KEYS:
            raise ValueError(f"{TOO_MANY_KEYS} - at `{path}`")
        with suppress(msgspec.ValidationError):  # the decoder names the key that does not fit
            if len(set(map(decoder_for(wire_type(keys)), map(dump, names)))) < len(names):
                raise ValueError(f"Two keys have the same value - at `{path}`")
        return {name: _plain(item, items, f"{path}[...]") for name, item in zip(names, value.values(), strict=True)}
    known = {each.name: each.shape for each in shape.attributes} | ({shape.tag[0]: ANY} if shape.tag else {})
    for name in value:
        if name not in known:
            raise ValueError(
                f"Object contains unknown field `{name}` - at `{path}`; it has {', '.join(known) or 'none'}"
            )
    return {name: _plain(item, known[name], f"{path}.{name}") for name, item in value.items()}


def _may_collide(key: Any) -> bool:
    return key.bit_length() > 64 if isinstance(key, int) else not isinstance(key, str | bytes)


def with_encoded_names(value: Any, layout: Layout | None, **options: Any) -> Any:
    """Return a value in lists and dictionaries, with all attributes; `options` are for `msgspec.to_builtins`."""
    plain = msgspec.to_builtins(with_defaults(value), **options)
    return rename(plain, layout.aliased) if layout is not None and layout.has_aliases else plain


def value_as_json(value: Any, layout: Layout | None = None) -> msgspec.Raw:
    """Encode a value of an application. A key that JSON lacks, such as a tuple, is written as its JSON text."""
    value = with_encoded_names(value, layout) if layout is not None and layout.has_aliases else with_defaults(value)
    try:
        data = msgspec.json.encode(value)
    except TypeError:
        data = msgspec.json.encode(_with_text_keys(msgspec.to_builtins(value)))
    return msgspec.Raw(_STRING_OR_NUMBER.sub(_quoted, data) if re.search(rb"[0-9]{16}", data) else data)


def _quoted(token: re.Match[bytes]) -> bytes:
    return b'"%s"' % token[0] if token[1] and abs(int(token[1])) > LARGEST_SAFE_INTEGER else token[0]


def _with_text_keys(value: Any) -> Any:
    if isinstance(value, dict):
        return {key if isinstance(key, str) else json.dumps(key): _with_text_keys(each) for key, each in value.items()}
    return list(map(_with_text_keys, value)) if isinstance(value, list | tuple) else value
