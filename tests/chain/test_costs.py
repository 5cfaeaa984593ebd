"""What a block costs in virtual time, with links of 10 ms and disks and applications that take no time."""

from collections import Counter
from itertools import pairwise

import pytest

from bftkit.chain import EngineChoice
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.world import ChainWorld

DELAY_MS = 10
EXACT = Profile(link_us=(1_000 * DELAY_MS, 0), sync_us=(0, 0), apply_us=(0, 0))
DELAYS = {"raft": 5, "pbft": 5, "hotstuff": 7}
EQUAL, UNEQUAL = (1, 1, 1, 1), (3, 4, 4, 4)

engines = pytest.mark.parametrize("engine", DELAYS)


def steady(engine: str, powers=EQUAL, *, is_busy=True, changes=False, **rules) -> ChainWorld:
    world = ChainWorld(powers, engine, EXACT, **rules)
    if changes:
        world.changes = lambda height: (
            world.stakes([100 * power + (height + node) % 7 for node, power in enumerate(powers)]),
            None,
        )
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(8)
    world.set_busy(is_busy=is_busy)
    return world


def duration_ms(world: ChainWorld, blocks: int) -> int:
    start = world.now_ms
    world.expect_blocks(blocks)
    return world.now_ms - start


@engines
@pytest.mark.parametrize(
    "powers", [EQUAL, UNEQUAL, pytest.param((1, 2, 3, 4, 5, 6, 7), marks=pytest.mark.full)], ids=str
)
def test_every_block_is_final_everywhere_within_its_message_delays(engine, powers):
    world = steady(engine, powers)
    for height in range(world.checks.height + 1, world.checks.height + 20):
        world.expect("a block", lambda: all(node.height >= height for node in world.nodes))
        proposed_ms = world.checks.blocks[height].time_ms - BEGINNING_MS
        assert world.now_ms - proposed_ms <= DELAYS[engine] * DELAY_MS


@engines
@pytest.mark.full
@pytest.mark.parametrize("down", range(4))
@pytest.mark.parametrize("powers", [EQUAL, pytest.param(UNEQUAL, marks=pytest.mark.slow)], ids=str)
def test_after_its_first_missed_turn_a_validator_that_stays_down_costs_less_than_a_second(engine, powers, down):
    world = steady(engine, powers)
    usual_ms = duration_ms(world, 20) / 20
    world.nodes[down].crash()
    rotation, height = world.genesis.validator_set.rotation, world.checks.height + 2
    missed = next(each for each in range(height, height + 20) if rotation.leader(each) == down)
    world.expect_blocks(missed - world.checks.height)
    assert duration_ms(world, 100) - 100 * usual_ms < 1_000


@engines
@pytest.mark.full
@pytest.mark.parametrize("down", range(4))
def test_changing_powers_in_every_block_with_one_validator_down(engine, down):
    usual_ms = duration_ms(steady(engine, UNEQUAL), 20)
    world = steady(engine, UNEQUAL, changes=True)
    world.nodes[down].crash()
    world.expect_blocks(12)
    assert duration_ms(world, 20) <= 1.5 * usual_ms
    assert all(block.header.next_validators for height, block in world.checks.blocks.items() if height > 1)
    other = EngineChoice("raft" if engine == "pbft" else "pbft")
    for node in world.correct:
        node.configure(other)
    world.expect("the swap", lambda: world.checks.engine == other, within_ms=750)
    world.expect_blocks(2, within_ms=500)


@engines
def test_an_idle_chain_writes_nothing(engine):
    world = steady(engine, is_busy=False)
    world.run(1_000)
    last = world.checks.blocks[world.checks.height]
    assert last.header.app_hash == world.nodes[0].ledger.tip().app_hash, "the last app hash is certified"
    before = [node.disk.operations for node in world.nodes], world.environment.counters["propose"]
    world.run(5_000)
    assert ([node.disk.operations for node in world.nodes], world.environment.counters["propose"]) == before


@engines
def test_a_transaction_that_one_validator_has_waits_for_no_timeout(engine):
    world = steady(engine, is_busy=False)
    for node in world.nodes:
        world.run(400)
        world.submit(b"for %d" % node.instance, node.instance)
        world.expect("the transaction", lambda: not node.ledger.pool, within_ms=200)


@pytest.mark.full
@pytest.mark.parametrize("is_busy", [True, False])
def test_proposals_go_by_power_under_any_load(is_busy):
    powers = (1, 2, 3, 4)
    world = steady("pbft", powers, is_busy=is_busy)
    for number in range(100):
        if is_busy:
            world.expect_blocks(1)
        else:
            world.submit(b"%d" % number, *range(4))
            world.run(300)
    proposers = [block.proposer for block in world.checks.blocks.values() if block.payload][-100:]
    assert [Counter(proposers)[key] for key in world.keys] == pytest.approx([10, 20, 30, 40], abs=4)


def test_empty_blocks_keep_the_interval():
    world = steady("pbft", is_busy=False, empty_blocks=True, block_interval_ms=300)
    world.expect_blocks(5)
    blocks = list(world.checks.blocks.values())[-5:]
    assert {later.time_ms - earlier.time_ms for earlier, later in pairwise(blocks)} == {300}
    assert {(block.payload, len(block.parent_certificate.votes)) for block in blocks[1:]} == {(b"", 4)}
