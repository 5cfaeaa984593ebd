"""Generate mutations that change a single field of a message.

Many attacks on a protocol are one field away from a correct message (small-scope mutation; Winter et al., "Randomized
Testing of Byzantine Fault Tolerant Algorithms", OOPSLA 2023). A test can draw mutations, or count them and try each
one.
"""

from collections.abc import Callable, Iterator
from copy import copy
from functools import lru_cache
from types import NoneType
from typing import Any, get_args, get_type_hints

import msgspec

LARGE = 1 << 40
"""An offset large enough to move a view or position outside any protocol window."""

Path = tuple[str | int, ...]
"""Field names and tuple indices that lead to a value inside a message."""

_SIGNATURES = ("signature", "signatures")
_EXTREMES: dict[type, tuple[Any, ...]] = {int: (-1, 2**31, 2**53 - 1, 2**63 - 1), bytes: (b"",), str: ("",)}
"""Extreme values to try for each field type.

Only tests that encode their messages can use these values, because the decoder may have to reject them.
"""
_SWAPS = 3
"""Maximum number of values from other fields that are substituted for each field."""


def leaves(message: Any, path: Path = (), *, every: bool = False) -> Iterator[tuple[Path, Any]]:
    """Yield the path and value of every field in a message, including nested structs and tuples.

    Only the first, second and last elements of a tuple are visited, unless `every` is set.
    """
    if isinstance(message, msgspec.Struct):
        if path:
            yield path, message
        for name in message.__struct_fields__:
            value = getattr(message, name)
            if name in _SIGNATURES and not value:
                continue  # added when the message is sent
            yield from leaves(value, (*path, name), every=every)
    elif isinstance(message, tuple):
        yield path, message
        for index, element in enumerate(message):
            if every or index in (0, 1, len(message) - 1):
                yield from leaves(element, (*path, index), every=every)
    elif isinstance(message, bool | int | bytes | memoryview | str):
        yield path, message


def with_value(message: Any, path: Path, value: Any) -> Any:
    """Return a copy of the message with the value at `path` replaced.

    The value is not validated, because a Byzantine member can send arbitrary bytes.
    """
    if not path:
        return value
    step, *rest = path
    if isinstance(message, tuple):
        index = int(step)
        return (*message[:index], with_value(message[index], tuple(rest), value), *message[index + 1 :])
    changed = copy(message)  # `msgspec.structs.replace` would call `__post_init__`, which may raise
    msgspec.structs.force_setattr(changed, str(step), with_value(getattr(message, str(step)), tuple(rest), value))
    return changed


def _changes(value: Any) -> list[Any]:
    """Return the mutations of a boolean, integer, byte string, string or tuple."""
    match value:
        case bool():
            return [not value]
        case int():
            return [value + 1, max(0, value - 1), 0, value + LARGE]
        case bytes() | memoryview():
            data = bytes(value)
            flipped = [bytes([data[0] ^ 1]) + data[1:], data[:-1], bytes(len(data))] if data else []
            return [*flipped, data + b"\0"]
        case str():
            return [value + "x"]
        case tuple() if value:
            return [(), value[1:], value[:-1], (*value, value[-1]), value[::-1]]
    return []


@lru_cache
def _may_be_missing(kind: type, name: str) -> bool:
    return NoneType in get_args(get_type_hints(kind)[name])


def _optional_parts(message: Any, path: Path = ()) -> Iterator[Path]:
    """Yield the paths of optional fields that are set."""
    parts = dict(leaves(message, path)) | {path: message}
    for place, part in parts.items():
        if isinstance(part, msgspec.Struct):
            for name in part.__struct_fields__:
                if getattr(part, name) is not None and _may_be_missing(type(part), name):
                    yield (*place, name)


def mutations(message: Any, earlier: Any = None) -> list[Callable[[], Any]]:
    """Return all single-field mutations of a message, each as a function that builds the mutated message.

    `earlier` is an older message of the same type, whose values serve as stale ones. Stale or swapped parts may carry
    valid signatures of others, as a certificate does.
    """
    found: list[tuple[Path, Any]] = [(path, None) for path in _optional_parts(message)]
    places = list(leaves(message))
    old = dict(leaves(earlier)) if type(earlier) is type(message) else {}
    for path, value in places:
        candidates = _changes(value)
        if path in old:
            candidates.append(old[path])
        candidates += _others(value, [other for _, other in places])
        found += [(path, candidate) for candidate in _different(value, candidates)]
    return [lambda path=path, value=value: with_value(message, path, value) for path, value in found]  # type: ignore[misc]


def alterations(message: Any) -> Iterator[Any]:
    """Yield copies of the message with one nested value changed slightly or set to an extreme.

    Some copies cannot be decoded.
    """
    for path, value in leaves(message, every=True):
        for other in _different(value, [*_changes(value), *_EXTREMES.get(type(value), ())]):
            if not isinstance(other, int) or other < 2**63:
                yield with_value(message, path, other)


def exchanges(value: msgspec.Struct, donor: msgspec.Struct) -> Iterator[Any]:
    """Yield copies of `value`, each with one field taken from `donor`, a message of the same type."""
    for name in value.__struct_fields__:
        other = getattr(donor, name)
        if other != getattr(value, name):
            yield msgspec.structs.replace(value, **{name: other})


def _others(value: Any, values: list[Any]) -> list[Any]:
    """Return up to `_SWAPS` entries of `values` that differ from `value` but have the same type."""
    return _different(value, [other for other in values if type(other) is type(value)])[:_SWAPS]


def _different(value: Any, candidates: list[Any]) -> list[Any]:
    """Return the distinct candidates that differ from `value`."""
    kept: list[Any] = []
    for candidate in candidates:
        if candidate != value and candidate not in kept:
            kept.append(candidate)
    return kept
