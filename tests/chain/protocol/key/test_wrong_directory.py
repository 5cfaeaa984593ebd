"""A start on the wrong directory spoils nothing for the right one, unless the chain can go on without the key."""

from random import Random

import pytest

from bftkit.chain import EngineChoice
from bftkit.chain.formats.messages import Blocks, SignedHeight
from bftkit.chain.protocol.health.status import status_of
from bftkit.chain.storage.atomic_write import replace_file
from bftkit.chain.storage.signers import RESTORED_PREFIX
from bftkit.errors import LogLost
from bftkit.testing.simulator.engine_checks import EngineChecks
from bftkit.testing.simulator.lost_data import DataLoss
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.worlds import EXACT

signers = pytest.mark.parametrize("has_signers", [False, True], ids=["files", "signers"])


def chain(engine: str, powers, *, has_signers: bool, twins=(), **rules) -> ChainWorld:
    world = ChainWorld(powers, engine, EXACT, twins=twins, block_interval_ms=200, **rules)
    for instance in range(len(powers)):
        world.use_home(instance)
        if has_signers:
            world.use_signer(instance)
    world.set_busy(is_busy=True)
    return world


def unmount(world: ChainWorld, count: int) -> list[DataLoss]:
    losses = [DataLoss(world, node, Random(0)) for node in world.nodes[:count]]
    for loss in losses:
        loss.strike()
    return losses


@signers
@pytest.mark.parametrize(("engine", "size", "unmounted"), [("pbft", 4, 2), ("raft", 4, 4), ("minimmit", 7, 2)])
def test_a_chain_goes_on_when_the_volumes_of_too_many_validators_are_mounted_late(engine, size, unmounted, has_signers):
    world = chain(engine, (1,) * size, has_signers=has_signers)
    world.checks.engines = EngineChecks()
    world.start()
    world.expect_blocks(3)
    losses = unmount(world, unmounted)
    world.run(3_000)
    for loss in losses:
        loss.undo()
    world.expect_blocks(3)


@signers
@pytest.mark.parametrize(("engine", "size"), [("pbft", 4), ("minimmit", 7)])
def test_a_validator_that_abstains_does_not_make_the_next_one_dispensable_even_if_it_starts_again(
    engine, size, has_signers
):
    world = chain(engine, (1,) * size, has_signers=has_signers, term_ms=5_000)
    world.checks.engines = EngineChecks()
    world.start()
    world.expect_blocks(3)
    first, second = world.nodes[-2:]
    earlier_loss = DataLoss(world, first, Random(0))
    earlier_loss.strike()
    abstention = first.machine.abstention
    world.expect("its last silent height", lambda: 0 < abstention.lost_height <= world.checks.height)
    assert abstention.is_lost(world.checks.state)
    loss = DataLoss(world, second, Random(0))
    loss.strike()
    world.run(1_000)
    earlier_loss.undo()  # too late, so its log counts as lost again
    world.run(1_000)
    loss.undo()
    world.expect_blocks(3, within_ms=15_000)


@signers
def test_a_validator_that_only_a_later_engine_needs_goes_on_with_the_right_directory(has_signers):
    world = chain("pbft", (1, 1, 1, 1), has_signers=has_signers)
    world.changes = lambda height: (None, ("minimmit", None) if height == 2 else None)
    world.start()
    world.expect_blocks(4)
    node = world.nodes[0]
    [loss] = unmount(world, 1)
    replace_file(node.disk, f"{RESTORED_PREFIX}1", (b"",))  # a restored node keeps running
    node.crash()
    node.start()
    arrival_ms = world.now_ms + 1_500  # until then, it knows only the first engine
    world.drops = lambda _, __, message: isinstance(message, Blocks) and world.now_ms < arrival_ms
    world.run(6_000)
    assert node.height >= 4 and "accept-risk" in status_of(node.machine).waiting_for
    loss.undo()
    world.expect_blocks(3)


def test_a_restored_validator_asks_for_no_engine_that_needs_it_before_it_can_vote():
    minimmit = EngineChoice.of("minimmit")
    world = chain("pbft", (3, 2, 2, 2, 2, 2), has_signers=False)
    heavy, *light = world.nodes
    world.start()
    heavy.configure(minimmit)
    world.expect_blocks(3)
    loss = DataLoss(world, heavy, Random(0))
    loss.take_copy()
    world.expect_blocks(2)
    heavy.crash()
    for node in light:
        node.configure(minimmit)
    world.run(1_500)
    loss.strike()
    answered_ms = world.now_ms + 1_500  # until then, its barrier cannot pass
    world.drops = lambda _, __, message: isinstance(message, SignedHeight) and world.now_ms < answered_ms
    world.expect("the swap", lambda: world.checks.engine == minimmit, within_ms=15_000)
    world.expect_blocks(3, within_ms=15_000)


def test_a_standby_leaves_the_signer_to_a_needed_validator_that_is_not_in_the_genesis():
    world = chain("pbft", (1, 1, 0), has_signers=True, twins=[2])
    world.checks.byzantine.clear()
    node, standby = world.nodes[2:]
    standby.signer, standby.is_retired, standby.may_halt = node.signer, True, True
    world.changes = lambda height: (world.stakes((1, 1, 1)) if height == 2 else None, None)
    world.start()
    world.expect_blocks(4)
    standby.is_retired = False
    standby.start()
    world.expect("the refusal", lambda: isinstance(standby.error, LogLost))
    node.crash()
    node.start()
    world.expect_blocks(3)


def test_a_node_that_leaves_the_seat_alone_does_not_ask_for_a_signature_without_pause():
    world = chain("pbft", (1, 1, 1, 1), has_signers=True)
    world.start()
    world.expect_blocks(3)
    unmount(world, 2)
    node = world.nodes[0]
    signer, requests = node.signer, []
    node.signer = lambda *request: requests.append(request) or signer(*request)
    node.before_turn = lambda machine: machine.context.signing.signature(b"wanted")
    world.run(2_000)
    assert len(requests) < 20
