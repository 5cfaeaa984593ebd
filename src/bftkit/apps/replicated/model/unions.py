"""Refuse the unions that msgspec decodes incorrectly.

If a union has a fixed-length tuple and an alternative with a numeric or length constraint, msgspec 0.21 to 0.23 reads
the tuple's length from the wrong address. It then refuses valid values or crashes the process. Even `msgspec.inspect`
builds a decoder, so this module examines the annotation itself.
"""

from collections.abc import Iterator
from contextlib import suppress
from types import UnionType
from typing import Annotated, Any, TypeAliasType, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

_BOUNDS = ("ge", "gt", "le", "lt", "multiple_of", "min_length", "max_length")


def require_decodable_unions(annotation: Any, seen: list[Any] | None = None) -> None:
    """Raise TypeError if a type contains such a union at any depth. `seen` holds the types that have been examined."""
    seen = [] if seen is None else seen
    parts = list(_flattened(annotation))
    bounded = (each for each in parts if isinstance(each, msgspec.Meta))
    if any(map(_is_fixed_tuple, parts)) and any(
        getattr(each, name) is not None for each in bounded for name in _BOUNDS
    ):
        raise TypeError(
            "a union cannot combine a fixed-length tuple with a type whose value or length is limited, such as a dict "
            "argument with integer keys; use a NamedTuple"
        )
    for part in parts:
        if part not in seen:
            seen.append(part)
            for inner in (*get_args(part), *_attributes(part)):
                require_decodable_unions(inner, seen)


def _flattened(annotation: Any) -> Iterator[Any]:
    """Yield the alternatives of a union and their metadata, looking through aliases, `NewType` and `TypeVar`."""
    origin = get_origin(annotation)
    if origin in (Union, UnionType, Annotated):
        for each in get_args(annotation):
            yield from _flattened(each)
    elif isinstance(annotation, TypeVar):
        yield from _flattened(annotation.__bound__)
    elif hasattr(annotation, "__supertype__"):
        yield from _flattened(annotation.__supertype__)
    elif isinstance(alias := origin or annotation, TypeAliasType):
        yield from _flattened(_bound(alias.__value__, annotation))
    else:
        yield annotation


def _is_fixed_tuple(annotation: Any) -> bool:
    return get_origin(annotation) is tuple and ... not in get_args(annotation)


def _attributes(annotation: Any) -> list[Any]:
    """Return the types of a class's attributes, and its generic base classes."""
    owner = get_origin(annotation) or annotation
    if isinstance(owner, type):
        with suppress(NameError):  # msgspec reports an undefined name
            inner = *get_type_hints(owner, include_extras=True).values(), *getattr(owner, "__orig_bases__", ())
            return [_bound(each, annotation) for each in inner]
    return []


def _bound(inner: Any, generic: Any) -> Any:
    """Replace the type variables in `inner` with the arguments of `generic`."""
    arguments = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(inner, TypeVar):
        return arguments.get(inner, inner)
    variables = getattr(inner, "__parameters__", ()) if get_args(inner) else ()
    if not arguments.keys() & set(variables):
        return inner
    with suppress(TypeError):  # `Generic[T]` cannot be subscripted, and has no attributes
        return inner[tuple(arguments.get(each, each) for each in variables)]
    return inner
