"""How many matching replies a client needs."""

import pytest

from bftkit.app.execution.requests import OVERLOADED, Busy, Reason, RefusalCode
from bftkit.client.reply_quorum import (
    DIGEST_BYTES,
    has_refusal_quorum,
    has_reply_quorum,
    is_disputed,
    refusal_reason,
    reply_digest,
)
from bftkit.core.quorum import FaultModel, Quorum

BYZANTINE, CRASH = Quorum.of(FaultModel.BYZANTINE, 4), Quorum.of(FaultModel.CRASH, 3)


@pytest.mark.parametrize(
    ("quorum", "replies", "accepted"),
    [
        (BYZANTINE, {0: b"a"}, False),
        (BYZANTINE, {0: b"a", 1: b"b", 2: b"c"}, False),
        (BYZANTINE, {0: b"a", 1: b"b", 2: b"a"}, True),
        (CRASH, {0: b"a", 1: b"b"}, True),
    ],
)
def test_f_plus_one_equal_replies_are_accepted(quorum, replies, accepted):
    assert has_reply_quorum(replies, b"a", quorum) is accepted


def test_f_plus_one_final_refusals_count_with_different_reasons():
    final = Busy((0, 0), 1, Reason.invalid("too long"))
    temporary = Busy((0, 0), 1, Reason(RefusalCode.OVERLOADED, "in other words"), 100)
    assert not has_refusal_quorum({0: final, 1: temporary, 2: temporary}, BYZANTINE)
    assert has_refusal_quorum({0: final, 1: Busy((0, 0), 1, Reason.invalid("malformed"), 0)}, BYZANTINE)
    assert refusal_reason({0: final, 1: temporary, 2: final}) == OVERLOADED
    assert refusal_reason({0: final}) == final.reason


def test_long_replies_are_compared_by_a_digest():
    """None equals a short reply, which would be one that a Byzantine replica can choose."""
    payloads = [b"a" * 1_000_000, b"b" * 1_000_000, b"a" * DIGEST_BYTES, b"a" * (DIGEST_BYTES - 1), b"a"]
    digests = [reply_digest(payload) for payload in payloads]
    assert len(set(digests)) == len(payloads)
    assert [len(digest) for digest in digests] == [DIGEST_BYTES] * 3 + [DIGEST_BYTES - 1, 1]
    assert reply_digest(memoryview(payloads[0])) == digests[0]


@pytest.mark.parametrize(
    ("replies", "disputed"),
    [("", False), ("a", False), ("ab", False), ("abc", True), ("aab", False), ("aabb", True), ("aaab", False)],
)
def test_one_byzantine_replica_does_not_make_results_disputed(replies, disputed):
    assert is_disputed(dict(enumerate(replies)), Quorum.of(FaultModel.BYZANTINE, 4)) is disputed
