"""What gossip costs, and what happens when more transactions come than the chain can commit."""

from collections import Counter
from math import inf

import pytest

from benchmarks.conditions import Conditions, MempoolWorld
from bftkit.bench.application import MessageKind
from bftkit.chain import Admission
from bftkit.chain.formats.messages import EngineMessage, Proposal
from bftkit.chain.protocol.mempool.entrance import WAIT_TIMEOUTS
from bftkit.chain.protocol.mempool.pool import OVERLOADED
from bftkit.testing.simulator.bandwidth import Bandwidth
from bftkit.testing.simulator.strategies import Strategy
from tests.chain.protocol.mempool.test_gossip import height_of
from tests.chain.worlds import engines

WAIT_MS = 1_000 * WAIT_TIMEOUTS


def gossip_per_byte(world: MempoolWorld, instances, bytes_per_s=320_000, seconds=3) -> float:
    world.run(500)
    world.offers_until_ms = world.now_ms + 1_000 * seconds
    world.offer(bytes_per_s, 8_192, instances)
    world.run(1_000 * seconds + 2_000)
    assert world.committed_bytes > 0.98 * bytes_per_s * seconds
    return world.received[MessageKind.TRANSACTIONS] / world.committed_bytes


@engines
@pytest.mark.parametrize("delay_ms", [25, 50])
def test_a_validator_receives_a_transaction_about_once(engine, delay_ms):
    """Six validators get it in the block, and one before. To send it to all would take another six copies."""
    world = MempoolWorld(7, engine, Conditions(inf, delay_ms))
    gossip = gossip_per_byte(world, range(7))
    assert gossip < 1.6
    assert gossip + world.received[MessageKind.PROPOSALS] / world.committed_bytes <= 1.3 * 7


@pytest.mark.full
def test_a_full_node_sends_a_transaction_to_one_validator():
    assert gossip_per_byte(MempoolWorld((1,) * 7 + (0,), "pbft", Conditions()), [7], seconds=6) < 2.5


@pytest.mark.slow
def test_the_next_leader_does_not_get_what_an_open_block_holds():
    copies = {}
    for rechecks in 64, 1 << 30:  # with the second, each verdict may depend on the earlier ones
        world = MempoolWorld(4, "pbft", Conditions(), depth=4, term_ms=500)
        for node in world.nodes:
            node.crash()
        world.use_mempools(16 << 20, rechecks=rechecks)
        world.start()
        copies[rechecks] = gossip_per_byte(world, [3])
    assert copies[64] < copies[1 << 30] - 0.03


def test_a_validator_whose_uplink_is_far_slower_than_the_others_passes_on_what_that_uplink_can_carry():
    """Batches that fit the others' uplinks would reach each leader after its term, and grow with the backlog."""
    world = MempoolWorld(4, "pbft", Conditions(uplink_mbit=100))
    world.network.limit(2, Bandwidth(uplink_mbit=2))
    world.run(1_000)
    world.offer(100_000, 10_000, [2])
    world.run(20_000)
    assert world.committed_bytes > 0.85 * 100_000 * 20
    assert not reasons_of(world)


def test_a_full_node_that_reaches_no_validator_notices_that_its_uplink_is_fast_again():
    """It sends to all its peers at once, and each must still get batches that are long enough to be timed."""
    world = MempoolWorld((1, 0, 0, 0, 0, 0), "pbft", Conditions(uplink_mbit=100, delay_ms=50))
    world.drops = lambda sender, receiver, _: {sender, receiver} == {0, 5}
    world.run(3_000)
    world.network.limit(5, Bandwidth(uplink_mbit=2))
    for number in range(30):
        world.submit((b"%d slow" % number).ljust(4_000), 5)
    world.run(6_000)
    world.network.limit(5, Bandwidth(uplink_mbit=100))
    before = world.committed_bytes
    world.offer(300_000, 4_000, [5])
    world.run(4_000)
    assert world.committed_bytes - before > 0.75 * 300_000 * 4


def limited(per_block: int = 10, **rules) -> MempoolWorld:
    """Return a chain whose application takes few transactions for a block, about 70 in a second."""
    world = MempoolWorld(4, "pbft", Conditions(), block_interval_ms=40)
    for node in world.nodes:
        node.crash()
        node.ledger.propose = lambda context: b"\n".join(context.transactions[:per_block]) or None
    world.use_mempools(16 << 20, searches=False, **rules)
    world.start()
    world.run(500)
    return world


def waits_of(world: MempoolWorld, since_ms: int) -> list[int]:
    """List how long the final transactions have waited that were submitted since some time."""
    first_ms = world.checks.blocks[1].time_ms - 500
    blocks = world.checks.blocks.values()
    times = [
        (int(line.split()[1]), block.time_ms - first_ms) for block in blocks for line in block.payload.splitlines()
    ]
    return [ended - began for began, ended in times if began >= since_ms]


def reasons_of(world: MempoolWorld) -> Counter[str]:
    return Counter(each.reason for node in world.nodes for each in node.outcomes.values() if each.reason)


@pytest.mark.slow
@pytest.mark.parametrize("evicts", [True, False])
def test_at_three_times_its_capacity_a_chain_refuses_the_surplus_and_commits_the_rest_soon(evicts):
    world = limited(evicts=evicts)
    world.offer(210 * 100, 100, [1, 3])
    world.run(25_000)
    assert world.committed_bytes > 0.9 * 70 * 100 * 25
    assert max(waits_of(world, 8_000)) < 2.5 * WAIT_MS
    assert list(reasons_of(world)) == [OVERLOADED]


def test_below_its_capacity_a_chain_refuses_nothing_not_even_a_burst():
    world = limited()
    world.offer(40 * 100, 100, range(4))
    for number in range(150):
        world.submit(b"%d 500 burst" % number, 1)
    world.run(8_000)
    assert not reasons_of(world)


def test_a_burst_on_a_slow_but_idle_chain_is_not_refused():
    world = MempoolWorld(4, "hotstuff", Conditions(delay_ms=300))
    world.offer(1_000, 1_000, [1])
    world.run(20_000)
    for number in range(100):
        world.submit((b"%d burst" % number).ljust(1_000), 1)
    world.run(100)
    assert not reasons_of(world)


def test_transactions_that_the_leaders_omit_do_not_close_the_entrance():
    world = limited()
    for node in world.nodes:
        node.ledger.propose = lambda context: b"\n".join(each for each in context.transactions if b"-" in each) or None
    for number in range(50):
        world.submit(b"junk %d" % number, 1)
    world.offer(10 * 100, 100, [2])
    world.run(7_000)
    world.offer(10 * 100, 100, [1])
    world.run(2_000)
    assert not reasons_of(world)


@pytest.mark.slow
@pytest.mark.parametrize("fee", [lambda number: number, lambda number: number * 7_919 % 1_000], ids=["rising", "mixed"])
def test_an_overload_with_different_priorities_does_not_fill_the_pool(fee):
    world = limited()
    for node in world.nodes:
        node.ledger.admit = lambda transactions: [
            Admission(priority=fee(int(each.split()[0]))) for each in transactions
        ]
    world.offer(210 * 100, 100, [1])
    world.run(10_000)
    assert len(world.nodes[1].machine.intake.pool.entries) < 1.3 * 80 * WAIT_MS / 1_000


def test_a_better_transaction_enters_an_overloaded_node():
    world = limited()
    for node in world.nodes:
        node.ledger.admit = lambda transactions: [Admission(priority=int(each == b"rich")) for each in transactions]
    world.offer(300 * 100, 100, [1])
    world.expect("a refusal", lambda: world.now_ms > 3_000 and reasons_of(world))
    world.submit(b"rich", 1)
    world.expect("its block", lambda: height_of(world, 1, b"rich"), 1_500)


def test_a_chain_that_has_stopped_refuses_nothing_until_the_pool_is_full():
    world = limited()
    world.nodes[2].crash()
    world.nodes[3].crash()
    world.offer(50 * 100, 100, [1])
    world.run(12_000)
    assert not reasons_of(world)


class ShowsOnlyOne(Strategy):
    """Leads, but sends its blocks and its engine's messages only to the third validator."""

    def delay_ms(self, machine, peer, message):
        is_hidden = isinstance(message, Proposal | EngineMessage) and peer != machine.state.validators.keys[2]
        return None if is_hidden else 0


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_leader_that_shows_its_block_only_to_a_transactions_holder_is_replaced(engine):
    world = MempoolWorld(4, engine, Conditions())
    world.attack(0, ShowsOnlyOne)
    world.run(500)
    world.submit(b"one", 2)
    world.expect("its block", lambda: height_of(world, 2, b"one"), 2_500)


@pytest.mark.slow
def test_on_slow_links_below_capacity_a_transaction_does_not_go_to_all():
    world = MempoolWorld(7, "pbft", Conditions(uplink_mbit=4, delay_ms=100))
    assert gossip_per_byte(world, range(7), bytes_per_s=30_000, seconds=20) < 2.5
