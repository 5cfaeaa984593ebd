"""Every stored value survives JSON, even if a tool reads all numbers as doubles."""

import json
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntFlag
from math import inf, nan
from typing import Annotated, Any, Literal, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.apps.replicated import renamed_from
from bftkit.apps.replicated.export.exact_json import encoded_to_json, from_json
from bftkit.apps.replicated.model.encoding import dump
from bftkit.apps.replicated.model.json_values import parse_json
from bftkit.apps.replicated.model.values import ValueCodec

MOMENT = datetime(2030, 1, 2, 3, 4, 5, 6, tzinfo=UTC)


class Colour(Enum):
    RED = "red"
    ONE = "1"


class Rights(IntFlag):
    READ = 1
    ALL = 1 << 60


class Point(NamedTuple):
    x: float
    label: bytes = b"p"


class Cat(msgspec.Struct, tag=True):
    chip: Annotated[bytes, renamed_from("tattoo")] = b"\x01"


class Dog(msgspec.Struct, tag=True):
    chip: int | str


class Packed(msgspec.Struct, tag=7, array_like=True):
    data: bytes


class Escaped(msgspec.Struct):
    number: bytes = msgspec.field(name="$int")


class Loose(TypedDict, total=False):
    at: datetime


@dataclass
class Owner:
    wealth: int
    since: datetime
    pets: list[Cat | Dog] = field(default_factory=list)


def through_doubles(text):
    """Rewrite JSON as jq 1.6 and JavaScript do: numbers are doubles, and whole numbers have no fraction."""

    def number(digits):
        return int(Decimal(repr(near))) if (near := float(digits)).is_integer() else near

    return json.dumps(json.loads(text, parse_int=number, parse_float=number))


def check_round_trip(annotation, values):
    codec = ValueCodec(annotation, "value")
    for data in map(codec.encode, values):
        text = msgspec.json.encode(encoded_to_json(data, codec.layout.shape))
        for each in (text, through_doubles(text)):
            assert codec.encode(codec.decode(dump(from_json(parse_json(each), codec.layout.shape)))) == data, each


@pytest.mark.parametrize(
    ("annotation", "values"),
    [
        (int, [0, -(2**53), 2**53 + 1, 2**64, -(10**5_000)]),
        (float, [1.0, -0.0, 0.1, 1e23, 1e308, 5e-324, inf, -inf, nan]),
        (int | float | str | bool | None, [1, 1.0, "1", 2**60, str(2**60), 2.0**60, nan, "NaN", True, None]),
        (int | float | bytes, [10**19, b"\xd7m\xf8", inf]),
        (Decimal | Rights, [Rights.READ, Decimal(1)]),
        (Decimal, [Decimal("1.10"), Decimal("-0"), Decimal("1E+400"), Decimal("NaN")]),
        (Decimal | int | float, [Decimal(5), 5, 2**60, 0.5, 5.0]),
        (datetime, [MOMENT, MOMENT.replace(tzinfo=None), datetime.max.replace(tzinfo=UTC)]),
        (tuple[date, time, timedelta, UUID], [(date.min, MOMENT.timetz(), timedelta(-1, 1, 1), UUID(int=5))]),
        (bytearray, [bytearray(b"\xff")]),
        (Colour | int, [Colour.ONE, 1]),
        (Rights, [Rights.READ | Rights.ALL]),
        (Literal[1, "1"] | float, [1, "1", 1.0]),
        (dict[int, bytes], [{2: b"", 1: b"a", 2**70: b"b"}]),
        (dict[int | str, int], [{1: 1, "1": 2}, {"1": 2}, {2**60: 1}]),
        (dict[tuple[bytes, int], int], [{}, {(b"a", number): 1 for number in range(300)}]),
        (dict[float | bool | None, int], [{0.5: 1, True: 2, None: 3}, {inf: 1}]),
        (dict[datetime, dict[bytes, int]], [{MOMENT: {b"a": 1}}]),
        (dict[str, str], [{"$int": "5"}, {"$map": "x"}, {"b": "", "a": "\n\u2028"}]),
        (Owner, [Owner(1, MOMENT), Owner(2**80, MOMENT, [Cat(), Cat(b"x"), Dog(2**60), Dog("7")])]),
        (tuple[Point, Packed, Escaped], [(Point(1.0), Packed(b"a"), Escaped(b"b"))]),
        (Loose, [{}, {"at": MOMENT}]),
        (msgspec.Raw, [msgspec.Raw(b"\xcc\x01")]),
        (list[msgspec.msgpack.Ext], [[msgspec.msgpack.Ext(9, b"x")]]),
    ],
)
def test_typed_values_keep_their_bytes(annotation, values):
    check_round_trip(annotation, values)


_KEYS = st.none() | st.integers() | st.text() | st.binary() | st.sampled_from(["$map", "$bytes"])
_SCALARS = _KEYS | st.booleans() | st.floats() | st.just(MOMENT)


@given(st.recursive(_SCALARS, lambda inner: st.lists(inner) | st.dictionaries(_KEYS, inner), max_leaves=8))
@pytest.mark.full
def test_untyped_values_keep_their_bytes(value):
    check_round_trip(Any, [value])


def test_typed_values_need_no_escapes_and_show_their_defaults():
    codec = ValueCodec(Owner, "value")
    assert encoded_to_json(codec.encode(Owner(2**60, MOMENT, [Cat()])), codec.layout.shape) == {
        "wealth": str(2**60),
        "since": "2030-01-02T03:04:05.000006Z",
        "pets": [{"type": "Cat", "tattoo": "01"}],
    }


@pytest.mark.parametrize(
    ("annotation", "value", "words"),
    [
        (Cat, {"name": "Tom"}, "unknown field `name`"),
        (Packed, [7, "", 1], "too many items"),
        (dict[Decimal, int], {"1.0": 1, "1.00": 2}, "Duplicate key"),
        (Any, {"$map": [[1, 1], [1, 2]]}, "Duplicate key"),
        (Any, {"$map": [1]}, "Invalid"),
        (Any, {"$msgpack": "0101"}, "trailing"),
    ],
)
def test_lossy_input_is_refused(annotation, value, words):
    with pytest.raises(ValueError, match=words):
        from_json(value, ValueCodec(annotation, "value").layout.shape)


@pytest.mark.parametrize("bits", ["fff8000000000000", "7ff8000000000001", "7ff0000000000001"])
def test_all_nans_are_stored_alike_because_their_bits_depend_on_the_cpu(bits):
    value = msgspec.msgpack.decode(bytes.fromhex(f"cb{bits}"))
    lookalike = bytes.fromhex(f"cb{bits}")
    for kind, make in (
        (float, lambda number: number),
        (Point, lambda number: Point(number, lookalike)),
        (Any, lambda number: [lookalike, -inf, 2**70, {number: number}]),
    ):
        assert ValueCodec(kind, "value").encode(make(value)) == dump(make(nan))
    check_round_trip(Any, [value, [2**70, value]])
    check_round_trip(dict[float, float], [{value: value}])
