"""Requests that replicas refuse: where they are sent next, when they are retried, and when a refusal is final."""

import pytest

from bftkit.app.execution.requests import OVERLOADED, Busy, CommandFailure, Reason, RefusalCode, Reply
from bftkit.client.retry_policy import SessionPolicy
from bftkit.client.session import NoAnswer, NotAccepted, RunExecuted, RunRefused
from bftkit.core.quorum import FaultModel
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL
from tests.client.client_world import BAD, World, opened, reply_to

CRASH = FaultModel.CRASH


def test_a_refused_request_goes_to_the_next_replica():
    world = opened()
    world.busy[0] = (OVERLOADED, 100)
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    assert [send.replicas for send in world.sent] == [(0,), (1,)]
    assert isinstance(run.outcome, RunExecuted)


def test_a_refusal_by_all_replicas_is_final_in_a_crash_tolerant_group():
    world = opened(members=3, fault_model=CRASH)
    world.busy = dict.fromkeys(range(3), (OVERLOADED, 70))
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    assert run.outcome == NotAccepted(OVERLOADED, 70)
    assert world.session.congested_until == world.now + 70


def test_a_request_that_a_crashed_replica_had_may_still_be_ordered():
    """It had forwarded the request. After its restart it refuses the request like the others, which is not final."""
    world = opened(members=3, fault_model=CRASH)
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.to_replicas.clear()  # replica 0 has accepted it
    world.sent.clear()
    world.busy = dict.fromkeys(range(3), (OVERLOADED, 70))
    world.send(world.session.on_disconnected(0, world.now))
    world.settle()
    world.connect(0)
    world.tick(70)
    world.settle()
    assert {replica for send in world.sent for replica in send.replicas} == {0, 1, 2}
    assert run.outcome is None
    reply_to(world, 1, Reply((1, 0), 1, 1, 7, (b"done",)))
    assert run.outcome == RunExecuted(7, (b"done",))


def test_a_refusal_by_all_replicas_is_retried_in_a_byzantine_group():
    world = opened()
    world.busy = dict.fromkeys(range(4), (OVERLOADED, 70))
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    assert run.outcome is None
    assert world.session.congested_until == world.now + 70
    signed = run.data
    world.busy = dict.fromkeys(range(4), None)
    world.tick(70)
    assert world.sent[-1].data == signed
    assert len(world.sent[-1].replicas) == 1, "no replica has it yet, and several would order it several times"
    world.settle()
    assert isinstance(run.outcome, RunExecuted)
    assert world.diaries[2].entries == [b"x"]


def test_a_failing_check_affects_only_its_command():
    world = opened()
    ((run, _, _),) = world.session.submit([b"good", BAD, b"better"])
    world.flush()
    world.settle()
    assert run.outcome.results[1] == CommandFailure("", "a bad command")
    assert (world.diaries[0].entries, len(world.sent)) == ([b"good", b"better"], 1)


@pytest.mark.parametrize(
    ("fault_model", "outcome"),
    [(CRASH, RunRefused(Reason(RefusalCode.TOO_LONG, "too long"))), (FaultModel.BYZANTINE, NoAnswer("too long"))],
)
def test_a_final_refusal_is_a_rejection_only_if_no_copy_can_be_ordered(fault_model, outcome):
    world = opened(fault_model=fault_model)
    world.busy = dict.fromkeys(world.busy, (Reason(RefusalCode.TOO_LONG, "too long"), 0))
    refused, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    assert refused.outcome == outcome
    world.busy = dict.fromkeys(world.busy)
    world.session.submit_one(b"y")
    world.flush()
    world.settle()
    assert (world.diaries[0].entries, world.session.acknowledged) == ([b"y"], 2)


def test_transactions_that_are_submitted_together_get_an_envelope_each():
    places = opened().session.submit([b"a", TRANSACTION_LABEL, TRANSACTION_LABEL, b"b", b"c"])
    assert [(run.first, offset) for run, offset, _ in places] == [(1, 0), (2, 0), (3, 0), (4, 0), (4, 1)]


def test_one_byzantine_replica_cannot_refuse_a_command_for_good():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    for _ in range(3):
        reply_to(world, 0, Busy((1, 0), 1, Reason.invalid("a bad command")))
    assert run.outcome is None


FOR_EVER_MS = 2**53 - 1


def test_a_byzantine_replica_cannot_prevent_the_opening_by_refusing_it():
    world = World()
    world.connect(3)
    reply_to(world, 3, Busy((0, 0), 0, OVERLOADED, FOR_EVER_MS))
    world.connect(0, 1, 2)
    world.settle()
    assert world.session.is_open
    assert world.session.congested_until <= world.now


def test_a_byzantine_replica_cannot_delay_retries_while_others_are_overloaded():
    world = opened()
    world.busy = {replica: (OVERLOADED, FOR_EVER_MS if replica == 3 else 70) for replica in range(4)}
    run, _ = world.session.submit_one(b"x")
    world.flush()
    world.settle()
    assert world.session.congested_until == world.now + 70
    world.busy = dict.fromkeys(range(4))
    world.tick(70)
    world.settle()
    assert isinstance(run.outcome, RunExecuted)


def test_the_pause_is_bounded_if_only_byzantine_replicas_are_reachable():
    world = World()
    world.connect(3)
    reply_to(world, 3, Busy((0, 0), 0, OVERLOADED, FOR_EVER_MS))
    world.sent.clear()
    world.tick(SessionPolicy().longest_retry_ms)
    assert [send.replicas for send in world.sent] == [(3,)]


def test_final_refusals_count_together_if_their_reasons_differ():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    reply_to(world, 0, Busy((1, 0), 1, Reason.invalid("the limit is 1")))
    assert run.outcome is None
    reply_to(world, 1, Busy((1, 0), 1, Reason.invalid("the limit is 2")))
    assert isinstance(run.outcome, NoAnswer)
