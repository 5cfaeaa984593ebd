"""Terms and turns limit what one validator can take from the others."""

from collections import Counter

import pytest

from bftkit.chain.formats.messages import CODEC, EngineMessage
from bftkit.testing.simulator.progress import expect_progress
from bftkit.testing.simulator.strategies import STRATEGIES, Censor, Greedy, Late, Mute, Slow
from bftkit_pbft.messages import PrePrepare, Suspect
from tests.chain.progress.scripts import byzantine_engines, leader_of, suspicions
from tests.chain.test_costs import engines, rate, steady
from tests.portions import one_in


@pytest.mark.quick("pbft-lies-0", "hotstuff-orders late-0", "pbft-keeps pieces-0")
@pytest.mark.parametrize(
    "case",
    one_in(5, [(engine, name, term) for engine in ("pbft", "hotstuff") for name in STRATEGIES for term in (0, 1_000)]),
    ids=lambda case: "-".join(map(str, case)),
)
def test_no_strategy_takes_more_than_its_turns_and_the_timeouts(case):
    engine, name, term_ms = case
    world = steady(engine, delay_ms=10, block_interval_ms=200, term_ms=term_ms, depth=2, collect_above=2)
    world.attack(leader_of(world), STRATEGIES[name])
    expect_progress(world, 6)


@pytest.mark.quick("Slow-hotstuff")
@engines
@pytest.mark.parametrize("strategy", [Slow, Censor])
def test_a_leader_that_does_not_end_its_term_is_replaced(engine, strategy):
    world = steady(engine)
    world.attack(leader_of(world), strategy)
    expect_progress(world, 4)


def test_a_leader_with_prompt_blocks_cannot_live_on_the_block_interval():
    """No clock runs during the interval, so such a leader would hardly use the time after its term."""
    world = steady("pbft", delay_ms=2, block_interval_ms=500)
    serial = world.checks.state.handoff.serial
    world.attack(leader_of(world), Censor)
    world.expect("the end of its term", lambda: world.checks.state.handoff.serial > serial, within_ms=5_000)


@byzantine_engines
@pytest.mark.full
def test_late_blocks_that_end_their_epochs_prolong_no_term(engine):
    world = steady(engine, delay_ms=10, block_interval_ms=200, term_ms=1_000, collect_above=2, depth=2)
    world.attack(leader_of(world), Late)
    expect_progress(world, 6)
    assert sum(result.next_parameters is not None for result in world.checks.results.values()) >= 3


@pytest.mark.slow
@pytest.mark.parametrize("late_ms", [800, 1_150])
def test_a_primary_that_delays_each_pre_prepare_leaves_a_fifth_of_the_rate(late_ms):
    world = steady("pbft")
    usual, liar, send = rate(world, 2_000), world.corrupt(0), world.network.send

    def send_late(sender, receiver, data):
        message, inner = CODEC.decode(data), None
        if sender == liar.instance and isinstance(message, EngineMessage):
            inner = liar.machine.ordering.codec.decode(message.data)
        if not isinstance(inner, Suspect):
            world.environment.events.after(
                1_000 * late_ms * isinstance(inner, PrePrepare), send, sender, receiver, data
            )

    world.network.send = send_late
    assert min(rate(world, 12_000), rate(world, 12_000)) > usual / 5


@pytest.mark.slow
@engines
def test_correct_leaders_end_their_terms_without_being_suspected(engine):
    """The terms end at each stage of a block."""
    for term_ms in range(1_000, 1_300, 50):
        world = steady(engine, term_ms=term_ms)
        before = suspicions(world)
        expect_progress(world, 1)
        assert suspicions(world) == before


@byzantine_engines
def test_a_light_validator_that_proposes_at_once_gets_no_transaction_of_a_quiet_chain(engine):
    world = steady(engine, (1_000,) * 5 + (1,), is_busy=False, delay_ms=10)
    dust = world.attack(5, Greedy)
    for number in range(10):
        world.run_coarsely(2_000, 1_000)
        world.submit(b"fee %d" % number, *range(6))
        world.expect_blocks(1)
    proposers = Counter(block.proposer for block in world.checks.blocks.values() if block.payload.startswith(b"fee"))
    assert proposers.total() >= 9 and dust.key not in proposers


@byzantine_engines
@pytest.mark.parametrize("collect_above", [16, 2])
def test_a_leader_that_sends_its_successor_nothing_does_not_cost_it_its_turn(engine, collect_above):
    world = steady(engine, (1,) * 7, term_ms=0, collect_above=collect_above)
    world.corrupt(0)
    world.drops = lambda sender, receiver, message: (sender, receiver) == (0, 1)
    world.expect_blocks(22)
    proposers = [block.proposer for block in world.checks.blocks.values()][-21:]
    assert proposers.count(world.keys[1]) == 3


@pytest.mark.slow
def test_silent_neighbours_do_not_cost_one_timeout_after_another_in_every_rotation():
    """If each were followed by the next, four of them would cost 4 + 3 + 2 + 1 views in each rotation."""
    world, views = steady("hotstuff", (1,) * 13, term_ms=0, delay_ms=10, collect_above=4), {}
    for instance in range(1, 5):
        world.attack(instance, Mute)
    last = world.checks.state.handoff.serial + 26

    def has_rotated_twice() -> bool:
        ordering = world.nodes[0].machine.ordering
        views[ordering.epoch] = ordering.view
        return world.checks.state.handoff.serial > last

    world.expect("two rotations", has_rotated_twice)
    assert 8 <= sum(views.values()) <= 16
