"""What an attacker has seen, and plausible values of any type that it builds from that.

A message of random fields fails the first check. One that differs from a genuine message in a field or two gets far.
"""

from collections import defaultdict, deque
from functools import cache
from typing import Any

import msgspec
from msgspec import inspect

KEPT = 12
"""Recent values of each type and of each field name. The first value is kept too, for replays from long ago."""

Object = inspect.StructType | inspect.NamedTupleType
type_info = cache(inspect.type_info)

_SCALARS = {inspect.IntType: int, inspect.BytesType: bytes, inspect.StrType: str, inspect.BoolType: bool}


class Corpus:
    def __init__(self) -> None:
        self._seen: defaultdict[Any, deque[Any]] = defaultdict(deque)

    def add(self, value: Any, name: str = "") -> None:
        """Record a message and all its parts: Structs by their class, and scalars by the name of their field."""
        if isinstance(value, tuple | list):
            for item in value[:KEPT]:
                self.add(item, name)
            return
        is_struct = isinstance(value, msgspec.Struct)
        seen = self._seen[type(value) if is_struct else (name, type(value))]
        if seen and seen[0] == value:
            return
        seen.appendleft(value)
        if len(seen) > KEPT:
            del seen[-2]
        for field in value.__struct_fields__ if is_struct else ():
            self.add(getattr(value, field), field)

    def example(self, kind: inspect.Type, age: int = 0, name: str = "") -> Any:
        """Return a value that was seen, the newest for age 0; or build one, if none of this type was seen."""
        if seen := self._seen.get(kind.cls if isinstance(kind, Object) else (name, _SCALARS.get(type(kind)))):
            return seen[age % len(seen)]
        match kind:
            case inspect.StructType() | inspect.NamedTupleType():
                return kind.cls(**{field.name: self.example(field.type, age, field.name) for field in kind.fields})
            case inspect.UnionType():
                return self.example(kind.types[age % len(kind.types)], age, name)
            case inspect.TupleType():
                return tuple(self.example(each, age, name) for each in kind.item_types)
            case inspect.CollectionType():
                return (self.example(kind.item_type, age, name),)
            case inspect.DictType():
                return {self.example(kind.key_type, age, "name"): self.example(kind.value_type, age, name)}
            case inspect.BytesType():
                return bytes(kind.min_length or min(kind.max_length or 64, 64 if "signature" in name else 32))
            case inspect.EnumType():
                return next(iter(kind.cls))
            case inspect.LiteralType():
                return kind.values[0]
            case inspect.RawType():
                return msgspec.Raw(b"\x90")
        return {inspect.IntType: 1, inspect.StrType: "n0", inspect.BoolType: False}.get(type(kind))
