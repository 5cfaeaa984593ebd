"""Requests that replicas refuse: where they are sent next, when they are retried, and when a refusal is final."""

from bftkit.app.execution.requests import OVERLOADED, Busy, Reason, Reply
from bftkit.client.retry_policy import SessionPolicy
from bftkit.client.session import NotAccepted, RunExecuted, RunRefused, Split
from bftkit.core.quorum import FaultModel
from tests.client.client_world import BAD, World, opened, outcome_of, reply_to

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


def test_a_refused_command_does_not_affect_its_envelope():
    world = opened()
    places = [world.session.submit_one(command) for command in (b"good", BAD, b"better")]
    world.flush()
    world.settle()
    assert isinstance(places[0][0].outcome, Split)
    outcomes = [outcome_of(*place)[0] for place in places]
    assert [type(outcome) for outcome in outcomes] == [RunExecuted, RunRefused, RunExecuted]
    assert outcomes[1].reason == "a bad command"
    assert world.diaries[0].entries == [b"good", b"better"]
    assert world.session.acknowledged == 3
    assert world.session.open_runs == 0


def test_one_byzantine_replica_cannot_refuse_a_command_for_good():
    world = opened()
    run, _ = world.session.submit_one(b"x")
    world.flush()
    for _ in range(3):
        reply_to(world, 0, Busy((1, 0), 1, Reason.invalid("a bad command")))
    assert run.outcome is None


def test_a_late_refusal_of_an_envelope_does_not_refuse_its_first_command():
    """The contact is silent, so the envelope goes to all replicas, and is split before the last one refuses it."""
    world = opened(members=3, fault_model=CRASH)
    (good, place), _ = (world.session.submit_one(command) for command in (b"good", BAD))
    world.flush()
    world.tick(3_000)
    reply_to(world, 2, Busy((1, 0), 1, Reason.invalid("a bad command"), count=2))
    assert isinstance(good.outcome, Split)
    assert world.sent[-1].replicas == (1,)
    reply_to(world, 1, Busy((1, 0), 1, Reason.invalid("a bad command"), count=2))
    assert good.outcome.parts[place].rejection is None
    reply_to(world, 1, Busy((1, 0), 1, Reason.invalid("a bad command"), count=1))
    assert good.outcome.parts[place].rejection == "a bad command"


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
    """The reason may name an item of a set, and each process orders a set differently."""
    world = opened()
    (good, place), (bad, other) = (world.session.submit_one(command) for command in (b"good", BAD))
    world.flush()
    reply_to(world, 0, Busy((1, 0), 1, Reason.invalid("it is none of a, b"), count=2))
    assert good.outcome is None
    reply_to(world, 1, Busy((1, 0), 1, Reason.invalid("it is none of b, a"), count=2))
    assert isinstance(good.outcome, Split)
    world.settle()
    assert isinstance(outcome_of(good, place)[0], RunExecuted)
    assert isinstance(outcome_of(bad, other)[0], RunRefused)
