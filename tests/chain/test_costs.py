"""What a block costs, and what one validator can cost the others, in virtual time.

Disks and applications take no time. Unless a test says otherwise, links take 50 ms and the settings are the defaults.
"""

from collections import Counter
from itertools import pairwise
from random import Random
from statistics import mean

import pytest

from bftkit.chain import EngineChoice
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.clock import BEGINNING_MS
from bftkit.testing.simulator.world import ChainWorld

DELAY_MS = 50
DELAYS = {"raft": 4, "pbft": 4, "hotstuff": 6}
EQUAL, UNEQUAL = (1, 1, 1, 1), (3, 4, 4, 4)
ONE_TERM = 3_600_000

engines = pytest.mark.parametrize("engine", DELAYS)
byzantine_engines = pytest.mark.parametrize("engine", ["pbft", "hotstuff"])


class World(ChainWorld):
    """Counts the messages, and adds a delay on the links of one distant node."""

    distant: tuple[int, int] | None = None
    """The node, and the further milliseconds."""

    def __init__(self, *arguments, **settings):
        super().__init__(*arguments, **settings)
        self.messages = Counter()

    def _deliver(self, sender, receiver, data):
        self.messages[data[1]] += 1
        if self.distant is not None and self.distant[0] in (sender, receiver):
            self.environment.events.after(1_000 * self.distant[1], super()._deliver, sender, receiver, data)
        else:
            super()._deliver(sender, receiver, data)


def steady(engine: str, powers=EQUAL, *, is_busy=True, delay_ms=DELAY_MS, mempools=False, **rules) -> World:
    world = World(powers, engine, Profile(link_us=(1_000 * delay_ms, 0), sync_us=(0, 0), apply_us=(0, 0)), **rules)
    if mempools:
        world.use_mempools()
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(8)
    world.set_busy(is_busy=is_busy)
    return world


def rate(world: ChainWorld, duration_ms: int) -> float:
    """Return the blocks a second."""
    before = world.checks.height
    world.run(duration_ms)
    return 1_000 * (world.checks.height - before) / duration_ms


def latency_ms(world: ChainWorld, transaction: bytes, senders, waiters) -> int:
    """Return the time until some nodes have committed a transaction, whose result the certificate then proves."""
    began, first = world.now_ms, world.checks.height + 1
    world.submit(transaction, *senders)

    def is_proved() -> bool:
        heights = range(first, min(world.nodes[each].height for each in waiters) + 1)
        return any(transaction in world.checks.blocks[height].payload.split(b"\n") for height in heights)

    world.expect("the transaction", is_proved)
    return world.now_ms - began


def shares(world: ChainWorld, blocks: int) -> list[int]:
    first = world.checks.height + 1
    world.expect_blocks(blocks, within_ms=600_000)
    proposers = Counter(world.checks.blocks[height].proposer for height in range(first, first + blocks))
    return [proposers[key] for key in world.keys]


# --- Delays and messages ----------------------------------------------------------------------------------------------


@pytest.mark.quick("(1, 1, 1, 1)-*")
@engines
@pytest.mark.parametrize("term_ms", [0, ONE_TERM])
@pytest.mark.parametrize(
    "powers", [EQUAL, UNEQUAL, pytest.param((1, 2, 3, 4, 5, 6, 7), marks=pytest.mark.full)], ids=str
)
def test_every_block_is_proved_everywhere_within_its_message_delays(engine, powers, term_ms):
    world = steady(engine, powers, term_ms=term_ms)
    for height in range(world.checks.height + 1, world.checks.height + 20):
        world.expect("a block", lambda: all(node.height >= height for node in world.nodes))
        proposed_ms = world.checks.blocks[height].time_ms - BEGINNING_MS
        assert world.now_ms - proposed_ms <= DELAYS[engine] * DELAY_MS


@pytest.mark.parametrize(("engine", "delays"), [("raft", 6.5), ("pbft", 6.5), ("hotstuff", 9.5)])
def test_at_depth_1_a_transaction_is_proved_within_a_few_message_delays(engine, delays):
    """It reaches all validators of a busy chain, at each phase of a block in turn. The mean counts."""
    world, period_ms, waits = steady(engine, term_ms=ONE_TERM), DELAYS[engine] * DELAY_MS, []
    for step in range(20):
        world.expect_blocks(1)
        world.run(period_ms * (2 * step + 1) // 40)
        waits.append(latency_ms(world, b"transaction %d" % step, range(4), range(4)))
    assert mean(waits) <= delays * DELAY_MS


@pytest.mark.parametrize(("engine", "delays"), [("raft", 1.3), ("pbft", 1.3), ("hotstuff", 2)])
def test_at_depth_4_blocks_follow_within_one_or_two_message_delays(engine, delays):
    world = steady(engine, term_ms=ONE_TERM, depth=4)
    world.run(2_000)
    assert 1_000 / rate(world, 6_000) <= delays * DELAY_MS


def messages_per_block(engine: str, validators: int, blocks: int) -> float:
    world = steady(engine, (1,) * validators, term_ms=ONE_TERM, depth=4)
    world.messages.clear()
    before, stable = world.checks.height, world.nodes[-1].machine.ordering.progress[1]
    world.expect_blocks(blocks)
    assert world.nodes[-1].machine.ordering.progress[1] > stable, "checkpoints are included"
    return world.messages.total() / (world.checks.height - before)


@pytest.mark.full
@pytest.mark.slow
def test_hotstuff_sends_at_most_1_000_messages_for_a_block_of_100_validators():
    assert messages_per_block("hotstuff", 100, 20) <= 1_000


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["raft", "hotstuff"])
def test_messages_grow_linearly_in_large_sets(engine):
    assert messages_per_block(engine, 40, 32) / 39 <= 1.1 * messages_per_block(engine, 20, 32) / 19


@engines
def test_a_barrier_takes_one_round_trip_and_no_block(engine):
    world = steady(engine, (*EQUAL, 0), is_busy=False)
    world.run(2_000)
    for node in (world.nodes[1], world.nodes[4]):
        height, number = world.checks.height, node.barrier()
        world.expect("the barrier", lambda: node.fresh.number == number, within_ms=2 * DELAY_MS + 1)
        assert node.fresh.height == height == world.checks.height


# --- What one validator costs -----------------------------------------------------------------------------------------


def never_ends_its_term(world: ChainWorld, instance: int) -> None:
    """Give a validator a monotonic clock by which its term has always just begun."""
    watchdog = world.corrupt(instance).machine.watchdog
    watchdog.is_term_over = lambda: False
    watchdog.is_grace_over = lambda state: False


@pytest.mark.slow
@engines
@pytest.mark.parametrize("pause_ms", [700, 1_100])
def test_a_slow_leader_leaves_half_of_the_rate(engine, pause_ms):
    world = steady(engine, delay_ms=25)
    usual = rate(world, 8_000)
    never_ends_its_term(world, 0)
    world.nodes[0].call_us["propose"] = 1_000 * pause_ms
    assert rate(world, 60_000) >= usual / 2


@engines
@pytest.mark.full
@pytest.mark.quick("hotstuff")
def test_a_censored_transaction_waits_at_most_8_seconds(engine):
    world = steady(engine, delay_ms=25, mempools=True)
    never_ends_its_term(world, 0)
    world.nodes[0].ledger.propose = lambda context: b""
    waits = []
    for number in range(30):
        world.run(370)
        waits.append(latency_ms(world, b"transaction %d" % number, [1], [1]))
    assert 2_000 < max(waits) <= 8_000


@engines
@pytest.mark.slow
def test_a_distant_validator_at_most_doubles_the_mean_latency_of_a_caller(engine):
    """The caller sends one transaction after another, for a whole rotation, in a cluster with links of 1 ms."""

    def mean_ms(distance_ms: int, duration_ms: int) -> float:
        world = steady(engine, delay_ms=1, is_busy=False)
        world.distant, waits, end = (3, distance_ms), [], world.now_ms + duration_ms
        while world.now_ms < end:
            waits.append(latency_ms(world, b"call %d" % len(waits), range(4), [0]))
        return mean(waits)

    assert mean_ms(99, 9_000) <= 2 * mean_ms(0, 1_000)


@byzantine_engines
@pytest.mark.parametrize("down", [0, pytest.param(2, marks=pytest.mark.full)])
def test_with_a_term_of_0_a_disconnected_validator_costs_at_most_a_fifth_of_the_rate(engine, down):
    world = steady(engine, term_ms=0)
    usual = rate(world, 4_000)
    world.nodes[down].crash()
    assert rate(world, 20_000) >= 0.8 * usual


# --- Shares -----------------------------------------------------------------------------------------------------------


@engines
@pytest.mark.full
def test_with_a_term_of_0_blocks_go_exactly_by_power(engine):
    assert shares(steady(engine, (1, 2, 3, 4), term_ms=0), 100) == [10, 20, 30, 40]


@pytest.mark.full
def test_blocks_go_by_power_on_a_quiet_chain_too():
    world = steady("pbft", (1, 2, 3, 4), is_busy=False, term_ms=0)
    world.run(1_000)
    for number in range(100):
        world.run(300)
        latency_ms(world, b"%d" % number, range(4), range(4))
    proposers = Counter(block.proposer for block in list(world.checks.blocks.values())[-100:])
    assert [proposers[key] for key in world.keys] == [10, 20, 30, 40]


@pytest.mark.slow
@engines
def test_moving_stake_between_keys_gains_no_blocks(engine):
    """The owner of a fifth of the stake moves it among three keys in every block, some of which leave and return."""
    world, random = steady(engine, (200, 200, 200, 200, 198, 1, 1), term_ms=0), Random(1)
    world.changes = lambda height: (world.stakes([200] * 4 + random.sample([199, 1, 0], 3)), None)
    assert sum(shares(world, 150)[4:]) <= 150 // 5 + 1


@engines
@pytest.mark.full
@pytest.mark.parametrize("down", range(4))
@pytest.mark.quick("0-pbft", "1-raft", "2-hotstuff")
def test_changing_powers_in_every_block_with_one_validator_down(engine, down):
    world = steady(engine, UNEQUAL)
    usual = rate(world, 4_000)
    world.changes = lambda height: (
        world.stakes([100 * power + (height + node) % 7 for node, power in enumerate(UNEQUAL)]),
        None,
    )
    world.nodes[down].crash()
    assert rate(world, 20_000) >= usual * (0.25 if engine == "raft" else 0.75)
    assert all(result.next_validators for result in list(world.checks.results.values())[-10:])
    other = EngineChoice("raft" if engine == "pbft" else "pbft")
    for node in world.correct:
        node.configure(other)
    world.expect("the swap", lambda: world.checks.engine == other, within_ms=4_000)
    world.expect_blocks(2, within_ms=4_000)


# --- An idle chain ----------------------------------------------------------------------------------------------------


@engines
def test_an_idle_chain_writes_nothing_and_needs_no_empty_block(engine):
    world = steady(engine, is_busy=False)
    world.run(2_000)
    height = world.checks.height
    assert world.checks.blocks[height].payload
    assert world.checks.results[height].app_hash == world.nodes[0].ledger.results[-1].app_hash
    before = [node.disk.operations for node in world.nodes], world.environment.counters["propose"]
    world.run(5_000)
    assert ([node.disk.operations for node in world.nodes], world.environment.counters["propose"]) == before


@engines
def test_a_transaction_that_one_mempool_has_waits_for_no_timeout(engine):
    world = steady(engine, is_busy=False, mempools=True)
    for node in world.nodes:
        world.run(1_100)
        assert (
            latency_ms(world, b"for %d" % node.instance, [node.instance], range(4)) <= (DELAYS[engine] + 1) * DELAY_MS
        )


def test_empty_blocks_keep_their_interval_and_collect_all_votes():
    world = steady("pbft", is_busy=False, empty_block_interval_ms=700, block_interval_ms=300)
    world.expect_blocks(6)
    blocks = list(world.checks.blocks.values())[-5:]
    assert {later.time_ms - earlier.time_ms for earlier, later in pairwise(blocks)} == {700 + 4 * DELAY_MS}
    assert {(block.payload, len(block.last_certificate.votes)) for block in blocks} == {(b"", 4)}
