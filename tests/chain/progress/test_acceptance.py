"""A `validate` that depends on the clock or on a local view halts no chain, and lets no invalid block through."""

import pytest

from bftkit.chain.formats.messages import Vote, Voucher
from bftkit.chain.protocol.events import Validate
from bftkit.testing.simulator.strategies import Liar
from tests.chain.progress.scripts import MINUTES_MS, leader_of, move_price, others, suspicions
from tests.chain.test_costs import DELAY_MS, ONE_TERM, engines, steady
from tests.portions import one_in


@engines
@pytest.mark.parametrize("stage", one_in(3, range(6)))
def test_the_chain_continues_if_the_price_moves_during_an_outage(engine, stage):
    world = steady(engine)
    world.run(stage * DELAY_MS)
    world.drops = lambda sender, receiver, message: True
    world.run_coarsely(MINUTES_MS, 3_000)
    world.drops = None
    move_price(world)
    world.expect_blocks(2, within_ms=10_000)


def test_a_new_leader_does_not_pause_after_a_block_that_has_spanned_an_outage():
    world = steady("raft")
    world.run(DELAY_MS)
    world.drops = lambda sender, receiver, message: True
    world.run_coarsely(30_000, 3_000)
    world.drops = None
    world.expect_blocks(3, within_ms=2_000)


@engines
def test_a_refusal_expires_so_that_a_short_disagreement_costs_no_leader(engine):
    world = steady(engine, term_ms=ONE_TERM)
    followers, before = others(world), suspicions(world)
    for node in followers:
        node.ledger.accepts = lambda block: False
    world.run(7 * DELAY_MS)
    for node in followers:
        node.ledger.accepts = lambda block: True
    world.expect_blocks(3)
    assert suspicions(world) == before


@engines
def test_a_validator_signs_an_ordered_block_that_it_refuses_if_a_third_vouches_for_it(engine):
    """The vouchers arrive only while its application is refusing the block once more."""
    world = steady(engine, term_ms=ONE_TERM, is_busy=False)
    world.run(1_000)
    doubter, down, _ = others(world)
    doubter.ledger.accepts = lambda block: block.payload != b"stale"
    world.submit(b"stale", leader_of(world))
    world.drops = lambda sender, receiver, message: isinstance(message, Vote)
    world.expect("a vote", lambda: down.machine.votes.signed_height > world.checks.height)
    down.crash()
    doubter.call_us["validate"] = 313_000
    world.drops = lambda _, __, message: (
        isinstance(message, Voucher) and not isinstance(doubter.machine.calls.current, Validate)
    )
    world.expect_blocks(1, within_ms=3_000)


@engines
def test_an_acceptance_outlasts_a_power_failure_during_which_the_price_moves(engine):
    world = steady(engine, term_ms=ONE_TERM)
    world.drops = lambda sender, receiver, message: isinstance(message, Vote)
    world.run(14 * DELAY_MS)
    assert all(node.machine.ordering.ordered[0] == world.checks.height + 1 for node in world.nodes)
    for node in world.nodes:
        node.crash()
    world.drops = None
    move_price(world)
    world.start()
    world.expect_blocks(2, within_ms=5_000)


@pytest.mark.parametrize(("size", "majority_engines"), [(3, ["raft"]), (4, [])], ids=["majority", "two thirds"])
def test_raft_gets_past_a_stale_block_that_only_its_leader_has_accepted(size, majority_engines):
    """One validator is down, so no other can be elected. The leader must vouch for the block, or discard it."""
    world = steady("raft", (1,) * size, term_ms=ONE_TERM, majority_engines=majority_engines)
    down, *followers = others(world)
    down.crash()
    for node in followers:
        node.ledger.accepts = lambda block: False
    world.run(600)
    move_price(world)
    world.expect_blocks(2, within_ms=20_000)


def test_the_leader_of_a_majority_cannot_overrule_the_applications_that_refuse_its_block():
    world = steady("raft", (1, 1, 1), term_ms=ONE_TERM, majority_engines=["raft"])
    world.corrupt(leader_of(world)).ledger.cheats = True
    world.expect_blocks(5, within_ms=10_000)


@engines
def test_a_leader_that_vouches_for_its_own_invalid_block_is_replaced(engine):
    world = steady(engine, term_ms=ONE_TERM)
    world.attack(leader_of(world), Liar)
    world.expect_blocks(5, within_ms=10_000)
