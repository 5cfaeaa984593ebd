"""If the schema check accepts a new type, then each value that the old type has stored reads back as the same value.

A type is a leaf inside some forms, such as a list or an object. An upgrade may edit the leaf and each of the forms.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import field, is_dataclass, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import product
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings, strategies as st
from msgspec import Meta, Struct, defstruct

from bftkit import ConfigurationError
from bftkit.apps.replicated.model.schema import event_differences
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.core.ids import DECODE_ERRORS

pytestmark = pytest.mark.full

Sample = tuple[Any, list[Any]]
"""A type with some values. It need not be able to store all of them."""
Form = Callable[[Any, list[Any]], Sample]

State = Enum("State", ["OPEN", "PAID"])
Shifted = Enum("Shifted", ["OPEN", "CANCELLED", "PAID"])
Longer = Enum("Longer", ["OPEN", "PAID", "CANCELLED"])
Cat, Dog = (defstruct(name, [], tag=True, frozen=True) for name in ("Cat", "Dog"))
LEAVES: dict[Any, list[Any]] = {
    type(None): [None],
    bool: [True],
    int: [1, 2**70],
    float: [0.5],
    str: ["a", "2000-01-01"],
    bytes: [bytes(16)],
    bytearray: [bytearray(16)],
    Decimal: [Decimal(1)],
    UUID: [UUID(int=1)],
    date: [date.min],
    datetime: [datetime(2000, 1, 1, tzinfo=UTC), datetime.min],
    timedelta: [timedelta(1)],
    State: [State.PAID],
    Shifted: [Shifted.PAID],
    Longer: [Longer.CANCELLED],
    Literal[1]: [1],
    Cat: [Cat()],
    Dog: [Dog()],
    list[int]: [[1]],
    tuple[int, ...]: [(1,)],
    dict[str, int]: [{}],
    Any: [1, "a"],
    msgspec.msgpack.Ext: [msgspec.msgpack.Ext(1, b"a")],
    Annotated[int, Meta(ge=2)]: [2],
    Annotated[str, Meta(min_length=2)]: ["ab"],
}


def dictionary(key_type: Any, keys: list[Any]) -> Sample:
    rows = []
    for key in keys:
        with suppress(TypeError):  # it is not hashable
            rows.append({key: 0})
    return dict[key_type, int], rows  # type: ignore[valid-type]


def objects(make: Callable[[Any, Any], Any]) -> Form:
    """Return the form of a class with the attribute `item`. `make` gets the attribute's type and one of its values."""

    def form(kind: Any, values: list[Any]) -> Sample:
        row = make(kind, values[0] if values else None)
        rows = [row(item=each) for each in values]
        with suppress(TypeError):  # it has no default
            rows.append(row())
        return row, rows

    return form


def struct(*fields: Any, **options: Any) -> Any:
    return defstruct("Row", fields, **options)


CONTAINERS: dict[str, Form] = {
    "bare": lambda kind, values: (kind, values),
    "optional": lambda kind, values: (kind | None, [*values, None]),
    "list": lambda kind, values: (list[kind], [[each] for each in values]),  # type: ignore[valid-type]
    "tuple": lambda kind, values: (tuple[kind, ...], [(each,) for each in values]),  # type: ignore[valid-type]
    "value": lambda kind, values: (dict[str, kind], [{"item": each} for each in values]),  # type: ignore[valid-type]
    "key": dictionary,
    "part of a key": lambda kind, values: dictionary(tuple[kind], [(each,) for each in values]),  # type: ignore[valid-type]
}
OBJECTS: dict[str, Form] = {
    "Struct": objects(lambda kind, _: struct(("item", kind))),
    "longer Struct": objects(lambda kind, _: struct(("item", kind), ("added", int, 7))),
    "array": objects(lambda kind, _: struct(("item", kind), array_like=True)),
    "default": objects(lambda kind, value: struct(("item", kind, value))),
    "omitted default": objects(lambda kind, value: struct(("item", kind, value), omit_defaults=True)),
    "omitted None": objects(lambda kind, _: struct(("item", kind, None), omit_defaults=True)),
    "unset": objects(lambda kind, _: struct(("item", kind, msgspec.UNSET))),
    "factory": objects(
        lambda kind, value: make_dataclass("Row", [("item", kind, field(default_factory=lambda: value))])
    ),
    "NamedTuple": objects(lambda kind, _: NamedTuple("Row", [("item", kind)])),
    "TypedDict": objects(lambda kind, _: TypedDict("Row", {"item": kind})),  # type: ignore[operator]
    "partial TypedDict": objects(lambda kind, _: TypedDict("Row", {"item": kind}, total=False)),  # type: ignore[operator]
}
FORMS = CONTAINERS | OBJECTS


def meaning(value: Any) -> Any:
    """Return what an upgrade must preserve of a value: neither its classes nor whether it is mutable."""
    if isinstance(value, Struct) and value.__struct_config__.array_like:
        return meaning(msgspec.structs.astuple(value))
    if isinstance(value, Struct) or is_dataclass(value):
        item = getattr(value, "item", type(value).__name__)
        return meaning({} if item is msgspec.UNSET else {"item": item})
    if isinstance(value, dict):
        return {"entries": [meaning(entry) for entry in value.items()]}
    if isinstance(value, list | tuple):
        return [meaning(each) for each in value]
    if isinstance(value, msgspec.msgpack.Ext):
        return "Ext", value.code, bytes(value.data)
    return value.name if isinstance(value, Enum) else repr(bytes(value) if isinstance(value, bytearray) else value)


def built(leaf: Any, values: list[Any], forms: Sequence[str]) -> tuple[ValueCodec, list[Any]] | None:
    """Return the codec and the values of a leaf inside forms, from the innermost on, or None for an invalid type."""
    try:
        for name in forms:
            leaf, values = FORMS[name](leaf, values)
        return ValueCodec(leaf, "value"), values
    except ConfigurationError, TypeError:  # msgspec refuses some defaults
        return None


def check_upgrade(old_leaf: Any, new_leaf: Any, old_forms: Sequence[str] = (), new_forms: Sequence[str] = ()) -> bool:
    """Return whether an upgrade is accepted, and if so, assert that it preserves the stored values."""
    old, new = built(old_leaf, LEAVES[old_leaf], old_forms), built(new_leaf, LEAVES[old_leaf], new_forms)
    if old is None or new is None or event_differences("value", old[0].layout.shape, new[0].layout.shape):
        return False
    (writer, values), reader = old, new[0]
    for value in values:
        try:
            data = writer.encode(value)
        except TypeError:
            continue
        case = f"{value!r}, from {old_leaf} in {old_forms} to {new_leaf} in {new_forms}"
        try:
            read = reader.decode(data)
        except (TypeError, *DECODE_ERRORS) as error:
            raise AssertionError(f"{error}: {case}") from None
        assert meaning(read) == meaning(writer.decode(data)), f"{read!r} was {case}"
    return True


def accepted_edits() -> list[tuple[Any, Any]]:
    """Check each replacement of a leaf and each added alternative, and return those that are accepted."""
    edits = [(old, new) for old, other in product(LEAVES, repeat=2) for new in (other, old | other)]
    return [edit for edit in dict.fromkeys(edits) if check_upgrade(*edit)]


def test_an_edit_of_a_leaf_preserves_the_values_in_every_container():
    edits = accepted_edits()
    assert sum(check_upgrade(old, new, [form], [form]) for (old, new), form in product(edits, CONTAINERS)) > 1_000


def test_a_replacement_of_a_form_preserves_the_values():
    cases = product([int, Cat, list[int]], FORMS, FORMS)
    assert sum(check_upgrade(leaf, leaf, [old], [new]) for leaf, old, new in cases) > 50


def test_several_edits_of_a_nested_type_preserve_the_values():
    names = st.sampled_from(list(FORMS))
    replacements = [(old, new) for old, new in product(FORMS, repeat=2) if check_upgrade(int, int, [old], [new])]
    layers = st.sampled_from(replacements) | names.map(lambda name: (name, name)) | st.tuples(names, names)

    @given(st.sampled_from(accepted_edits()), st.lists(layers, min_size=1, max_size=3))
    @settings(max_examples=4 * settings().max_examples, suppress_health_check=[HealthCheck.too_slow])
    def search(edit, forms):
        check_upgrade(edit[0], edit[1], [old for old, _ in forms], [new for _, new in forms])

    search()
