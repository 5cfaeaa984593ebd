"""Batches: the digest covers header and blob, and the reference describes both correctly."""

from typing import Any

import msgspec
import pytest
from hypothesis import given, strategies as st

from bftkit.core.batch import (
    MAX_TIME_MS,
    REF_BYTES,
    BatchHeader,
    BatchRef,
    SignedReading,
    array_header,
    make_batch,
    matches_digest,
    parse_body,
    ref_problem,
    refs_problem,
    request_count,
)
from bftkit.core.ids import canonical
from bftkit.core.limits import HIGHEST
from tests.decoding import OUT_OF_BOUNDS, decoding_problem

blobs = st.lists(st.binary(max_size=20), min_size=1, max_size=30)


@given(blobs, st.integers(0, 6), st.booleans())
def test_a_body_opens_to_the_reference_it_was_made_with(items, origin, control):
    body = make_batch(3, origin, [canonical(item) for item in items], len(items), control=control)
    opened = parse_body(body.header, body.blob)
    assert opened.ref == body.ref
    assert body.ref.size == len(body.blob)
    assert msgspec.msgpack.decode(body.blob, type=list[bytes]) == items
    assert ref_problem(body.ref, 7, len(body.blob)) is None


@given(blobs)
def test_every_change_of_a_body_changes_its_digest(items):
    envelopes = [canonical(item) for item in items]
    body = make_batch(3, 1, envelopes, len(items))
    others = [
        make_batch(4, 1, envelopes, len(items)),
        make_batch(3, 2, envelopes, len(items)),
        make_batch(3, 1, envelopes, len(items) + 1),
        make_batch(3, 1, envelopes, len(items), control=True),
        make_batch(3, 1, envelopes, len(items), number=2),
        make_batch(3, 1, envelopes, len(items), signer=(b"domain", lambda statement: bytes(64))),
        make_batch(3, 1, [*envelopes, canonical(b"")], len(items)),
    ]
    assert len({one.ref.digest for one in [body, *others]}) == 8


@pytest.mark.parametrize("length", [0, 1, 15, 16, 65_535, 65_536, 1 << 20])
def test_the_header_of_an_array_is_msgpack(length):
    data = array_header(length) + b"\xc0" * length
    assert len(msgspec.msgpack.decode(data)) == length


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"\xc1",
        canonical([1, 2]),
        canonical(BatchHeader(0, 0, 1))[:-1],
        canonical(BatchHeader(0, -1, 1)),
        canonical(BatchHeader(0, 0, -1)),
        canonical(BatchHeader(-1, 0, 1)),
        canonical(BatchHeader(0, 0, 1, number=-1)),
        canonical(BatchHeader(0, 0, 1, signature=bytes(169))),
        canonical(BatchHeader(0, 0, 1, readings=(SignedReading(0, 1, bytes(169)),))),
        canonical(BatchHeader(0, 0, 1, readings=(SignedReading(0, 0, bytes(64)),))),
        canonical(BatchHeader(0, 0, 1, readings=(SignedReading(0, MAX_TIME_MS + 1, bytes(64)),))),
        b"\x94\xcd\x00\x00\x00\x01\xc2",
    ],
)
def test_a_header_that_is_not_canonical_or_absurd_is_refused(header):
    with pytest.raises(ValueError, match="batch header"):
        parse_body(header, b"\x90")


def test_the_time_of_a_batch_is_the_least_of_its_readings():
    readings = tuple(SignedReading(signer, time_ms, bytes(64)) for signer, time_ms in enumerate((70, 50, 60)))
    body = make_batch(0, 1, [], 0, readings=readings)
    assert parse_body(body.header, body.blob).ref.time_ms == body.ref.time_ms == 50
    assert make_batch(0, 1, [], 0).ref.time_ms == 0


def test_a_reference_of_a_peer_is_checked():
    ref = make_batch(0, 1, [canonical(b"x")], 1).ref
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"digest": bytes(169)}, OUT_OF_BOUNDS),
        ({"origin": 4}, "origin"),
        ({"origin": -1}, OUT_OF_BOUNDS),
        ({"count": -1}, OUT_OF_BOUNDS),
        ({"size": 0}, "empty"),
        ({"size": 101}, "too large"),
        ({"content": bytes(33)}, OUT_OF_BOUNDS),
        ({"count": 2**32}, OUT_OF_BOUNDS),
        ({"epoch": -1}, OUT_OF_BOUNDS),
        ({"epoch": 2**32}, OUT_OF_BOUNDS),
        ({"number": -1}, OUT_OF_BOUNDS),
        ({"number": 2**63}, OUT_OF_BOUNDS),
        ({"time_ms": -1}, OUT_OF_BOUNDS),
        ({"time_ms": MAX_TIME_MS + 1}, OUT_OF_BOUNDS),
    ]
    assert ref_problem(ref, 4, 100) is None
    for fields, words in wrong:
        changed = msgspec.structs.replace(ref, **fields)
        problem = decoding_problem(changed) or ref_problem(changed, 4, 100)
        assert problem is not None
        assert words in problem


def test_the_references_of_a_message_are_checked_together():
    one, other = (make_batch(0, 1, [canonical(name)], 1).ref for name in (b"x", b"y"))
    assert refs_problem("a proposal", (), 0, 4, 100) is None
    assert refs_problem("a proposal", (one, other), 2, 4, 100) is None
    assert (
        refs_problem("an entry", (one, other), 1, 4, 100) == "an entry refers to too many batches: 2, the maximum is 1"
    )
    assert refs_problem("a block", (one, one), 2, 4, 100) == "a block refers to the same batch twice"
    bad = msgspec.structs.replace(other, origin=9)
    assert refs_problem("a block", (one, bad), 2, 4, 100) == ref_problem(bad, 4, 100)


@pytest.mark.parametrize("count", [1, 15, 16, 255, 256, 1_024])
def test_the_requests_of_a_batch_are_counted_without_decoding_them(count):
    assert request_count(make_batch(0, 0, [b"\x01"] * count, count).blob) == count
    assert request_count(b"\xdd" + count.to_bytes(4, "big")) == count, "a decoder accepts this, too"


def test_the_longest_reference_that_a_peer_can_send_has_at_most_the_stated_length():
    longest = BatchRef(bytes(32), 65_535, 2**32 - 1, HIGHEST["max_batch_bytes"], True, 2**32 - 1, 2**63 - 1, bytes(32))
    longest = msgspec.structs.replace(longest, time_ms=MAX_TIME_MS)
    assert ref_problem(longest, 65_536, HIGHEST["max_batch_bytes"]) is None
    assert len(canonical(longest)) <= REF_BYTES


@pytest.mark.parametrize("field", BatchRef.__struct_fields__)
def test_the_digest_of_a_reference_covers_each_of_its_fields(field):
    ref, readings = make_batch(0, 1, [b"x"], 1).ref, (SignedReading(0, 5, bytes(64)),)
    other = make_batch(1, 2, [b"xy"], 2, control=True, reads=True, number=2, readings=readings).ref
    assert matches_digest(ref)
    assert not matches_digest(msgspec.structs.replace(ref, **{field: getattr(other, field)}))
