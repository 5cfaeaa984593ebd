"""A change waits until enough validators run for the engine, also if that is more than a quorum."""

import anyio
import pytest

from bftkit import Cluster
from bftkit.apps.replicated import Change, Governance, encode_call
from bftkit.chain.protocol.events import Submitted
from bftkit.testing.simulator.classes.world import ACCOUNTS, ClassWorld
from bftkit.testing.simulator.clock import BEGINNING_MS
from tests.apps.replicated.node.parts import PATIENCE_S, Diary, call
from tests.chain.worlds import EXACT


def started(powers: list[int], engine: str, down: list[int]) -> ClassWorld:
    world = ClassWorld(Diary, powers, engine, EXACT, time_ms=BEGINNING_MS)
    for node in world.nodes:
        if node.instance not in down:
            node.start()
    world.expect_blocks(1)
    return world


def adopt(world: ClassWorld, change: Change) -> None:
    node = world.nodes[0]
    for account in ACCOUNTS:
        approval = world.new_call(encode_call(Governance.approve, change))
        node.submit(Submitted(world.sign(world.first_keys[account][0], account, [approval])))
    world.expect("the adoption", lambda: node.committed.charter.pending is not None)


def expect_to_wait_for(world: ClassWorld, instance: int) -> None:
    node = world.nodes[0]
    assert not world.run(2_000, lambda: node.committed.charter.pending is None)
    world.nodes[instance].start()
    world.expect("the change", lambda: node.committed.charter.pending is None)
    node.submit(
        Submitted(world.sign(world.first_keys["acme"][0], "acme", [world.new_call(encode_call(Diary.write, "a"))]))
    )
    world.expect_blocks(1)


def test_a_swap_waits_for_more_validators_than_it_names():
    world = started([1] * 7, "pbft", down=[5, 6])
    adopt(world, Change(engine="minimmit", without=world.keys[5:]))
    expect_to_wait_for(world, 5)


@pytest.mark.slow
def test_a_validator_that_is_down_does_not_get_a_fifth_of_the_power():
    world = started([1] * 7, "minimmit", down=[6])
    adopt(world, Change(validators={world.keys[6]: 2}))
    expect_to_wait_for(world, 6)


@pytest.mark.slow
def test_joining_validators_that_are_a_quorum_by_themselves_wait_too():
    world = started([1, 1, 1, 1, 0, 0], "pbft", down=[3])
    powers = world.stakes([1, 1, 1, 5, 8, 8])
    adopt(world, Change(validators=dict(powers), engine="minimmit", without=[world.keys[3]]))
    expect_to_wait_for(world, 3)


@pytest.mark.slow
def test_a_confirmation_is_withdrawn_when_too_few_are_left():
    world = started([1] * 6 + [0], "minimmit", down=[6])
    adopt(world, Change(validators={world.keys[5]: 2, world.keys[6]: 1}))
    world.expect("the confirmations", lambda: len(world.nodes[0].committed.charter.ready) == 6)
    world.nodes[5].crash()
    world.expect("the withdrawals", lambda: len(world.nodes[0].committed.charter.ready) == 1)
    world.nodes[6].start()
    expect_to_wait_for(world, 5)


@pytest.mark.slow
def test_a_validator_that_is_down_can_be_replaced():
    world = started([1] * 6 + [0], "minimmit", down=[5, 6])
    adopt(world, Change(validators={world.keys[5]: 0, world.keys[6]: 1}))
    world.nodes[6].start()
    world.expect("the change", lambda: world.keys[6] in world.checks.state.validators)


@pytest.mark.anyio
@pytest.mark.slow
async def test_a_node_says_whom_it_lacks_and_confirms_when_that_one_is_back(caplog):
    with anyio.fail_after(4 * PATIENCE_S):
        async with Cluster.in_memory(7, Diary, accounts=["local"] * 7) as cluster:
            first = cluster.nodes[0]
            absent = [node.validator.public_key for node in cluster.nodes[5:]]
            for index in (5, 6):
                await cluster.stop_node(index)
            running = [node.validator for node in cluster.nodes[:5]]
            while any(each.status().nodes[key].is_heard for each in running for key in absent):
                await anyio.sleep(0.05)
            await call(first, Governance.approve, Change(engine="minimmit", without=absent))
            while "minimmit could make no blocks without" not in caplog.text:
                await anyio.sleep(0.05)
            assert await call(first, Diary.write, "a") == 1
            await cluster.start_node(5)
            while (await call(first, Governance.status)).pending:
                await anyio.sleep(0.05)
            assert await call(first, Diary.write, "b") == 2
            assert first.validator.status().engine.name == "minimmit"
