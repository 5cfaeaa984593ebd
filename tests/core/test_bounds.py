"""Which types count as bounded."""

from typing import Annotated, Any

import msgspec
import pytest
from msgspec import Meta
from msgspec.structs import replace

from bftkit.core.bounds import (
    MAX_POWER,
    Digest,
    Integer,
    Name,
    Number,
    Power,
    Text,
    clipped,
    unbounded_fields,
)
from bftkit.core.ids import canonical
from bftkit.core.log import BlockRef
from bftkit.plugins import load_engine
from tests.decoding import decoding_problem

SHORT = Meta(max_length=2)


class Chain(msgspec.Struct, forbid_unknown_fields=True):
    parent: Chain | None


class Lenient(msgspec.Struct):
    view: Number


def message_with(annotation):
    return msgspec.defstruct("Vote", [("field", annotation)], array_like=True, forbid_unknown_fields=True, tag=True)


@pytest.mark.parametrize(
    "annotation",
    [
        *(int, bytes, str, float, Any, msgspec.Raw, Chain, Lenient, int | None, tuple[Number, int], tuple[Number, ...]),
        *(Annotated[int, Meta(ge=0)], Annotated[int, Meta(le=9)], Annotated[int, Meta(ge=0, le=2**63 - 1)]),
        *(Annotated[int, Meta(ge=0, le=MAX_POWER)], Annotated[int, Meta(ge=1, le=MAX_POWER + 1)]),
        *(Annotated[list[bytes], SHORT], Annotated[dict[str, Number], SHORT], Annotated[int, Meta(description="")]),
    ],
    ids=str,
)
def test_an_engine_with_an_unbounded_field_is_refused(annotation):
    assert len(unbounded_fields(message_with(annotation))) == 1
    with pytest.raises(
        ValueError, match=r"unbounded message fields in engine raft: (Vote\.field|Chain\.parent|Lenient)"
    ):
        replace(load_engine("raft"), messages=message_with(annotation))


@pytest.mark.parametrize(
    "annotation", [bool, Power, Integer | None, tuple[Digest, BlockRef], Annotated[list[Name], SHORT]]
)
def test_bounded_types_pass(annotation):
    assert unbounded_fields(message_with(annotation)) == []


def test_any_string_can_be_clipped_to_a_text():
    assert msgspec.msgpack.decode(canonical(clipped("é\ud800" * 5_000)), type=Text).startswith("é?é")


@pytest.mark.parametrize(("power", "is_valid"), [(0, False), (1, True), (2**60, True), (2**60 + 1, False)])
def test_a_power_is_between_one_and_the_maximum_total(power, is_valid):
    assert (decoding_problem(message_with(Power)(power)) is None) is is_valid
