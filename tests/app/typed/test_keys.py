"""Encoded keys have the order of the keys, and ranges of them hold exactly the keys that Python would choose."""

from typing import Annotated
from uuid import UUID

import msgspec
import pytest
from hypothesis import given, settings, strategies as st

from bftkit.app.typed.keys import KeyCodec, decode_key, encode_key, field_key, shown_key
from bftkit.errors import ConfigurationError

TEXTS = st.lists(st.sampled_from("\x00\x01a\xff\ud800\uffff\U0010ffff"), max_size=3).map("".join)
BYTES = st.lists(st.sampled_from([0, 1, 254, 255]), max_size=3).map(bytes)
EDGES = [sign * (1 << bits) + step for sign in (1, -1) for bits in (0, 8, 16, 64, 1_015) for step in (-1, 0, 1)]
INTEGERS = st.sampled_from(EDGES) | st.integers()
UUIDS = st.sampled_from([0, 1, 255, 1 << 127, (1 << 128) - 1]).map(lambda number: UUID(int=number))
KINDS = {
    str: TEXTS,
    bytes: BYTES,
    int: INTEGERS,
    UUID: UUIDS,
    tuple[str, int]: st.tuples(TEXTS, INTEGERS),
    tuple[UUID, bytes, str]: st.tuples(UUIDS, BYTES, TEXTS),
    tuple[int, ...]: st.lists(INTEGERS, max_size=3).map(tuple),
    tuple[tuple[bytes, ...], int]: st.tuples(st.lists(BYTES, max_size=2).map(tuple), INTEGERS),
}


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
    assert [encode_key("rows", key) for key in keys] == [encoded[key] for key in keys]

    def within(start=None, stop=None, prefix=None):
        low, high = codec.bounds(start, stop, prefix)
        return [key for key in keys if low <= encoded[key] < high]

    prefixes = [] if kind in (int, UUID) else [key[:length] for key in keys for length in range(len(key) + 1)]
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
