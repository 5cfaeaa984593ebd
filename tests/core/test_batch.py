"""A peer's references to batches are checked, and have a bounded size."""

from typing import Any

import msgspec

from bftkit.core.batch import REF_BYTES, BatchRef, ref_problem, refs_problem
from bftkit.core.bounds import MAX_PAYLOAD_BYTES
from bftkit.core.ids import canonical
from tests.decoding import OUT_OF_BOUNDS, decoding_problem


def test_a_reference_of_a_peer_is_checked():
    ref = BatchRef(bytes(32), 1, 1, 4)
    wrong: list[tuple[dict[str, Any], str]] = [
        ({"digest": bytes(169)}, OUT_OF_BOUNDS),
        ({"origin": 4}, "origin"),
        ({"origin": -1}, OUT_OF_BOUNDS),
        ({"count": -1}, OUT_OF_BOUNDS),
        ({"size": 0}, "empty"),
        ({"size": 101}, "too large"),
        ({"content": bytes(33)}, OUT_OF_BOUNDS),
        ({"count": 2**32}, OUT_OF_BOUNDS),
        ({"number": -1}, OUT_OF_BOUNDS),
        ({"number": 2**63}, OUT_OF_BOUNDS),
    ]
    assert ref_problem(ref, 4, 100) is None
    for fields, words in wrong:
        changed = msgspec.structs.replace(ref, **fields)
        problem = decoding_problem(changed) or ref_problem(changed, 4, 100)
        assert problem is not None
        assert words in problem


def test_the_references_of_a_message_are_checked_together():
    one, other = (BatchRef(name * 32, 1, 1, 4) for name in (b"x", b"y"))
    assert refs_problem("a proposal", (), 0, 4, 100) is None
    assert refs_problem("a proposal", (one, other), 2, 4, 100) is None
    assert (
        refs_problem("an entry", (one, other), 1, 4, 100) == "an entry refers to too many batches: 2, the maximum is 1"
    )
    assert refs_problem("a block", (one, one), 2, 4, 100) == "a block refers to the same batch twice"
    bad = msgspec.structs.replace(other, origin=9)
    assert refs_problem("a block", (one, bad), 2, 4, 100) == ref_problem(bad, 4, 100)


def test_the_longest_reference_that_a_peer_can_send_has_at_most_the_stated_length():
    longest = BatchRef(bytes(32), 65_535, 2**32 - 1, MAX_PAYLOAD_BYTES, 2**63 - 1, bytes(32))
    assert ref_problem(longest, 65_536, MAX_PAYLOAD_BYTES) is None
    assert len(canonical(longest)) <= REF_BYTES
