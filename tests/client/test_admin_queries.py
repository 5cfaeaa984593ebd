"""Admin queries of a client: quorum replies, first replies and refusals."""

import math
import sys
from functools import partial
from types import SimpleNamespace

import anyio
import msgspec
import pytest

from bftkit.app.execution.blocks import BlockHeader, BlockSummary
from bftkit.app.execution.requests import OVERLOADED, STILL_READING, Reason, RefusalCode
from bftkit.client import admin_queries
from bftkit.client.admin import STILL_HEARD, ClientAdmin, explanations, status_reports
from bftkit.client.admin_messages import (
    BLOCK_LISTS,
    MAX_SUMMARIES,
    AdminResponse,
    BlockList,
    FindTransaction,
    GetBlocks,
    GetStatus,
    LinearizableQuery,
    StaleQuery,
)
from bftkit.client.admin_queries import QUERY_METER, AdminQueries
from bftkit.client.connector import NO_ANSWER, Reachability
from bftkit.client.status.node_status import Silence, SilentNode
from bftkit.core.bounds import MAX_NAME
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import ClientError
from tests.cli.node_statuses import replica

pytestmark = pytest.mark.anyio

SILENT = object()
STALE, LINEARIZABLE = StaleQuery(b"q"), LinearizableQuery(b"q", 0)


class Later:
    """A replica that cannot answer now."""


NAMES = ("n0", "n1", "n2", "n3")


def make(answers):
    """Return queries and a function that sends one: each replica answers with the next item of its list."""
    queries = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), NAMES)
    sent = []
    replies: list[tuple[int, AdminResponse]] = []

    def send(replica, request):
        sent.append((replica, request))
        row = answers[replica]
        answer = row.pop(0) if len(row) > 1 else row[0]
        if answer is None:
            return False
        if answer is SILENT:
            return True
        if isinstance(answer, Later | Reason):
            reason = Reason.unavailable("not yet") if isinstance(answer, Later) else answer
            replies.append((replica, AdminResponse(request.id, refusal=reason)))
            return True
        body, refusal = (b"", Reason.invalid(answer)) if isinstance(answer, str) else (answer, None)
        replies.append((replica, AdminResponse(request.id, body, refusal=refusal)))
        return True

    async def answer_all():
        while True:
            await anyio.sleep(0)
            while replies:
                queries.on_answer(*replies.pop(0))

    return queries, send, answer_all, sent


async def run(answers, function):
    queries, send, answer_all, sent = make(answers)
    result = None
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(answer_all)
        try:
            result = await function(queries, send)
        except ClientError as error:
            result = error
        tasks.cancel_scope.cancel()
    if isinstance(result, ClientError):
        raise result
    return result, sent


async def test_f_plus_one_equal_answers_are_returned():
    answers = [[b"new"], [b"lie"], [b"new"], [None]]
    result, sent = await run(answers, _agree)
    assert result == b"new"
    assert [replica for replica, _ in sent] == [0, 1, 2, 3]


async def test_one_answer_is_not_enough_in_a_byzantine_group():
    result, sent = await run([[None], [b"alone"], [None], [None]], partial(_agree, timeout=0.3))
    assert (result, [replica for replica, _ in sent].count(1)) == (SILENT, 1)


async def test_replicas_that_disagree_are_queried_again():
    result, sent = await run([[b"0", b"2"], [b"1", b"2"], [None], [None]], _agree)
    assert result == b"2"
    assert len(sent) == 8


async def test_f_plus_one_refusals_reject_the_request():
    result, _ = await run([["no queries here"], ["no queries here"], [b"x"], [None]], _agree)
    assert result == Reason.invalid("no queries here")


async def test_a_temporary_failure_is_no_refusal():
    result, _ = await run([[Later(), b"a"], [Later()], [b"b", b"a"], [None]], _agree)
    assert result == b"a"
    assert (await run([[Later()]] * 4, partial(_agree, timeout=0.3)))[0] is SILENT


async def test_all_replicas_are_queried_and_missing_answers_are_none():
    async def query_all(queries, send):
        return await queries.ask_all(GetStatus(), send, 5)

    result, _ = await run([[b"a"], [None], [b"c"], ["broken"]], query_all)
    assert [answer.body if answer else None for answer in result] == [b"a", None, b"c", b""]
    assert [answer and answer.refusal for answer in result] == [None, None, None, Reason.invalid("broken")]


async def test_a_frozen_replica_does_not_delay_the_others():
    result, _ = await run(
        [[b"a"], [b"b"], [b"c"], [None]], lambda queries, send: queries.ask_all(GetStatus(), send, math.inf)
    )
    assert [answer and answer.body for answer in result] == [b"a", b"b", b"c", None]


async def test_a_query_does_not_wait_for_disconnected_replicas():
    queries = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), NAMES)
    result = []

    async def ask_each():
        result.extend(await queries.ask_all(GetStatus(), lambda replica, request: True, 60))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ask_each)
        await anyio.wait_all_tasks_blocked()
        for replica in range(4):
            queries.on_down(replica)
    assert result == [None] * 4


async def _agree(queries, send, timeout=60.0, query=STALE):
    with anyio.move_on_after(timeout):
        answer = await queries.equal_reply(query, send, [].append)
        return answer and (answer.refusal or answer.body)
    return SILENT


async def test_a_linearizable_read_needs_a_quorum_and_is_sent_once():
    linearizable = partial(_agree, query=LINEARIZABLE)
    assert (await run([[b"a"], [b"a"], [SILENT], [b"a"]], linearizable))[0] == b"a"
    for others in ([[b"b"], [SILENT]], [[None], [Later()]]):
        result, sent = await run([[b"a"], [b"a"], *others], linearizable)
        assert (result, len(sent)) == (None, 4)


async def test_overloaded_replicas_are_asked_again_and_one_liar_cannot_keep_a_read_from_being_ordered():
    linearizable = partial(_agree, query=LINEARIZABLE)
    result, sent = await run([[b"a"], [b"a"], [OVERLOADED, b"a"], [OVERLOADED]], linearizable)
    assert (result, [replica for replica, _ in sent]) == (b"a", [0, 1, 2, 3, 2, 3])
    assert (await run([[b"a"], [b"a"], [Later()], [OVERLOADED]], linearizable))[0] is None


async def test_a_stale_read_is_ordered_if_a_quorum_disagrees():
    result, sent = await run([[b"0"], [b"1"], [b"2"], [SILENT]], _agree)
    assert (result, len(sent)) == (None, 4)


async def test_a_replica_that_is_still_reading_keeps_the_read(monkeypatch):
    monkeypatch.setattr(admin_queries, "NEXT_REPLICA_S", 1_000)
    queries, send, _, sent = make([[SILENT]] * 4)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(queries.first_reply, LINEARIZABLE, send, [].append, lambda: True)
        await anyio.wait_all_tasks_blocked()
        ((replica, request),) = sent
        monkeypatch.setattr(admin_queries, "NEXT_REPLICA_S", 1_000_000)
        queries.on_answer(replica, AdminResponse(request.id, refusal=STILL_READING))
        await anyio.wait_all_tasks_blocked()
        assert queries._pending[request.id].timeout_scope.deadline > anyio.current_time() + 10_000
        monkeypatch.setattr(admin_queries, "NEXT_REPLICA_S", 10**9)
        queries.on_piece(replica)
        assert queries._pending[request.id].timeout_scope.deadline > anyio.current_time() + 10**8
        queries.on_answer(replica, AdminResponse(request.id, b"a"))
    assert len(sent) == 1


async def test_a_single_answer_does_not_count_once_the_epoch_has_ended():
    def ask(queries, send):
        return queries.first_reply(LINEARIZABLE, send, [].append, iter([True, False, False]).__next__)

    assert (await run([[b"a"]] * 4, ask))[0] is None


async def first(answers):
    async def query_twice(queries, send):
        queries.prefer_leader(0)
        result = [await queries.first_reply(LINEARIZABLE, send, [].append, lambda: True) for _ in range(2)]
        assert not queries._pending
        return [answer.refusal or answer.body for answer in result]

    return await run(answers, query_twice)


async def test_the_first_reply_is_returned_and_its_replica_is_queried_first_next_time():
    result, sent = await first([[None], [b"a", b"b"], [b"x"], [b"y"]])
    assert result == [b"a", b"b"]
    assert [replica for replica, _ in sent] == [0, 1, 1]


async def test_the_next_replica_is_queried_when_one_is_silent_or_not_ready(monkeypatch):
    monkeypatch.setattr(admin_queries, "NEXT_REPLICA_S", 0.02)
    result, sent = await first([[SILENT], [Later()], [b"a", b"b"], [b"x"]])
    assert result == [b"a", b"b"]
    assert [replica for replica, _ in sent] == [0, 1, 2, 2]


async def test_the_client_pauses_after_all_replicas_refused(monkeypatch):
    monkeypatch.setattr(admin_queries, "RETRY_S", 10.0)
    counted = []

    async def ask_once(queries, send):
        def counting(replica, request):
            counted.append(replica)
            return send(replica, request)

        with anyio.CancelScope() as scope:

            def on_refusal(reason):
                if reason.text == "not yet" and len(counted) == 4:
                    scope.deadline = anyio.current_time() + 0.1

            await queries.first_reply(LINEARIZABLE, counting, on_refusal, lambda: True)

    await run([[Later()]] * 4, ask_once)
    assert sorted(counted) == [0, 1, 2, 3]


async def test_one_final_refusal_suffices_for_a_first_reply():
    result, sent = await first([["no queries here"], [b"a"], [b"a"], [b"a"]])
    assert result == [Reason.invalid("no queries here")] * 2
    assert [replica for replica, _ in sent] == [0, 0]


@pytest.mark.parametrize("body", [b"", b"\xff", b'{"id": "\xff"}', b"7", b"[" * 100_000, b'{"view": 1}', b'{"id": 7}'])
def test_an_undecodable_answer_is_reported_for_its_replica(body):
    status = replica("n0")
    answers = {"n0": AdminResponse(0, msgspec.json.encode(status)), "n1": AdminResponse(0, body)}
    unreadable = "its response is malformed"
    assert status_reports(answers) == [status, SilentNode("n1", unreadable)]
    assert explanations(answers)["n1"] == [f"It does not answer: {unreadable}."]


@pytest.mark.parametrize(
    ("code", "body", "cause", "command"),
    [
        (RefusalCode.STALLED, b"[6,2]", Silence.STALLED, (6, 2)),
        (RefusalCode.STALLED, b"null", Silence.STALLED, None),
        (RefusalCode.STALLED, b"[%s,0]" % (b"9" * 5000), Silence.STALLED, None),
        (RefusalCode.NOT_DIALLED, b"", Silence.NOT_DIALLED, None),
        (RefusalCode.UNAVAILABLE, b"[6,2]", Silence.OTHER, None),
    ],
    ids=["a command", "no command", "a huge height", "not dialled", "another refusal"],
)
def test_the_cause_of_a_missing_status_follows_from_the_code(code, body, cause, command):
    answer = AdminResponse(0, body, refusal=Reason(code, "in any words"))
    assert status_reports({"n0": answer}) == [SilentNode("n0", "in any words", cause, command)]


def test_a_member_cannot_report_in_the_name_of_another():
    answers = {name: AdminResponse(0, msgspec.json.encode(replica("n0"))) for name in ("n0", "n1")}
    assert status_reports(answers) == [replica("n0"), SilentNode("n1", "its status carries another member's name")]


@pytest.mark.parametrize(
    ("n3", "is_heard", "timeout", "error"),
    [
        ("busy", True, 60, None),
        ("connecting", True, 60, None),
        ("hung", True, 0.5, STILL_HEARD),
        ("hung", False, math.inf, NO_ANSWER.text),
        ("hung", "at first", math.inf, NO_ANSWER.text),
    ],
)
async def test_the_status_waits_for_a_replica_that_the_others_hear(monkeypatch, n3, is_heard, timeout, error):
    monkeypatch.setattr(admin_queries, "LAST_REPLIES_S", 0.01)
    names = ("n0", "n1", "n2", "n3")
    queries, ready_at = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), names), anyio.current_time() + 0.1

    async def answer(index, request):
        if index == 3:
            await anyio.sleep(math.inf if n3 == "hung" else 0.1)
        status = replica(
            names[index], silent_peers=() if is_heard is True or (is_heard and request.id == 1) else ("n3",)
        )
        queries.on_answer(index, AdminResponse(request.id, msgspec.json.encode(status)))

    def send(index, request):
        if index == 3 and n3 == "connecting" and anyio.current_time() < ready_at:
            return False
        tasks.start_soon(answer, index, request)
        return True

    reachability = SimpleNamespace(names=names, problem_of=lambda _: NO_ANSWER)
    epochs = SimpleNamespace(wait_until_known=partial(anyio.sleep, 0))
    async with anyio.create_task_group() as tasks:
        statuses = await ClientAdmin(queries, send, reachability, epochs, None, None, lambda: None).status(
            timeout=timeout
        )
        tasks.cancel_scope.cancel()
    assert statuses[3] == (replica("n3") if error is None else SilentNode("n3", error, Silence.NO_ANSWER))


async def test_only_the_first_request_waits_for_a_replica_that_has_become_silent(monkeypatch):
    queries = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), ("n0", "n1", "n2", "n3"))

    async def answer(index, request):
        queries.on_answer(index, AdminResponse(request.id))

    def send(index, request):
        if index != 3:
            tasks.start_soon(answer, index, request)
        return True

    async with anyio.create_task_group() as tasks:
        for wait_s in (0.01, math.inf):
            monkeypatch.setattr(admin_queries, "LAST_REPLIES_S", wait_s)
            assert (await queries.ask_all(GetStatus(), send, math.inf))[3] is None


@pytest.mark.parametrize("handshake", ["succeeds", "fails", "hangs"])
async def test_a_request_waits_for_a_handshake_if_no_replica_is_connected(handshake):
    queries, reachability = AdminQueries(Quorum.of(FaultModel.CRASH, 1), ("n0",)), Reachability(("n0",))
    refused = Reason.unavailable("connection refused")

    async def answer(request):
        queries.on_answer(0, AdminResponse(request.id))

    async def connect():
        if handshake == "succeeds":
            reachability.on_up(0)
        elif handshake == "fails":
            reachability.on_down(0, refused)

    def send(index, request):
        tasks.start_soon(partial(answer, request) if reachability.connected else connect)
        return bool(reachability.connected)

    admin = ClientAdmin(queries, send, reachability, None, None, None, lambda: None)
    async with anyio.create_task_group() as tasks:
        timeout = 0.1 if handshake == "hangs" else math.inf
        answers = await admin.ask(GetStatus(), timeout=timeout, by_all=False, retry=True)
    assert answers["n0"].refusal == {"succeeds": None, "fails": refused, "hangs": NO_ANSWER}[handshake]


async def test_a_long_answer_is_kept_only_once_a_correct_replica_has_sent_it():
    async def read() -> None:
        accepted.append(await queries.equal_reply(LINEARIZABLE, lambda replica, request: True, lambda reason: None))

    queries, accepted = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), NAMES), []
    true, false = (bytes(1 << 20) + end for end in (b"true", b"false"))
    references = sys.getrefcount(false)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(read)
        await anyio.wait_all_tasks_blocked()
        queries.on_answer(0, AdminResponse(1, false))
        retained = sys.getrefcount(false) - references
        for member in (1, 2, 3):
            queries.on_answer(member, AdminResponse(1, true))
    assert (retained, accepted) == (0, [AdminResponse(1, true)])


@pytest.mark.parametrize("operation", [GetStatus(), GetBlocks(0), FindTransaction(bytes(32), 0)])
async def test_a_huge_response_is_not_kept_while_other_replicas_are_awaited(operation):
    async def ask() -> None:
        responses.update(
            await queries.gather(
                operation, lambda *_: True, lambda: None, lambda some: math.inf if len(some) < 3 else 0
            )
        )

    queries, responses = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), NAMES), dict[int, AdminResponse]()
    longest = BlockSummary(BlockHeader(2**62, 2**62, bytes(32), "\U0010ffff" * MAX_NAME), bytes(32), 2**62)
    true, false = BLOCK_LISTS.encode(BlockList(2**62, (longest,) * MAX_SUMMARIES)), bytes(16 << 20)
    references = sys.getrefcount(false)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ask)
        await anyio.wait_all_tasks_blocked()
        queries.on_answer(0, AdminResponse(1, false))
        retained = sys.getrefcount(false) - references
        for member in (1, 2):
            queries.on_answer(member, AdminResponse(1, true))
    assert retained == 0
    assert responses[1].body == responses[2].body == true


@pytest.mark.parametrize("bodies", [b"aaaa", b"abcd"])
async def test_the_time_of_a_query_is_metered_whatever_its_outcome_and_no_liar_can_raise_it(bodies):
    def send(replica, request):
        queries.on_answer(replica, AdminResponse(request.id, run_us=10**15))  # too early to count
        sent.append((replica, AdminResponse(request.id, bodies[replica : replica + 1], run_us=reported[replica])))
        return True

    async def answer():
        await anyio.wait_all_tasks_blocked()
        for each in sent:
            queries.on_answer(*each)

    queries, sent, seconds = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), NAMES), [], []
    reported, previous = (10**15, 1_000_000, 3_000_000, 2_000_000), QUERY_METER.set(seconds.append)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(answer)
        accepted = await queries.equal_reply(LINEARIZABLE, send, lambda reason: None)
    QUERY_METER.reset(previous)
    assert (accepted is not None, sum(seconds)) == (bodies == b"aaaa", 3)
