"""Encode any value of a typed class so that equal values have equal bytes on every replica.

Msgspec alone does not ensure that: it encodes a set in the order of the hash seed, and fails at integers of more than
64 bits and at a nesting that depends on the machine. So values are first brought into plain types: texts, numbers,
bytes, lists and dictionaries.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple

import msgspec

from bftkit.execution.user_code import encodable, is_local

MAX_DEPTH = 64
"""Deepest nesting of lists, dictionaries and objects in arguments, results and states. Decoders of different machines
agree up to here, and far beyond."""

LEAVES: frozenset[type] = frozenset({bool, bytes, float, int, str, type(None)})
"""Types of values that contain no others."""

_EMPTY = LEAVES | {dict, list, tuple}
"""Types whose empty values are left out of a state."""

_BIG_INTEGER = 1
"""Code of the msgpack extension for integers of more than 64 bits: big endian, signed."""

_encode = msgspec.msgpack.Encoder().encode


def decode_extension(code: int, data: memoryview) -> int:
    """Return an integer of more than 64 bits; raise ValidationError for other extensions."""
    if code != _BIG_INTEGER:
        raise msgspec.ValidationError(f"there is no extension {code}")
    return int.from_bytes(data, "big", signed=True)


decode_plain: Callable[[bytes], Any] = msgspec.msgpack.Decoder(ext_hook=decode_extension).decode
"""Decode a value without a type; raises msgspec.DecodeError."""


def convert(value: Any, annotation: Any) -> Any:
    """Return a decoded value as its type requires; raise msgspec.ValidationError if it does not fit."""
    try:
        return msgspec.convert(value, annotation, builtin_types=(bytes,))
    except msgspec.ValidationError:
        # Msgpack has a type of its own for times with a zone.
        return msgspec.convert(value, annotation, builtin_types=(bytes, datetime))


def encode_plain(value: Any, *, is_strict: bool = False) -> bytes:
    """Return a value as msgpack.

    What msgpack cannot hold becomes None, as does what contains itself or is nested too deep. Empty attributes are left
    out if they are empty by default: so a program with new attributes has the same state as the older one, while no
    command uses them. If `is_strict`, nothing is left out, and a value without a form raises TypeError or ValueError.
    """
    try:
        return _encode(_Conversion(is_strict, is_careful=False).plain(value))
    except (OverflowError, UnicodeEncodeError):
        # Rare values: a large integer, or a text with half a surrogate pair. Now each value is looked at.
        return _encode(_Conversion(is_strict, is_careful=True).plain(value))


class _Conversion:
    """Brings one value into plain types."""

    def __init__(self, is_strict: bool, *, is_careful: bool) -> None:
        self._is_strict = is_strict
        self._is_careful = is_careful
        self._around: set[int] = set()
        """Ids of the objects that contain the present one."""

    def plain(self, value: Any) -> Any:
        if type(value) in LEAVES:
            return _leaf(value) if self._is_careful else value
        if id(value) in self._around or len(self._around) > MAX_DEPTH:
            if self._is_strict:
                raise ValueError(f"the value contains itself, or is nested more than {MAX_DEPTH} deep")
            return None
        self._around.add(id(value))
        try:
            return self._plain_object(value)
        finally:
            self._around.discard(id(value))

    def _plain_object(self, value: Any) -> Any:
        match value:
            case dict():
                if self._are_leaves(value) and self._are_leaves(value.values()):
                    return value
                return {_hashable(self.plain(key)): self.plain(item) for key, item in value.items()}
            case list() | tuple():
                return value if self._are_leaves(value) else [self.plain(item) for item in value]
            case set() | frozenset():
                return sorted(map(self.plain, value), key=_encode)
            case msgspec.Struct():
                return self._plain_fields(value)
            case _ if is_dataclass(value):
                return self._plain_fields(value)
        try:
            _encode(value)  # a date, an enum or a decimal number, for example
        except Exception as error:
            if is_local(error) or self._is_strict:
                raise
            return None
        return value

    def _are_leaves(self, items: Iterable[Any]) -> bool:
        return not self._is_careful and LEAVES.issuperset(map(type, items))

    def _plain_fields(self, value: Any) -> Any:
        kind: Any = type(value)
        form = _form_of(kind)
        plain = dict(form.tag)
        for name, key, empty in form.fields:
            item = getattr(value, name, None)
            if self._is_strict or form.is_array or item or type(item) is not empty:
                plain[key] = self.plain(item)
        return list(plain.values()) if form.is_array else plain


class _Form(NamedTuple):
    """How objects of a class are written."""

    fields: tuple[tuple[str, str, type | None], ...]
    """Attribute, its name in msgpack, and the type of its default if that is empty."""
    tag: dict[str, Any]
    is_array: bool


@cache
def _form_of(owner: Any) -> _Form:
    if not issubclass(owner, msgspec.Struct):
        return _Form(tuple((name, name, empty) for name, empty in _empty_defaults(fields(owner))), {}, is_array=False)
    config = owner.__struct_config__
    tag = {} if config.tag is None else {config.tag_field or "": config.tag}
    names = zip(_empty_defaults(msgspec.structs.fields(owner)), owner.__struct_encode_fields__, strict=True)
    return _Form(tuple((name, key, empty) for (name, empty), key in names), tag, config.array_like)


def _empty_defaults(described: Iterable[Any]) -> Iterator[tuple[str, type | None]]:
    """Yield the name of each field, and the type of its default if that is an empty plain value, such as 0 or {}."""
    for field in described:
        make = field.default_factory
        default = make() if callable(make) else field.default
        yield field.name, type(default) if type(default) in _EMPTY and not default else None


def _leaf(value: Any) -> Any:
    if type(value) is int and not -(1 << 63) <= value < 1 << 64:
        return msgspec.msgpack.Ext(_BIG_INTEGER, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))
    return encodable(value) if type(value) is str else value


def _hashable(key: Any) -> Any:
    """Return a key in a form that a dictionary takes."""
    if isinstance(key, dict):
        return tuple((_hashable(name), _hashable(item)) for name, item in key.items())
    return tuple(map(_hashable, key)) if isinstance(key, list) else key


def is_nested_too_deep(data: bytes) -> bool:
    """Return whether an encoded value is nested more than `MAX_DEPTH` deep, also in parts that its type ignores."""
    try:
        level = [decode_plain(data)]
    except (msgspec.DecodeError, RecursionError, TypeError):
        return True
    for _ in range(MAX_DEPTH + 1):
        level = [
            inner
            for item in level
            for inner in (item.values() if isinstance(item, dict) else item)
            if isinstance(inner, dict | list)
        ]
        if not level:
            return False
    return True
