"""A refusal by a check is the outcome of a run only if no copy of it can have passed in an earlier state."""

import pytest

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.session import NoAnswer, RunExecuted, RunRefused
from bftkit.core.quorum import FaultModel
from tests.client.client_world import opened

REFUSAL = Reason(RefusalCode.CHECKED, "no money"), 0


def sent(fault_model):
    world = opened(fault_model=fault_model)
    run, _ = world.session.submit_one(b"pay")
    world.flush()
    return world, run


def lose_contact(world):
    """Let the first replica go away with the request, and all others refuse it; return the request."""
    ((_, request),), world.to_replicas = world.to_replicas, []
    world.busy = dict.fromkeys(world.busy, REFUSAL)
    world.send(world.session.on_disconnected(0, world.now))
    world.settle()
    return request


@pytest.mark.parametrize("fault_model", FaultModel)
def test_a_run_is_refused_if_every_copy_of_it_was(fault_model):
    world, run = sent(fault_model)
    world.busy = dict.fromkeys(world.busy, REFUSAL)
    world.settle()
    assert run.outcome == RunRefused("no money")


@pytest.mark.parametrize("fault_model", FaultModel)
def test_a_run_that_is_in_flight_elsewhere_gets_its_result(fault_model):
    world, run = sent(fault_model)
    request = lose_contact(world)
    assert run.outcome is None
    world.busy[0] = None
    world.replica_takes(0, request)
    world.settle()
    assert isinstance(run.outcome, RunExecuted)


@pytest.mark.parametrize("fault_model", FaultModel)
def test_the_outcome_is_unknown_if_the_replica_with_the_other_copy_stays_away(fault_model):
    world, run = sent(fault_model)
    lose_contact(world)
    for _ in range(6):
        world.tick(3_000)
        world.settle()
    assert isinstance(run.outcome, NoAnswer)
