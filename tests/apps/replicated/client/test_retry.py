"""The retry rule, without any I/O."""

import itertools
import math

import pytest

from bftkit.apps.replicated import Call
from bftkit.apps.replicated.client.retry import Failure, Retry, Route, failure_of
from bftkit.apps.replicated.http.problems import Problem, ProblemCode, problem_of
from bftkit.errors import (
    BlockPruned,
    CallConflict,
    CallExpired,
    ConfigurationError,
    NotAccepted,
    NotReady,
    OutcomeUnknown,
    QuotaExceeded,
    Rejected,
    TransactionRejected,
)

CALL = Call("", "lane", 1, 60_000, b"command")
CODES = [each.name.lower() for each in ProblemCode] + ["unreached", "lost", "foreign", "wrong_chain", "closed", "new"]
IN_DOUBT = ["lost", "defect", "not_ready", "outcome_unknown", "foreign", "new"]


def outcome(codes, call=CALL, nodes="ab", **options):
    """Fail the attempts with the codes, and then let the timeout expire. Return the error and the nodes tried."""
    retry, tried = Retry(Route(tuple(nodes)), 0, 10, call, **options), ""
    try:
        for code in codes:
            tried += retry.next_attempt(0).url
            retry.failed(Failure(code, "detail"))
        retry.next_attempt(10)
    except Exception as error:
        return error, tried
    raise AssertionError("the timeout has not ended the request")


def test_after_a_possible_delivery_every_failure_is_an_unknown_outcome():
    for first, *later in itertools.product(IN_DOUBT, CODES, CODES):
        error, _ = outcome([first, *later])
        assert isinstance(error, OutcomeUnknown), (first, later)
        assert error.call is CALL


def test_a_request_that_no_node_has_accepted_is_never_in_doubt():
    assert type(outcome(["busy", "unreached", "busy"])[0]) is NotReady
    error, tried = outcome(["not_accepted"] * 9)
    assert (type(error), tried) == (NotAccepted, "ab")
    assert outcome(["lost", *["not_accepted"] * 4])[1] == "ababa"  # one of them may have the result


def test_a_problem_describes_only_its_own_attempt():
    repeated = OutcomeUnknown("an earlier attempt may have run", CALL)
    assert problem_of(repeated).code is ProblemCode.OUTCOME_UNKNOWN
    repeated.__cause__ = NotAccepted("overloaded")
    assert problem_of(repeated).code is ProblemCode.NOT_ACCEPTED


def test_a_timeout_names_the_lack_of_a_quorum_as_a_possible_cause():
    for call in (CALL, None):
        assert "may lack a quorum (see /readyz)" in str(outcome(["lost"], call)[0])


def test_a_repeated_call_is_in_doubt_from_the_start():
    for codes in [(), *itertools.product(set(CODES) - {"conflict"}, repeat=2)]:
        assert isinstance(outcome(codes, is_repeat=True)[0], OutcomeUnknown), codes
    assert type(outcome(["unreached", "conflict"], is_repeat=True)[0]) is CallConflict
    assert type(outcome(["lost", "conflict"], is_repeat=True)[0].__cause__) is CallConflict


def test_a_call_that_no_node_has_received_gets_the_precise_error():
    kinds = {
        "unreached": NotReady,
        "unauthorized": ConfigurationError,
        "not_found": Rejected,
        "malformed": ValueError,
        "transaction_rejected": TransactionRejected,
        "expired": CallExpired,
        "quota": QuotaExceeded,
    }
    assert {code: type(outcome(["unreached", code, code])[0]) for code in kinds} == kinds
    assert (outcome(["closed"])[0].is_final, outcome(["unreached"])[0].is_final) == (True, False)


def test_neither_a_query_nor_a_request_for_the_status_leaves_a_doubt():
    assert type(outcome(IN_DOUBT, None)[0]) is NotReady
    retry = Retry(Route(("a",)), 0, 10, CALL)
    retry.failed(Failure("lost", ""), has_call=False)
    assert not retry.is_in_doubt


def test_only_a_refusal_that_depends_on_the_node_goes_to_the_next_node():
    assert outcome(["lost", "busy", "not_ready", "outcome_unknown"], nodes="abc")[1] == "abca"
    assert [outcome([code] * 5)[1] for code in ("quota", "expired", "conflict")] == ["a"] * 3
    error, tried = outcome(["pruned"] * 5, None, "abc")
    assert (type(error), tried) == (BlockPruned, "abc")
    error, tried = outcome(["forbidden", "unreached"] * 5, None)
    assert (type(error), tried) == (ConfigurationError, "aba")


def test_a_hung_node_leaves_time_for_the_others():
    retry, now, tried = Retry(Route(tuple("abc")), 0, 9, CALL), 0, ""
    while now < 9:
        attempt = retry.next_attempt(now)
        now, tried = now + attempt.pause_s + attempt.timeout_s, tried + attempt.url
        retry.failed(Failure("lost", ""))
    assert (now, tried) == (9, "abc")
    assert Retry(Route(("a",)), 0, math.inf).next_attempt(0).timeout_s < 60


def test_later_requests_start_at_the_next_node_however_many_have_failed():
    route = Route(tuple("abc"))
    slow, quick = Retry(route, 0, 10), Retry(route, 0, 10)
    quick.failed(Failure("lost", ""))
    assert Retry(route, 0, 10).next_attempt(0).url == "b"
    quick.failed(Failure("lost", ""))
    slow.failed(Failure("lost", ""))
    assert Retry(route, 0, 10).next_attempt(0).url == "c"


def test_there_is_a_bounded_pause_after_each_round():
    retry, pauses = Retry(Route(("a", "b")), 0, math.inf), []
    for _ in range(5_000):
        retry.failed(Failure("unreached", ""))
        pauses.append(retry.next_attempt(0).pause_s)
    assert set(pauses[::2]) == {0}
    assert 0 < pauses[1] < pauses[3] < pauses[-1] <= 1


@pytest.mark.parametrize(("status", "code"), [(302, "foreign"), (404, "foreign"), (429, "lost"), (502, "lost")])
def test_a_response_of_a_proxy_is_not_taken_for_a_nodes(status, code):
    assert failure_of(status, b"<html>\xff").code == failure_of(status, b"{}").code == code
    assert failure_of(401, Problem(ProblemCode.UNAUTHORIZED, "why").encode()) == Failure("unauthorized", "why")
