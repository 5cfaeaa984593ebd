"""If a union may gain a type, then the new version reads all stored values as the old one did."""

from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import IntEnum
from itertools import permutations
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec

from bftkit import ConfigurationError
from bftkit.apps.replicated.model.schema import event_differences
from bftkit.apps.replicated.model.values import ValueCodec

Level = IntEnum("Level", ["LOW"])
Cat = msgspec.defstruct("Cat", [], tag=True)
VALUES = [None, 1, 2**70, 0.5, "a", bytes(16), Decimal(1), UUID(int=1), date.min, Level.LOW, Cat(), [1], {}]
CONSTRAINED: list[Any] = [
    Annotated[int, msgspec.Meta(ge=2)],
    Annotated[float, msgspec.Meta(ge=2)],
    Annotated[str, msgspec.Meta(min_length=2)],
    Annotated[bytes, msgspec.Meta(max_length=2)],
]
TYPES: list[Any] = [*dict.fromkeys(map(type, VALUES)), Any, Literal[1], msgspec.msgpack.Ext, *CONSTRAINED]


def stored(writer: ValueCodec, reader: ValueCodec, value: Any) -> str:
    try:
        return repr(reader.decode(writer.encode(value)))
    except TypeError:
        return "refused"


def test_an_accepted_alternative_changes_no_value():
    accepted = 0
    for first, added in permutations(TYPES, 2):
        with suppress(ConfigurationError):  # an ambiguous union
            old, new = ValueCodec(first, "old"), ValueCodec(first | added, "new")
            if not event_differences("value", old.layout.shape, new.layout.shape):
                accepted += 1
                assert [stored(old, old, each) for each in VALUES] == [stored(old, new, each) for each in VALUES], (
                    first,
                    added,
                )
    assert accepted > 100
