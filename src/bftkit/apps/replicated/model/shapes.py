"""Describe types as data, and derive wire types from those descriptions.

A `Shape` captures everything that determines the meaning of an encoded value, but no Python class names. Programs with
different classes therefore validate and encode identically if they use the `wire_type` of the same shape.
"""

import dataclasses
import operator
from collections import namedtuple
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Flag
from functools import lru_cache, partial, reduce
from itertools import takewhile
from types import GenericAlias, NoneType
from typing import Annotated, Any, Literal, cast, get_origin
from uuid import UUID

import msgspec
from msgspec import inspect as types
from msgspec.structs import replace

from bftkit.apps.replicated.model.encoding import MAX_COLLIDING_KEYS, MAX_INTEGER_KEYS, decode_plain, decoder_for, dump
from bftkit.apps.replicated.model.unions import require_decodable_unions
from bftkit.core.ids import DECODE_ERRORS

FORMER_NAME = "x-renamed-from"
RETIRED = "x-retired"
"""Keys of the metadata that `renamed_from` and `retired` return."""

ANNOTATION_ERRORS = AttributeError, NameError, TypeError
"""What `type_info` raises for an invalid type. It evaluates the annotations of the classes in that type."""

_SCALARS: dict[type[types.Type], Any] = {
    types.AnyType: Any,
    types.BoolType: bool,
    types.ByteArrayType: bytes,
    types.BytesType: bytes,
    types.DateTimeType: datetime,
    types.DateType: date,
    types.DecimalType: Decimal,
    types.FloatType: float,
    types.IntType: int,
    types.MemoryViewType: bytes,
    types.NoneType: NoneType,
    types.RawType: msgspec.Raw,
    types.ExtType: msgspec.msgpack.Ext,
    types.StrType: str,
    types.TimeDeltaType: timedelta,
    types.TimeType: time,
    types.UUIDType: UUID,
}
_BY_KIND = {each.__name__: each for each in _SCALARS.values()}
_DISTINCT_HASHES = frozenset({"Any", "NoneType", "bool", "bytes", "date", "enum", "int", "str"})
"""Key types for which a caller cannot force hash collisions.

`require_bounded` limits big integers and untyped keys.
"""
_CONSTRAINTS = ("ge", "gt", "le", "lt", "multiple_of", "min_length", "max_length", "pattern", "tz")


class Attribute(msgspec.Struct, frozen=True, omit_defaults=True):
    """An attribute of an object, or an argument of a method."""

    name: str
    """The attribute's name in encoded values."""
    shape: Shape
    default: bytes | None = None
    """The encoded default value, or None unless the default is a constant."""
    may_be_unset: bool = False
    """Whether the attribute may be absent without a default, like an optional TypedDict key or `msgspec.UNSET`."""
    alias: str = ""
    """The attribute's Python name if it was renamed.

    Stored schemas contain no aliases.
    """

    @property
    def is_required(self) -> bool:
        """Return whether the attribute must be present in every encoded value."""
        return self.default is None and not self.may_be_unset


class Shape(msgspec.Struct, frozen=True, omit_defaults=True, cache_hash=True):
    """A serializable structural description of a type."""

    kind: str
    """The category of the type.

    This is the name of a scalar type, or one of "list", "tuple", "dict", "union", "enum", "object" (attributes by name)
    and "array" (attributes by position).
    """
    items: tuple[Shape, ...] = ()
    """The types in a container, or the alternatives of a union."""
    attributes: tuple[Attribute, ...] = ()
    members: tuple[tuple[str, Any], ...] = ()
    """Names and values of an enum or a Literal."""
    is_open: bool = False
    """Whether an enum accepts values beyond its members, because it is a Flag or defines `_missing_`."""
    tag: tuple[str, int | str] | None = None
    """The tag field and the tag of a Struct."""
    constraints: tuple[tuple[str, Any], ...] = ()

    @property
    def alternatives(self) -> tuple[Shape, ...]:
        """The alternatives of a union, or a tuple containing only this shape if it is not a union."""
        return self.items if self.kind == "union" else (self,)

    @property
    def trailing_defaults(self) -> list[bytes]:
        """Return the encoded defaults of the trailing attributes, which an encoded array may omit."""
        return list(filter(None, takewhile(bool, (each.default for each in reversed(self.attributes)))))[::-1]

    @property
    def max_keys(self) -> int | None:
        """Return the maximum number of keys for a dict argument of this shape, or None if there is no limit."""
        kinds = self.items[0].alternatives if self.kind == "dict" else ()
        if any(each.kind not in _DISTINCT_HASHES for each in kinds):
            return MAX_COLLIDING_KEYS
        return MAX_INTEGER_KEYS if any(each.kind == "int" or each.is_open for each in kinds) else None

    def walk(self) -> Iterator[Shape]:
        """Yield this shape and all nested shapes."""
        yield self
        for inner in (*self.items, *(each.shape for each in self.attributes)):
            yield from inner.walk()

    def alternative_for(self, value: dict[Any, Any] | list[Any] | tuple[Any, ...]) -> Shape | None:
        """Return the union alternative that matches a map or array `value`, or None if no alternative matches."""
        for each in self.alternatives:
            if isinstance(value, dict):
                if each.kind in ("dict", "object") and (
                    not each.tag or value.get(each.tag[0], each.tag[1]) == each.tag[1]
                ):
                    return each
            elif each.kind in ("list", "tuple", "array") and (not each.tag or each.tag[1] in value[:1]):
                return each
        return None

    def item_shapes(self, count: int) -> list[Shape]:
        """Return the shape of each item in an encoded array of `count` items.

        The tag and any surplus items have the shape `ANY`.
        """
        if self.kind == "list":
            return [self.items[0]] * count
        known = [*[ANY] * bool(self.tag), *self.items, *(each.shape for each in self.attributes)]
        return (known + [ANY] * count)[:count]


ANY = Shape("Any")
decode_shape: Callable[[bytes], Shape] = msgspec.msgpack.Decoder(Shape).decode


def renamed_from(name: str) -> msgspec.Meta:
    """Declare the original name of a renamed field, part, attribute or argument.

    Write ``balance: Annotated[int, renamed_from("money")]``. Only Python code sees the new name. Stored data, calls and
    JSON keep the original name, so the declaration must stay.

    Args:
        name: The name under which the definition was first deployed.

    Returns:
        Metadata for the outermost `Annotated` of its annotation.
    """
    return msgspec.Meta(extra_json_schema={FORMER_NAME: name})


def retired() -> msgspec.Meta:
    """Mark a field for removal.

    Write ``drafts: Annotated[Table[str, str], retired()]``. The next upgrade removes the field from the schema if it
    is empty, or has its default. A later program may then delete it.

    Returns:
        Metadata for the `Annotated` of a table or a plain field.
    """
    return msgspec.Meta(extra_json_schema={RETIRED: True})


class _Identical:
    """A cache key that compares by identity, because equal annotations may list their alternatives in another order."""

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation

    def __hash__(self) -> int:
        return id(self.annotation)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identical) and other.annotation is self.annotation


@lru_cache(maxsize=64)
def _type_info(key: _Identical) -> types.Type:
    require_decodable_unions(key.annotation)
    return types.type_info(key.annotation)


@lru_cache(maxsize=64)
def _shape_of(key: _Identical, with_aliases: bool) -> Shape:
    return _shape(_type_info(key), with_aliases)


def type_info(annotation: Any) -> types.Type:
    """Return msgspec's description of a type, which is cached and must not be modified."""
    return _type_info(_Identical(annotation))


def shape_of(annotation: Any, *, with_aliases: bool = False) -> Shape:
    """Return the shape of an encodable type.

    Raises:
        TypeError: Two attributes have the same name.
    """
    return _shape_of(_Identical(annotation), with_aliases)


def _shape(kind: Any, with_aliases: bool) -> Shape:
    inner = partial(_shape, with_aliases=with_aliases)
    constraints = tuple((name, value) for name in _CONSTRAINTS if (value := getattr(kind, name, None)) is not None)
    match kind:
        case types.Metadata():
            return inner(kind.type)
        case types.CollectionType():
            return Shape("list", (inner(kind.item_type),), constraints=constraints)
        case types.TupleType():
            return Shape("tuple", tuple(map(inner, kind.item_types)))
        case types.DictType():
            return Shape("dict", (inner(kind.key_type), inner(kind.value_type)), constraints=constraints)
        case types.UnionType():
            items = sorted((one for each in kind.types for one in inner(each).alternatives), key=dump)
            return ANY if ANY in items else Shape("union", tuple(items))  # msgspec ignores the alternatives to Any
        case types.LiteralType():
            return Shape("enum", members=tuple(sorted((ascii(value), value) for value in kind.values)))
        case types.EnumType():
            members = sorted((name, member.value) for name, member in kind.cls.__members__.items())
            is_open = issubclass(kind.cls, Flag) or has_missing_hook(kind)
            boundary = (("boundary", str(cast(Any, kind.cls)._boundary_)),) if Flag in kind.cls.__mro__ else ()
            return Shape("enum", members=tuple(members), is_open=is_open, constraints=boundary)
    if type(kind) in _SCALARS:
        return Shape(_SCALARS[type(kind)].__name__, constraints=constraints)
    attributes = tuple(_attribute(field, with_aliases) for field in kind.fields)
    if len({each.name for each in attributes}) < len(attributes):
        raise TypeError(
            f"{(get_origin(kind.cls) or kind.cls).__name__} reuses a name that `renamed_from` declares: rename the "
            "attribute"
        )
    is_array = isinstance(kind, types.NamedTupleType) or getattr(kind, "array_like", False)
    tag = None if getattr(kind, "tag", None) is None else ("" if is_array else kind.tag_field, kind.tag)
    return Shape("array" if is_array else "object", attributes=attributes, tag=tag)


def has_missing_hook(kind: types.Type) -> bool:
    """Return whether a type is an enum that overrides `_missing_`."""
    return isinstance(kind, types.EnumType) and kind.cls._missing_.__module__ != "enum"


def _attribute(field: types.Field, with_aliases: bool) -> Attribute:
    marks = getattr(field.type, "extra_json_schema", None) or {}
    if RETIRED in marks:
        raise TypeError(f"{field.name} cannot be retired: `retired()` applies only to the fields of a Replicated class")
    name = marks.get(FORMER_NAME, field.encode_name)
    shape, default = _shape(field.type, with_aliases), None
    has_value = field.default is not msgspec.NODEFAULT and field.default is not msgspec.UNSET
    # Other factories may return a different value each time, and decoding would share a mutable default among all rows.
    if field.default_factory in (list, dict) or (has_value and not _is_mutable(field.default)):
        with suppress(TypeError, *DECODE_ERRORS):  # a default that does not fit its type is never stored
            aliased = _shape(field.type, True)
            plain = decode_plain(dump(field.default if has_value else field.default_factory()))
            default = normalized(dump(rename(plain, aliased)), aliased)
    may_be_unset = not (field.required or has_value) and field.default_factory is msgspec.NODEFAULT
    return Attribute(
        name, shape, default, may_be_unset, field.encode_name * (with_aliases and name != field.encode_name)
    )


def _is_mutable(value: Any) -> bool:
    """Return whether a value is mutable or contains a mutable value."""
    options = getattr(value, "__struct_config__", None) or getattr(value, "__dataclass_params__", None)
    is_open = isinstance(value, list | dict | bytearray) if options is None else not options.frozen
    return is_open or any(map(_is_mutable, contents_of(value)))


def contents_of(value: Any) -> list[Any]:
    """Return the direct children of a container or an object."""
    if isinstance(value, dict | frozendict):
        return [*value, *value.values()]
    if isinstance(value, msgspec.Struct):
        return list(msgspec.structs.astuple(value))
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name) for field in dataclasses.fields(value)]
    return list(value) if isinstance(value, list | tuple) else []


def rename(value: Any, shape: Shape, *, to_aliases: bool = False) -> Any:
    """Replace attribute aliases in an untyped value with their encoded names, or the reverse with `to_aliases`."""
    own = shape.alternative_for(value) if isinstance(value, dict | list | tuple) else None
    inner = partial(rename, to_aliases=to_aliases)
    if own is None:
        return value
    if own.kind == "dict":
        return {key: inner(item, own.items[1]) for key, item in value.items()}
    if own.kind != "object":
        return list(map(inner, value, own.item_shapes(len(value)), strict=False))
    rest, renamed = dict(value), {}
    for each in own.attributes:
        old, new = (each.name, each.alias or each.name) if to_aliases else (each.alias or each.name, each.name)
        if old in rest:
            renamed[new] = inner(rest.pop(old), each.shape)
    return rest | renamed


def fill_defaults(value: Any, shape: Shape) -> Any:
    """Add the omitted attributes to a value that was decoded without a type."""
    own = shape.alternative_for(value) if isinstance(value, dict | list | tuple) else None
    if own is None:
        return value
    if own.kind == "dict":
        return {key: fill_defaults(item, own.items[1]) for key, item in value.items()}
    if own.kind != "object":
        return list(map(fill_defaults, value, own.item_shapes(len(value)), strict=False))
    given = {each.name: decode_plain(each.default) for each in own.attributes if each.default} | value
    attributes = {
        each.name: fill_defaults(given[each.name], each.shape) for each in own.attributes if each.name in given
    }
    return dict([own.tag] if own.tag else []) | attributes


def with_decimals_as_text(shape: Shape) -> Shape:
    """Return a shape that accepts the values of `shape`, except for decimals with non-ASCII characters.

    `Decimal` accepts all Unicode digits, and each version of Python knows more of them.
    """
    if any(each.kind == "Decimal" for each in shape.alternatives):
        scalars = "NoneType", "bool", "float", "int"
        others = (each for each in shape.alternatives if each.kind not in ("Decimal", "enum", *scalars))
        text = Shape("str", constraints=(("pattern", r"\A[\x00-\x7f]*+\Z"),))
        return Shape("union", (text, *map(Shape, scalars), *map(with_decimals_as_text, others)))
    attributes = tuple(replace(each, shape=with_decimals_as_text(each.shape)) for each in shape.attributes)
    return replace(shape, items=tuple(map(with_decimals_as_text, shape.items)), attributes=attributes)


def normalized(data: bytes, shape: Shape) -> bytes:
    """Re-encode a value in the canonical form for `shape`.

    Raises:
        DECODE_ERRORS: The value does not match the shape.
    """
    return dump(decoder_for(wire_type(shape))(data))


@lru_cache(maxsize=4_096)
def wire_type(shape: Shape, is_strict: bool = False) -> Any:
    """Return a type that decodes values of `shape` without running application code.

    Instances encode their attributes in name order and omit default values. Decoding fails if a required attribute is
    missing, and drops unknown attributes. If `is_strict` is true, decoding also fails on unknown attributes and on
    dictionaries larger than `Shape.max_keys`.
    """
    items = tuple(wire_type(each, is_strict) for each in shape.items)
    kind: Any
    match shape.kind:
        case "object":
            return _object_type(shape, is_strict)
        case "array":
            return _array_type(shape, is_strict)
        case "union":
            return reduce(operator.or_, items)
        case "enum":
            values = tuple(value for _, value in shape.members)
            return type(values[0]) if shape.is_open else cast(Any, Literal)[values]
        case "list":
            kind = GenericAlias(tuple, (*items, ...))  # it may be the key of a dict
        case "tuple" | "dict":
            kind = GenericAlias(tuple if shape.kind == "tuple" else dict, items)
        case _:
            kind = _BY_KIND[shape.kind]
    constraints = dict(shape.constraints)
    if is_strict and (limit := shape.max_keys):  # msgspec checks the length before it reads a key
        constraints["max_length"] = min(constraints.get("max_length", limit), limit)
    return Annotated[kind, msgspec.Meta(**constraints)] if constraints else kind


def _object_type(shape: Shape, is_strict: bool) -> Any:
    fields, defaults = [], []
    for number, each in enumerate(sorted(shape.attributes, key=lambda each: each.name)):
        kind = wire_type(each.shape, is_strict)
        absent = msgspec.NODEFAULT if each.is_required else msgspec.UNSET
        fields.append((f"_{number}", kind, msgspec.field(default=absent, name=each.name)))
        if each.default is not None:
            value, again = map(decoder_for(kind), (each.default, each.default))
            defaults.append((f"_{number}", value if value == again else msgspec.NODEFAULT, each.default))  # NaN

    def omit_defaults(self: Any) -> None:
        for attribute, default, data in defaults:
            value = getattr(self, attribute)
            # Compare the bytes too: 0.0 equals -0.0, and Decimal("1.0") equals Decimal("1.00").
            if (
                value is not msgspec.UNSET
                and (default is msgspec.NODEFAULT or value == default)
                and dump(value) == data
            ):
                setattr(self, attribute, msgspec.UNSET)

    tag_field, tag = shape.tag or (None, None)
    namespace = {"__post_init__": omit_defaults} if defaults else {}
    return msgspec.defstruct(
        "Object",
        fields,
        namespace=namespace,
        kw_only=True,
        forbid_unknown_fields=is_strict,
        tag_field=tag_field,
        tag=tag,
    )


def _array_type(shape: Shape, is_strict: bool) -> Any:
    kinds = {f"item{number}": wire_type(each.shape, is_strict) for number, each in enumerate(shape.attributes)}
    optional = zip(reversed(kinds), reversed(shape.trailing_defaults), strict=False)
    defaults = {name: partial(decoder_for(kinds[name]), data) for name, data in optional}
    if shape.tag is None:  # a union may have only one Struct without a tag
        array = cast(Any, namedtuple)("Array", kinds, defaults=[defaults[name]() for name in kinds if name in defaults])
        array.__annotations__ = kinds
        return array
    fields: list[Any] = [
        (name, kind, msgspec.field(default_factory=defaults[name])) if name in defaults else (name, kind)
        for name, kind in kinds.items()
    ]
    return msgspec.defstruct("Array", fields, array_like=True, forbid_unknown_fields=True, tag=shape.tag[1])
