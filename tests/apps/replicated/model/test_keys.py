"""Encoded keys have the order of the keys, and ranges of them hold exactly the keys that Python would choose."""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal, localcontext
from enum import Enum, IntEnum
from types import GenericAlias
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from bftkit.apps.replicated.model.keys import KeyCodec, decode_key, encode_value, field_key, shown_key
from bftkit.errors import ConfigurationError

TEXTS = st.lists(st.sampled_from("\x00\x01a\xff\ud800\uffff\U0010ffff"), max_size=3).map("".join)
BYTES = st.lists(st.sampled_from([0, 1, 254, 255]), max_size=3).map(bytes)
EDGES = [sign * (1 << bits) + step for sign in (1, -1) for bits in (0, 8, 16, 64, 1_015) for step in (-1, 0, 1)]
INTEGERS = st.sampled_from(EDGES) | st.integers()
UUIDS = st.sampled_from([0, 1, 255, 1 << 127, (1 << 128) - 1]).map(lambda number: UUID(int=number))
ZONES = st.sampled_from([-86_399, -3_600, 0, 1, 86_399]).map(lambda seconds: timezone(timedelta(seconds=seconds)))
FIRST, LAST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
TIMES = (st.sampled_from([FIRST, LAST]) | st.datetimes(timezones=ZONES)).filter(lambda time: FIRST <= time <= LAST)
MAGNITUDES = ["0", "0.1", "1", "1.01", "1.1", "10", "1E+999999999999999999", "1E-999999999", "9" * 40, "Infinity"]
DECIMALS = st.sampled_from([Decimal(sign + each) for sign in "+-" for each in MAGNITUDES]) | st.decimals(
    allow_nan=False
)
Size = IntEnum("Size", {"LARGE": 300, "SMALL": -1, "MEDIUM": 0})
Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
KINDS = {
    date: st.dates(),
    datetime: TIMES,
    Annotated[datetime, msgspec.Meta(tz=False)]: st.datetimes(),
    Decimal: DECIMALS,
    tuple[Decimal, Size, date]: st.tuples(DECIMALS, st.sampled_from(Size), st.dates()),
    str: TEXTS,
    bytes: BYTES,
    int: INTEGERS,
    UUID: UUIDS,
    tuple[str, int]: st.tuples(TEXTS, INTEGERS),
    tuple[UUID, bytes, str]: st.tuples(UUIDS, BYTES, TEXTS),
    tuple[int, ...]: st.lists(INTEGERS, max_size=3).map(tuple),
    tuple[tuple[bytes, ...], int]: st.tuples(st.lists(BYTES, max_size=2).map(tuple), INTEGERS),
}


def encode_key(field: str, key: Any) -> bytes:
    return field.encode() + b"\x00" + encode_value(key)


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS, ids=str)
@settings(max_examples=settings().max_examples // 4)
@given(data=st.data())
def test_order_ranges_and_round_trip(kind, data):
    codec = KeyCodec("rows", kind, "Shop.rows")
    encoded = {key: codec.encode(key) for key in data.draw(st.lists(KINDS[kind], min_size=4, max_size=10))}
    keys = sorted(encoded)
    assert sorted(encoded.values()) == [encoded[key] for key in keys]
    assert [decode_key(encoded[key]) for key in keys] == [("rows", key) for key in keys]
    assert [codec.decode(encoded[key]) for key in keys] == keys
    assert [encode_key("rows", key) for key in keys] == [encoded[key] for key in keys]

    def within(start=None, stop=None, prefix=None):
        low, high = codec.bounds(start, stop, prefix)
        return [key for key in keys if low <= encoded[key] < high]

    prefixes = [key[:length] for key in keys if isinstance(key, Sequence) for length in range(len(key) + 1)]
    for bound in (*keys, *prefixes):
        assert within(start=bound) == [key for key in keys if key >= bound]
        assert within(stop=bound) == [key for key in keys if key < bound]
    for prefix in prefixes:
        expected = [key for key in keys if key[: len(prefix)] == prefix]
        assert within(prefix=prefix) == expected
        assert within(keys[0], keys[-1], prefix) == [key for key in expected if key != keys[-1]]


def test_a_table_holds_no_row_of_another_field():
    low, high = KeyCodec("a", str, "a").bounds(None, None, None)
    assert low <= encode_key("a", "") < encode_key("a", "\U0010ffff") < high
    assert not any(low <= key < high for key in (field_key("a"), encode_key("ab", ""), encode_key("A", "z")))


@pytest.mark.parametrize(
    ("kind", "key"),
    [
        *((int, key) for key in (True, 1.0, "1", None)),
        *((tuple[int, str], key) for key in ((1,), (1, "a", 2), [1, "a"], ("a", 1))),
        (str, b"a"),
        (date, FIRST),
        (datetime, date.min),
        (Annotated[datetime, msgspec.Meta(tz=True)], FIRST.replace(tzinfo=None)),
        (Decimal, 1.5),
        (Color, "red"),
        (Size, 0),
        (Literal[1, 2], True),
        (Literal["a"], "b"),
        (bytes, bytearray()),
        (UUID, str(UUID(int=1))),
    ],
)
def test_a_key_of_another_type_is_refused(kind, key):
    with pytest.raises(TypeError, match=r"Shop\.rows"):
        KeyCodec("rows", kind, "Shop.rows").encode(key)


@pytest.mark.parametrize("kind", [float, bool, list[int], int | None, tuple[float], Annotated[int, msgspec.Meta(ge=0)]])
def test_other_types_cannot_be_keys(kind):
    with pytest.raises(ConfigurationError, match=r"Shop\.rows"):
        KeyCodec("rows", kind, "Shop.rows")


def test_an_integer_has_no_prefix_and_a_limit():
    codec = KeyCodec("rows", int, "Shop.rows")
    with pytest.raises(TypeError, match="prefix"):
        codec.bounds(None, None, 1)
    with pytest.raises(OverflowError):
        codec.encode(1 << 1_016)


def test_a_row_is_shown_as_a_program_names_it():
    assert (shown_key(encode_key("rows", ("eve", 0))), shown_key(field_key("total"))) == ("rows[('eve', 0)]", "total")


@pytest.mark.parametrize(
    ("key", "decoded"),
    [
        (Decimal("1.2500"), Decimal("1.25")),
        (Decimal("-1E+2"), Decimal(-100)),
        (Decimal("-0E+9"), Decimal(0)),
        (Decimal("10E+999999998"), Decimal("1E+999999999")),
        (datetime.fromisoformat("1970-01-01T02:00:01+02:00"), datetime.fromtimestamp(1, UTC)),
        (date(2030, 1, 31), date(2030, 1, 31)),
        (Color.RED, Color.RED),
    ],
)
def test_equal_values_have_one_short_key_in_any_decimal_context(key, decoded):
    codec = KeyCodec("rows", GenericAlias(tuple, (type(key), ...)), "Shop.rows")
    with localcontext(prec=1, Emax=1):
        row = codec.encode((key,))
        assert repr(codec.decode(row)) == repr((decoded,))
    assert row == codec.encode((decoded,))
    assert len(row) < 30


def test_naive_times_sort_before_aware_times():
    assert encode_key("rows", LAST.replace(tzinfo=None)) < encode_key("rows", FIRST)


@pytest.mark.parametrize(
    "key", [Decimal("NaN"), Decimal("-sNaN1"), FIRST.replace(tzinfo=timezone.max), LAST.replace(tzinfo=timezone.min)]
)
def test_a_key_that_a_scan_could_not_return_is_refused(key):
    with pytest.raises((ValueError, OverflowError), match=r"invalid key for Shop\.rows"):
        KeyCodec("rows", type(key), "Shop.rows").encode(key)


@pytest.mark.parametrize(
    "values",
    [
        [False, True],
        list(map(float, ["-inf", "-2", "-5e-324", "0", "5e-324", "1.5", "inf", "nan"])),
        [Decimal("Infinity"), Decimal("sNaN")],
        sorted(sign * (1 << bits) + step for sign in (1, -1) for bits in (1_016, 9_000) for step in (-1, 0, 1)),
    ],
)
def test_values_that_only_an_index_has_keep_their_order(values):
    encoded = list(map(encode_value, [None, *values]))
    assert sorted(set(encoded)) == encoded


@given(st.sampled_from([b"\x06", b"\x07", b"\x08", b"\x09\x01", b"\x09\x03"]), st.binary(min_size=8, max_size=9))
def test_a_malformed_key_raises_only_the_documented_errors(tag, rest):
    with suppress(ValueError, IndexError, OverflowError):
        assert isinstance(decode_key(b"rows\x00" + tag + rest + b"1\x00\xff")[1], date | Decimal)
