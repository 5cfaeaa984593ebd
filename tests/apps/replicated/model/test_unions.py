"""A union is either refused when its class is defined, or decodes correctly."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Annotated, Any, NamedTuple, NewType, NotRequired, TypedDict

import pytest
from msgspec import Meta, Struct

from bftkit import ConfigurationError, Replicated, Table, command
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.testing import Sandbox

Pair = tuple[int, int]
Digit = Annotated[int, Meta(ge=0, le=9)]
NewDigit = NewType("NewDigit", Digit)
REFUSAL = "cannot combine a fixed-length tuple"


def bound(name: str) -> Meta:
    arguments: dict[str, Any] = {name: 2}
    return Meta(**arguments)


OTHERS: list[Any] = [
    *(Annotated[kind, bound(name)] for kind in (int, float) for name in ("ge", "gt", "le", "lt", "multiple_of")),
    *(Annotated[kind, bound(name)] for kind in (str, bytes, dict) for name in ("min_length", "max_length")),
    Annotated[str, Meta(pattern="^a")],
    Annotated[datetime, Meta(tz=True)],
    Annotated[int, Meta(description="no bounds")],
    dict[str, Digit],
]


class Point(NamedTuple):
    x: int
    y: int


@dataclass
class Place:
    at: Pair | Digit


class Entry(TypedDict):
    at: NotRequired[Pair | Digit]


class Box[T](Struct):
    content: T | Pair


class DigitBox(Box[Digit]):
    pass


def test_each_accepted_union_reads_its_tuple_back():
    accepted = 0
    for other in OTHERS:
        assert ValueCodec(Point | other, "value").decode(b"\x92\x01\x02") == Point(1, 2)
        with suppress(ConfigurationError):
            assert ValueCodec(Pair | other, "value").decode(b"\x92\x01\x02") == (1, 2)
            accepted += 1
    assert accepted == 4


@pytest.mark.parametrize(
    "annotation",
    [
        Pair | Digit,
        Pair | NewDigit,
        tuple[()] | Digit,
        Annotated[Pair | None, Meta(title="pair")] | Digit,
        list[dict[str, Pair | Digit]],
        Place,
        Entry,
        Box[Digit],
        DigitBox,
    ],
    ids=str,
)
def test_the_union_is_refused_wherever_it_is_nested(annotation):
    with pytest.raises(ConfigurationError, match=REFUSAL):
        ValueCodec(annotation, "value")


def test_a_generic_class_is_judged_with_its_arguments():
    assert ValueCodec(Box[int], "value").decode(b"\x81\xa7content\x92\x01\x02") == Box((1, 2))


def test_the_union_is_refused_behind_an_alias():
    type Either[T] = T | Pair
    with pytest.raises(ConfigurationError, match=REFUSAL):
        ValueCodec(Either[Digit], "value")


def test_the_limit_on_the_keys_of_an_argument_counts_as_a_bound():
    with pytest.raises(ConfigurationError, match=REFUSAL):

        class Map(Replicated):
            @command
            def mark(self, at: Pair | dict[int, int]) -> None: ...

        Sandbox(Map())


def test_the_union_is_refused_as_the_key_of_a_table():
    with pytest.raises(ConfigurationError, match=REFUSAL):

        class Map(Replicated):
            places: Table[Pair | Digit, str]

        Sandbox(Map())
