"""A chain under an engine that tolerates less than a fifth: its margin, its swaps, and the halt beyond the bound."""

from itertools import product

import pytest

from benchmarks.conditions import Conditions, LoadedWorld
from bftkit.chain.formats.block import EngineChoice
from bftkit.chain.formats.messages import EngineMessage, Proposal
from bftkit.chain.formats.slices import UNIT_BYTES, slice_of
from bftkit.chain.protocol.health.status import status_of
from bftkit.core.ids import canonical
from bftkit.errors import LogLost
from bftkit.testing.simulator.lost_data import DataLoss
from bftkit.testing.simulator.strategies import Strategy, forge
from bftkit.testing.simulator.world import ChainWorld
from bftkit_minimmit.messages import Proposal as EngineProposal
from bftkit_minimmit.views import MAX_LEAD
from tests.chain.worlds import EXACT, running

SEVEN = [1] * 7


def stop(world, *instances):
    for instance in instances:
        world.nodes[instance].crash()


def test_the_margin_follows_the_engine_and_the_chain_resumes_after_a_halt():
    world = running("minimmit", SEVEN, block_interval_ms=200)
    machine = world.nodes[0].machine
    status = status_of(machine)
    assert (status.tolerated_power, status.tolerated_byzantine, status.crash_margin) == (1, 1, 1)
    stop(world, 6)
    world.expect_blocks(8)
    stop(world, 5)
    world.run(1_000)
    height = world.checks.height
    world.run_coarsely(120_000, 2_000)
    status = status_of(machine)
    assert (world.checks.height, status.crash_margin) == (height, -1)
    assert not status.is_ready
    assert status.waiting_for == "validators with more than 4/5 of the power"
    assert machine.ordering.view <= machine.ordering.engine.state.finalized_view + MAX_LEAD + 3
    world.nodes[5].start()
    world.expect_blocks(3)


def test_a_swap_waits_until_those_who_ask_can_run_the_engine():
    world = running("pbft", SEVEN, block_interval_ms=200)
    stop(world, 5, 6)
    for node in world.correct:
        node.configure(EngineChoice.of("minimmit"))
    world.expect_blocks(10)
    assert world.checks.engine.name == "pbft"
    world.nodes[5].start()
    world.nodes[5].configure(EngineChoice.of("minimmit"))
    world.expect("the swap", lambda: world.checks.engine.name == "minimmit")
    world.expect_blocks(3)


def test_the_request_of_a_validator_that_is_down_does_not_run_the_engine():
    world = running("pbft", SEVEN, block_interval_ms=200)
    for node in world.nodes[1:6]:
        node.configure(EngineChoice.of("minimmit"))
    world.expect_blocks(3)
    stop(world, 5, 6)
    world.nodes[0].configure(EngineChoice.of("minimmit"))
    world.expect_blocks(6)
    assert world.checks.engine.name == "pbft"


def test_a_frozen_leader_is_skipped():
    world = running("minimmit", [1] * 6, block_interval_ms=0)
    world.drops = lambda sender, receiver, message: sender == 3
    world.run(1_500)
    world.expect_blocks(20, within_ms=1_000)


@pytest.mark.parametrize("blocks_later", [1, 2])
def test_the_chain_goes_on_if_a_result_leaves_a_set_that_the_engine_would_refuse(blocks_later):
    """The first of these blocks also has the requests for the swap."""
    world = running("pbft", [1] * 6, block_interval_ms=200)
    changed_at = world.checks.height + blocks_later
    world.changes = lambda height: (world.stakes([1, 1, 1, 1, 1, 0]) if height == changed_at else None, None)
    for node in world.nodes:
        node.configure(EngineChoice.of("minimmit"))
    world.expect_blocks(5)
    status = status_of(world.nodes[0].machine)
    assert (status.engine.name, len(status.validators), status.tolerated_crashes) == ("minimmit", 5, 0)


def test_a_busy_chain_swaps_to_and_from_each_other_engine():
    world = running("minimmit", [1] * 6, depth=4, block_interval_ms=0)
    stop(world, 2)
    for engine in ("pbft", "minimmit", "hotstuff", "minimmit", "raft", "minimmit"):
        for node in world.correct:
            node.configure(EngineChoice.of(engine))
        world.expect(f"the swap to {engine}", lambda: world.checks.engine.name == engine)
        world.expect_blocks(5)


@pytest.mark.parametrize("depth", [1, 4])
def test_a_block_that_two_fifths_notarize_and_the_rest_refuses_is_given_up(depth):
    """Its voters are too few to vouch for it, and the others have left its view when they time out."""
    world = ChainWorld([1] * 10, "minimmit", EXACT, depth=depth, block_interval_ms=200)
    for node in world.nodes[3:]:
        node.ledger.accepts = lambda block: block.proposer not in world.keys[:3]
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(2)
    assert not any(block.proposer in world.keys[:3] for block in world.checks.blocks.values())


@pytest.mark.parametrize(("validators", "reached", "working"), [(6, 1, 2), (11, 3, 4)])
def test_a_leader_is_replaced_although_those_with_work_have_voted_for_its_block(validators, reached, working):
    """It crashes while it sends the block. The validators without work have no reason to suspect it."""
    world = ChainWorld([1] * validators, "minimmit", EXACT)
    world.start()
    world.run(1_000)
    world.drops = lambda sender, receiver, message: sender == 0 and receiver > reached
    world.submit(b"work", *range(working + 1))
    world.expect("a vote", lambda: bool(world.nodes[reached].machine.ordering.engine.state.votes))
    stop(world, 0)
    world.expect_blocks(1, within_ms=10_000)


def test_a_key_that_the_engine_needs_reports_its_lost_log():
    world = running("minimmit", [3, 2, 2, 2, 2, 1], block_interval_ms=200)
    node = world.nodes[0]
    node.may_halt = True
    DataLoss(world, node, world.environment.choices.random("loss")).strike()
    world.expect("the error", lambda: isinstance(node.error, LogLost))


def test_endless_slices_of_an_earlier_leader_do_not_keep_its_notarized_block_from_being_fetched():
    """It shows the block to three. The other two are too few to skip its view, and each later block needs them."""

    class ShowsToThree(Strategy):
        def on_tick(self, machine, epoch):
            proposal = canonical(forge(machine, bytes(100_000)))
            for victim, offset in product((1, 2), (0, UNIT_BYTES)):
                world.network.send(0, victim, slice_of(proposal, offset, UNIT_BYTES))

        def delay_ms(self, machine, peer, message):
            if isinstance(message, EngineMessage):
                return 0 if isinstance(machine.ordering.codec.decode(message.data), EngineProposal) else None
            return None if isinstance(message, Proposal) and peer in world.keys[1:3] else 0

    world = LoadedWorld(6, "minimmit", Conditions(delay_ms=10), length=100, block_interval_ms=200, depth=8)
    world.attack(0, ShowsToThree)
    while world.now_ms < 5_000:
        world.next_block(within_ms=2_500)
