"""A refusal by a check is the outcome of a run only if no copy of it can still be executed."""

import pytest

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.client.session import RunExecuted, RunRefused
from bftkit.core.quorum import FaultModel
from bftkit.protocol.wire.signed_transaction import TRANSACTION_LABEL
from tests.client.client_world import opened

REFUSAL = Reason(RefusalCode.CHECKED, "no money"), 0


def sent(fault_model, command=b"pay"):
    world = opened(fault_model=fault_model)
    run, _ = world.session.submit_one(command)
    world.flush()
    return world, run


def lose_contact(world):
    """Let the first replica go away with the request, and all others refuse it; return the request."""
    ((_, request),), world.to_replicas = world.to_replicas, []
    world.busy = dict.fromkeys(world.busy, REFUSAL)
    world.send(world.session.on_disconnected(0, world.now))
    for _ in range(world.quorum.weak):
        world.deliver_to_replicas()
        world.deliver_to_client()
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
def test_a_copy_that_is_ordered_after_the_rejection_does_not_run(fault_model):
    world, run = sent(fault_model)
    request = lose_contact(world)
    world.settle()
    assert run.outcome == RunRefused("no money")
    world.busy[0] = None
    world.replica_takes(0, request)
    world.settle()
    assert world.diaries[0].entries == []


def test_late_refusals_do_not_disturb_a_withdrawal():
    world, run = sent(FaultModel.BYZANTINE)
    world.tick(3_000)
    world.busy, blocks = dict.fromkeys(world.busy, REFUSAL), len(world.log)
    world.settle()
    assert (run.outcome, len(world.log)) == (RunRefused("no money"), blocks + 1)


@pytest.mark.parametrize(
    ("fault_model", "command"), [(FaultModel.CRASH, b"pay"), (FaultModel.BYZANTINE, TRANSACTION_LABEL)]
)
def test_a_rejection_costs_no_block_where_a_withdrawal_would_not_help(fault_model, command):
    world, run = sent(fault_model, command)
    world.busy, blocks = dict.fromkeys(world.busy, REFUSAL), len(world.log)
    world.settle()
    assert (run.outcome, len(world.log)) == (RunRefused("no money"), blocks)
