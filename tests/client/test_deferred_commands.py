"""Commands beyond the budget for results are sent again: each gets its result, once, in order, under its id."""

import pytest

from bftkit.app.execution.requests import Deferred
from bftkit.client.memory import ClientMemory
from bftkit.client.repeated import EarlierSession
from bftkit.client.retry_policy import SessionPolicy
from bftkit.client.session import NotAccepted, RunExecuted
from bftkit.core.epoch import Limits
from bftkit.core.quorum import FaultModel
from tests.client.client_world import envelope_of, opened, outcome_of, reply_to

SMALL = {"limits": Limits(session_reply_bytes=20), "policy": SessionPolicy(run_commands=5)}
"""Room for three results, in envelopes of five commands."""

COMMANDS = [b"c%d" % number for number in range(40)]


def results_of(places):
    outcomes = [outcome_of(*place) for place in places]
    assert all(isinstance(outcome, RunExecuted) for outcome, _ in outcomes), outcomes
    return [int(outcome.results[offset]) for outcome, offset in outcomes]


def test_deferred_commands_keep_their_order_although_more_are_submitted_meanwhile():
    world, places = opened(**SMALL), []
    for start in range(0, 40, 10):
        places += map(world.session.submit_one, COMMANDS[start : start + 10])
        world.flush()
        world.settle(rounds=1)
    world.settle(rounds=60)  # without a tick: no timeout is needed
    assert results_of(places) == list(range(40))
    assert world.diaries[0].entries == COMMANDS
    assert world.session.acknowledged == 40


@pytest.mark.parametrize("fault_model", FaultModel)
@pytest.mark.parametrize("seed", range(15))
def test_every_command_gets_its_own_result_on_any_network(seed, fault_model):
    world = opened(
        seed=seed, fault_model=fault_model, byzantine={3} if fault_model is FaultModel.BYZANTINE else (), **SMALL
    )
    places = [world.session.submit_one(command) for command in COMMANDS[:20]]
    world.flush()
    for _ in range(150):
        world.scramble()
    world.heal()
    entries = world.diaries[0].entries
    # All replicas may be busy at once: such commands are never executed.
    accepted = [each for each in range(20) if not isinstance(outcome_of(*places[each])[0], NotAccepted)]
    assert len(entries) == len(accepted)
    assert [entries[number] for number in results_of(places[each] for each in accepted)] == [
        COMMANDS[each] for each in accepted
    ]


def test_one_replica_cannot_defer_a_run_and_neither_can_an_old_copy():
    world = opened(**SMALL)
    world.session.submit(COMMANDS[:10])
    world.flush()
    world.to_replicas.clear()
    second = Deferred(world.session.id, 6, 5, 0)
    reply_to(world, 3, second)
    world.tick(3000)
    assert [envelope_of(send.data).first for send in world.sent[2:]] == [1, 6], "both are retransmitted"
    world.settle(rounds=1)
    assert (envelope_of(world.sent[-1].data).first, envelope_of(world.sent[-1].data).acknowledged) == (6, 3)
    world.to_replicas.clear()
    for replica in range(4):
        reply_to(world, replica, second)
    world.sent.clear()
    world.tick(10_000)
    assert {envelope_of(send.data).first: send.replicas for send in world.sent} == dict.fromkeys((4, 6), (0, 1, 2, 3))


def test_a_command_that_timed_out_keeps_its_id_when_its_run_is_cut():
    world, memory = opened(**SMALL), ClientMemory(10_000)
    ((run, _, _),) = world.session.submit(COMMANDS[:5])
    ids = [memory.keep(run, offset) for offset in range(5)]
    world.flush()
    world.settle()
    for finished in world.session.take_finished():
        memory.keep_outcomes(finished)
    found = [memory.find(each) for each in ids]
    assert results_of(found) == list(range(5))
    assert [place[0].command_id(place[1]) for place in found if place] == ids


def test_a_repeated_command_is_executed_although_old_results_fill_the_budget():
    world = opened(**SMALL)
    world.session.submit(COMMANDS[:3])
    world.flush()
    world.settle()
    session_id = world.session.id
    world.session = earlier = EarlierSession(world.key, world.domain, b"", world.quorum)
    run = earlier.repeat((session_id, 4), b"again")
    world.connect()
    world.settle()
    assert results_of([(run, 0)]) == [3]
