"""The client's rule for answers to a read that is not ordered: when they count, and how long it waits."""

from bftkit.app.execution.requests import OVERLOADED, Reason
from bftkit.client.admin_messages import AdminResponse
from bftkit.client.equal_answers import AGREEING_MS, DIFFERING_MS, EqualAnswers


def judged(*said: bytes | Reason, heights: tuple[int, ...] = (5, 5, 5, 5), now: int = 0) -> EqualAnswers:
    """Return the judgement of the first responses of four members, to a read that was sent at 0."""
    answers = EqualAnswers(3, 2, 0)
    responses = [
        AdminResponse(1, each, height) if isinstance(each, bytes) else AdminResponse(1, refusal=each)
        for each, height in zip(said, heights, strict=False)
    ]
    answers.update(dict(enumerate(responses)), 4 - len(said), now)
    return answers


def test_only_a_quorum_of_equal_answers_counts():
    assert judged(b"old", b"old").accepted is None, "a liar and a member that lags"
    assert judged(b"old", b"old", b"new").accepted is None
    assert judged(b"old", b"new", b"new", b"new").accepted == AdminResponse(1, b"new", 5)


def test_heights_are_not_compared_and_no_liar_chooses_the_height():
    assert judged(b"a", b"a", b"a", heights=(7, 10**9, 6)).accepted == AdminResponse(1, b"a", 7)
    assert judged(b"a", b"a", b"a", heights=(7, 0, 6)).accepted == AdminResponse(1, b"a", 6)


def test_only_refusals_for_good_are_answers():
    assert judged(*[OVERLOADED] * 3).accepted is None
    assert judged(*[Reason.invalid("too long")] * 3).accepted == AdminResponse(1, refusal=Reason.invalid("too long"))


def test_the_read_is_ordered_at_once_when_no_quorum_can_agree():
    assert judged(b"a", b"b", b"c", now=4).gives_up_at == 4
    assert judged(OVERLOADED, OVERLOADED, now=4).gives_up_at == 4


def test_a_slow_query_is_not_given_up_because_it_is_slow():
    assert judged(b"a lie at once", now=1).gives_up_at is None
    assert judged(b"a", b"a", now=2_000).gives_up_at == 2_000 + AGREEING_MS


def test_a_silent_member_is_not_waited_for_long():
    assert judged(b"a", b"a", b"b", now=2).gives_up_at == 6 + DIFFERING_MS
