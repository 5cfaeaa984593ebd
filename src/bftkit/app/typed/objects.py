"""Inspect the mutable objects inside rows and fields, for what their encoding would lose (decision 0142)."""

import dataclasses
from collections.abc import Callable
from enum import Enum
from functools import cache, cached_property
from operator import is_
from typing import Any

import msgspec

_SCALARS = frozenset({bool, bytes, float, int, str, type(None)})


@cache
def _structure(owner: Any) -> tuple[tuple[str, ...], bool]:
    """Return the declared attributes of a class, and whether its instances can be changed."""
    if issubclass(owner, msgspec.Struct):
        return owner.__struct_fields__, not owner.__struct_config__.frozen
    if hasattr(owner, "__dataclass_params__") and not issubclass(owner, Enum):
        return tuple(field.name for field in dataclasses.fields(owner)), not owner.__dataclass_params__.frozen
    return (), issubclass(owner, list | dict | bytearray)


def is_mutable_class(owner: Any) -> bool:
    """Return whether the instances of an encodable class can be changed, regardless of their contents."""
    return _structure(owner)[1]


def mutable_objects(value: Any) -> list[Any]:
    """Return each occurrence of a mutable object in a value that has been encoded, and so has no cycles."""
    found, waiting = [], [value]
    for part in waiting:
        names, is_mutable = _structure(part.__class__)
        if is_mutable:
            found.append(part)
        if isinstance(part, (list, tuple, dict)):
            items = part.values() if isinstance(part, dict) else part
            if not _SCALARS.issuperset(map(type, items)):
                waiting += items
        for name in names:
            if type(item := getattr(part, name, None)) not in _SCALARS:
                waiting.append(item)
    return found


def restorer(part: Any) -> Callable[[], None]:
    """Return a function that gives a mutable object its present items and attributes again."""
    items: Any = part if isinstance(part, (list, dict, bytearray)) else getattr(part, "__dict__", {})
    saved = items.copy()
    attributes = [(name, getattr(part, name)) for name in _structure(part.__class__)[0] if hasattr(part, name)]

    def restore() -> None:
        # Never touch an unchanged object: another thread may be reading it.
        if _has_same_items(items, saved) and all(getattr(part, name, restore) is value for name, value in attributes):
            return
        assign = msgspec.structs.force_setattr if isinstance(part, msgspec.Struct) else object.__setattr__
        for name, value in attributes:
            assign(part, name, value)
        if isinstance(items, dict):
            items.clear()
            items.update(saved)
        else:
            items[:] = saved

    return restore


def _has_same_items(items: Any, saved: Any) -> bool:
    if len(items) != len(saved) or not all(map(is_, items, saved)):
        return False
    return not isinstance(items, dict) or all(map(is_, items.values(), saved.values()))


def require_declared(objects: list[Any], decode: Callable[[bytes], Any], data: bytes) -> None:
    """Raise TypeError if an object has an undeclared attribute, unless decoding `data` computes the attribute again."""
    if undeclared := _undeclared(objects):
        derived = _undeclared(mutable_objects(decode(data)))
        for name, values in undeclared.items():
            if values != derived.get(name):
                raise TypeError(f"undeclared attribute {name} would not be stored: annotate it in its class")


def _undeclared(objects: list[Any]) -> dict[str, list[Any]]:
    found: dict[str, list[Any]] = {}
    for part in objects:
        for name, value in getattr(part, "__dict__", {}).items():
            if name in _structure(owner := part.__class__)[0] or name == "__orig_class__":  # set by `Box[int]()`
                continue
            if not isinstance(getattr(owner, name, None), cached_property):
                is_comparable = value.__class__.__eq__ is not object.__eq__ or isinstance(value, Enum)
                found.setdefault(f"{owner.__name__}.{name}", []).append(value if is_comparable else type(value))
    return found
