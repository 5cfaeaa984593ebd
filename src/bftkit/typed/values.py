"""Encode rows, fields and results by their annotations, so that equal values have equal bytes on every replica.

Msgspec does the work. A value is encoded and decoded again with its annotation, which shows whether it fits and brings
it into one form. Attributes that have their default are left out, so that a program with a new attribute writes the
same bytes as the program before it.
"""

import dataclasses
import operator
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import cache, reduce
from traceback import walk_tb
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints

import msgspec
from msgspec import inspect as types

from bftkit.core.ids import DECODE_ERRORS
from bftkit.errors import ConfigurationError
from bftkit.execution.user_code import is_local

MAX_DEPTH = 64
"""Deepest nesting of lists, dictionaries and objects in arguments, results and rows. Decoders of different machines
agree up to here, and far beyond."""

DEFAULTS = "__bftkit_defaults__"
"""Attribute of the classes that `compact_type` makes: the encoded defaults that are left out, by name."""

_BIG_INTEGER = 1
"""Code of the msgpack extension for integers of more than 64 bits: big endian, signed."""

_SIMPLE = (bool, bytes, float, int, str, type(None))
_RECURSION = types.NoneType()
"""Stands for a type that contains itself."""
_OBJECTS = types.StructType | types.DataclassType | types.TypedDictType
_MUTABLE = _OBJECTS | types.DictType | types.ListType | types.ByteArrayType | types.AnyType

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

_encode = msgspec.msgpack.Encoder().encode


class ValueCodec:
    """Encodes and decodes the values of one annotation."""

    def __init__(self, annotation: Any, title: str, *, is_stored: bool = True) -> None:
        """Raise ConfigurationError, beginning with `title`, if such values cannot be encoded.

        A value that `is_stored` must come back with the same types. For a result, its annotation must only accept it.
        """
        require_encodable(annotation, title)
        self._title = title
        self._is_stored = is_stored
        parts = list(_parts(annotation))
        self.is_mutable: bool = any(isinstance(part, _MUTABLE) for part in parts)
        """Whether a value can be changed in place."""
        self._may_nest = any(isinstance(part, types.AnyType) for part in parts)
        self._equality_is_whole = not any(map(_may_ignore_attributes, parts))
        self._has_post_init = any(hasattr(_class_of(part), "__post_init__") for part in parts)
        self._has_open_enum = any(map(_is_open_enum, parts))
        takes_text = get_origin(annotation) in (Union, UnionType) and str in get_args(annotation)
        self._simple = annotation if annotation in _SIMPLE else str if takes_text else None
        """A type whose values need no check."""
        self.decode: Callable[[bytes], Any] = _decoder(annotation)
        """Return a new copy of an encoded value; raises `DECODE_ERRORS` if it does not fit."""
        self.compact: Any = compact_type(annotation)
        """The type of the encoded values."""
        self._decode_compact = None if self.compact == annotation else _decoder(self.compact)

    def encode(self, value: Any) -> bytes:
        """Return the bytes of a value; raise TypeError if it does not fit the annotation."""
        try:
            data = _dump(value)
            if type(value) is self._simple:
                return data
            if self._may_nest and is_nested_too_deep(data):
                raise ValueError(f"it is nested more than {MAX_DEPTH} deep")
            copy = self.decode(data)
            if not self._equality_is_whole or copy != value:
                _require_same_types(value, copy, is_strict=self._is_stored)
                data = _dump(copy)  # as `__post_init__` has left it
                if self._is_stored and _dump(self.decode(data)) != data:
                    raise ValueError("its `__post_init__` would change it each time it is read")
            stored = _dump(copy if self._decode_compact is None else self._decode_compact(data))
            if self._has_post_init and self._is_stored and stored != data:
                self.decode(stored)  # `__post_init__` may have left an equal value of another type, such as 1.0 for 1
            return stored
        except Exception as error:
            if is_local(error):
                raise
            # One type for all causes: the depth at which msgspec raises RecursionError differs among machines.
            raise TypeError(f"{self._title} cannot hold this value: {error}") from None

    def user_error(self, error: Exception) -> BaseException | None:
        """Return the exception of the application's code behind an error of `decode`; None if the bytes do not fit."""
        # Msgspec discards what the `_missing_` of an enum raises.
        raised = _raised_by_user(error)
        return error if raised is None and self._has_open_enum else raised


def _raised_by_user(error: Exception) -> BaseException | None:
    """Return the exception of a `__post_init__` behind an error of msgspec, or None.

    Msgspec wraps a ValueError or TypeError. It passes on its own errors, if the application's code has called it too.
    """
    *_, (innermost, _) = walk_tb(error.__traceback__)
    return error.__cause__ if innermost.f_globals is globals() else error


def _class_of(part: types.Type) -> Any:
    owner = getattr(part, "cls", None)
    return get_origin(owner) or owner


def _is_open_enum(part: types.Type) -> bool:
    """Return whether a type is an enum whose own `_missing_` decides which further values it has."""
    return isinstance(part, types.EnumType) and part.cls._missing_.__module__ != "enum"


def _dump(value: Any) -> bytes:
    try:
        return _encode(value)
    except OverflowError:
        return _encode(_with_big_integers(msgspec.to_builtins(value, builtin_types=(bytes, datetime))))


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


def _decoder(annotation: Any) -> Callable[[bytes], Any]:
    decode_typed = msgspec.msgpack.Decoder(annotation, ext_hook=_big_integer).decode

    def decode(data: bytes) -> Any:
        try:
            return decode_typed(data)
        except msgspec.ValidationError as error:
            if _raised_by_user(error) is not None or "got `ext`" not in str(error):
                raise
        # Msgspec takes no extension for an integer. A time with a zone has a type of msgpack, one without is a text.
        try:
            return msgspec.convert(decode_plain(data), annotation, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            if _raised_by_user(error) is not None:
                raise
        return msgspec.convert(decode_plain(data), annotation, builtin_types=(bytes, datetime))

    return decode


def _require_same_types(value: Any, copy: Any, *, is_strict: bool) -> None:
    """Raise TypeError if a value has a set, or if it came back with other types and that is an error.

    Equality alone would refuse too much: a tuple for a list, NaN, or an object without `__eq__`.
    """
    waiting = [(value, copy)]
    while waiting:
        one, other = waiting.pop()
        if isinstance(one, set | frozenset):
            raise TypeError("every replica iterates a set in another order")
        inner, inner_copy = _contents(one), _contents(other)
        is_alike = isinstance(one, type(other)) if not _is_object(one) else type(one) is type(other)
        is_alike |= isinstance(one, list | tuple) and isinstance(other, list | tuple)
        if is_strict and not is_alike and (type(one), type(other)) != (int, float):
            raise TypeError(f"{type(one).__name__} would come back as {type(other).__name__}")
        if is_strict and len(inner) != len(inner_copy):
            raise TypeError("it has keys that its type does not know")
        waiting += zip(inner, inner_copy if len(inner) == len(inner_copy) else inner, strict=True)


def _may_ignore_attributes(part: types.Type) -> bool:
    """Return whether a type is a class whose objects may be equal although their attributes differ."""
    if not isinstance(part, types.StructType | types.DataclassType):
        return False
    owner = _class_of(part)
    code = getattr(owner.__eq__, "__code__", None)
    is_handwritten = code is not None and code.co_filename != "<string>"
    return is_handwritten or not all(field.compare for field in getattr(owner, "__dataclass_fields__", {}).values())


def _is_object(value: Any) -> bool:
    return isinstance(value, msgspec.Struct) or dataclasses.is_dataclass(value)


def _is_mutable(value: Any) -> bool:
    """Return whether a value, or a part of it, can be changed in place."""
    options = getattr(value, "__struct_config__", None) or getattr(value, "__dataclass_params__", None)
    is_open = isinstance(value, list | dict | bytearray) if options is None else not options.frozen
    return is_open or any(map(_is_mutable, _contents(value)))


def _contents(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, msgspec.Struct):
        return list(msgspec.structs.astuple(value))
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name) for field in dataclasses.fields(value)]
    return list(value) if isinstance(value, list | tuple) else []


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


# -- defaults -------------------------------------------------------------------------------------


def with_defaults(value: Any) -> Any:
    """Set the attributes that the dataclasses in a decoded value take from their class, and return the value.

    Msgspec does not set such an attribute when it decodes, and so leaves it out when it encodes the object again.
    """
    waiting = [value]
    while waiting:
        part = waiting.pop()
        if dataclasses.is_dataclass(part):
            for field in dataclasses.fields(part):
                object.__setattr__(part, field.name, getattr(part, field.name))  # it may be frozen
        waiting += [inner for inner in _contents(part) if type(inner) not in _SIMPLE]
    return value


def compact_type(annotation: Any) -> Any:
    """Return a type that decodes the same bytes, and whose objects leave out their defaults when they are encoded."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return Annotated[(compact_type(arguments[0]), *arguments[1:])]
    if origin in (list, tuple, dict, Union, UnionType):
        compact = tuple(map(compact_type, arguments))
        if compact == arguments:
            return annotation
        return origin[compact] if origin in (list, tuple, dict) else reduce(operator.or_, compact)
    if isinstance(annotation, type) and (issubclass(annotation, msgspec.Struct) or _is_object(annotation)):
        return _compact_class(annotation)
    return annotation


@cache
def _compact_class(owner: Any) -> Any:
    config = getattr(owner, "__struct_config__", None)
    if config is not None and config.array_like:
        return owner  # an attribute cannot be left out of a list
    hints = get_type_hints(owner, include_extras=True)
    attributes, defaults = [], {}
    fields: Any = dataclasses.fields(owner) if config is None else msgspec.structs.fields(owner)
    for number, field in enumerate(fields):
        kind, name = compact_type(hints[field.name]), getattr(field, "encode_name", field.name)
        attributes.append((f"_{number}", kind, msgspec.field(default=msgspec.UNSET, name=name)))
        # Other factories may return another value each time. A default that does not fit is never stored.
        default = field.default_factory() if field.default_factory in (list, dict) else field.default
        if _is_mutable(field.default):
            continue  # decoding would put that one object into all rows
        with suppress(TypeError, *DECODE_ERRORS):
            value = _decoder(kind)(_dump(default))
            is_comparable = value == _decoder(kind)(_dump(default))  # NaN is not
            defaults[name] = f"_{number}", value if is_comparable else msgspec.NODEFAULT, _dump(value)
    if not defaults and all(kind == hint for (_, kind, _), hint in zip(attributes, hints.values(), strict=False)):
        return owner

    def leave_out_defaults(self: Any) -> None:
        for attribute, default, data in defaults.values():
            value = getattr(self, attribute)
            if value is msgspec.UNSET:
                continue
            # The bytes too: 0.0 equals -0.0, and Decimal("1.0") equals Decimal("1.00").
            if (default is msgspec.NODEFAULT or value == default) and _dump(value) == data:
                setattr(self, attribute, msgspec.UNSET)

    namespace = {"__post_init__": leave_out_defaults, DEFAULTS: {name: each[2] for name, each in defaults.items()}}
    tag = {} if config is None or config.tag is None else {"tag": config.tag, "tag_field": config.tag_field}
    return msgspec.defstruct(owner.__name__, attributes, namespace=namespace, **tag)


# -- which types can be encoded -------------------------------------------------------------------


def type_hints(owner: Any, title: str, names: dict[str, Any] | None = None) -> dict[str, Any]:
    """Return the annotations of a class or a method; raise ConfigurationError if a name in them is unknown.

    Names are looked up in the module, and in `names` instead of the body of the class.
    """
    try:
        return get_type_hints(owner, localns=names, include_extras=True)
    except NameError as error:
        raise ConfigurationError(f"{title}: {error}; types in annotations must be defined in the module") from None


def require_encodable(annotation: Any, title: str) -> None:
    """Raise ConfigurationError, beginning with `title`, if values of a type cannot travel, or have no fixed order."""
    try:
        for part in _parts(annotation):
            if isinstance(part, types.SetType | types.FrozenSetType):
                raise ConfigurationError(
                    f"{title} has a set, which every replica iterates in another order: use a dict with the values "
                    "as keys, or a sorted list"
                )
            if part is _RECURSION:
                raise ConfigurationError(
                    f"{title} has a type that contains itself, but the state keeps no references: use keys of a Table"
                )
            if isinstance(part, types.DictType) and isinstance(
                part.key_type, _OBJECTS | types.DictType | types.ListType
            ):
                raise ConfigurationError(f"{title} has a dict whose keys are objects: use texts, numbers or tuples")
            if isinstance(part, types.CustomType):
                kind = _class_of(part).__name__
                advice = ": a Table is a field of its own, whose keys may be tuples" if kind == "Table" else ""
                raise ConfigurationError(f"{title} has the type {kind}, which msgpack cannot hold{advice}")
    except (TypeError, NameError) as error:
        raise ConfigurationError(f"{title}: {error}") from None


def may_hide_parts(annotation: Any) -> bool:
    """Return whether decoding skips parts of an encoded value, or accepts parts of any type."""
    for part in _parts(annotation):
        if isinstance(part, types.AnyType | types.DataclassType | types.TypedDictType):
            return True
        if isinstance(part, types.StructType) and not part.forbid_unknown_fields:
            return True
    return False


def _parts(annotation: Any) -> Iterator[types.Type]:
    """Yield the description of a type and of all types in it."""
    waiting: list[Any] = [(types.type_info(annotation), ())]
    while waiting:
        part, around = waiting.pop()
        if isinstance(part, types.Type):
            yield part
            owner = getattr(part, "cls", None)
            if owner is not None and owner in around:
                yield _RECURSION
                continue
            around = (*around, owner)
            waiting += [(getattr(part, name), around) for name in part.__struct_fields__]
        elif isinstance(part, types.Field):
            waiting.append((part.type, around))
        elif isinstance(part, tuple):
            waiting += [(item, around) for item in part]
