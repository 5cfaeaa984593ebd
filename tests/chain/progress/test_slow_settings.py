"""With default settings, a chain makes progress on slow links and disks, and with a slow `propose`."""

from dataclasses import replace
from functools import partial

import pytest

from benchmarks.conditions import Conditions, LoadedWorld
from bftkit.chain import EngineChoice
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.bandwidth import Bandwidth
from bftkit.testing.simulator.strategies import Mute
from bftkit.testing.simulator.world import ChainWorld
from tests.chain.progress.scripts import leader_of, others, suspicions
from tests.chain.test_costs import engines
from tests.testing.template.simplex import simplex_spec

MIB = 1 << 20


def ceiling(validators: int, uplink_mbit: float) -> float:
    """Return the bytes a second that a leader can send to all others."""
    return 125_000 * uplink_mbit / (validators - 1)


@pytest.mark.slow
@pytest.mark.parametrize(("validators", "uplink_mbit"), [(7, 12.5), pytest.param(25, 50, marks=pytest.mark.slow)])
def test_an_application_that_always_has_the_longest_block_gets_half_of_the_uplink_from_the_start(
    validators, uplink_mbit
):
    """A leader needs four timeouts to send a block."""
    world = LoadedWorld(validators, "pbft", Conditions(uplink_mbit), length=MIB)
    world.run(40_000)
    assert world.committed_bytes >= 40 * ceiling(validators, uplink_mbit) / 2


@pytest.mark.quick("raft")
@engines
def test_blocks_of_the_wanted_length_use_a_slow_uplink_well_and_are_not_late(engine):
    world = LoadedWorld(4, engine, Conditions(uplink_mbit=3))
    world.run(15_000)
    before = suspicions(world)
    assert world.bytes_per_s(8_000, 4) >= 0.7 * ceiling(4, 3)
    assert suspicions(world) == before


def test_payloads_longer_than_a_message_make_progress_on_a_slow_uplink():
    world = LoadedWorld(4, "pbft", Conditions(uplink_mbit=10), length=2 * MIB, max_payload_bytes=2 * MIB)
    world.expect_blocks(3, within_ms=40_000)


@pytest.mark.slow
def test_a_pipeline_is_not_filled_beyond_what_the_uplink_carries_in_time():
    world = LoadedWorld(4, "pbft", Conditions(uplink_mbit=10), depth=4)
    world.run(12_000)
    before = suspicions(world)
    assert world.bytes_per_s(8_000, 8) >= 0.7 * ceiling(4, 10)
    assert suspicions(world) == before


@pytest.mark.slow
def test_a_validator_with_a_far_slower_uplink_than_the_others_learns_to_keep_its_turns():
    world = LoadedWorld(4, "pbft", Conditions(), max_payload_bytes=MIB // 4, block_interval_ms=400)
    world.network.limit(2, Bandwidth(uplink_mbit=3))
    world.run(20_000)
    before, height = suspicions(world), world.checks.height
    world.run(12_000)
    assert suspicions(world) == before
    assert world.keys[2] in {block.proposer for block in world.checks.blocks.values() if block.height > height}


def test_a_leader_stops_sending_its_block_when_it_is_replaced():
    world = LoadedWorld(4, "pbft", Conditions(uplink_mbit=3))
    world.run(500)
    world.expect("another leader", lambda: world.nodes[0].machine.ordering.view == 1)
    world.run(300)
    sent = world.network.sent_bytes[0]
    world.run(1_000)
    assert world.network.sent_bytes[0] - sent < 20_000


@pytest.mark.quick("disk-raft")
@engines
@pytest.mark.parametrize(
    "slow",
    [Conditions(delay_ms=600), Conditions(sync_ms=1_200), Conditions(propose_ms=6_000)],
    ids=["far", "disk", "app"],
)
def test_the_timeout_follows_a_slow_spell_in_which_a_swap_works_and_a_silent_leader_is_cheap_soon_after(engine, slow):
    world = LoadedWorld(4, engine, Conditions(), length=100, block_interval_ms=200)
    world.expect_blocks(3)
    world.change(slow)
    world.expect_blocks(8, within_ms=120_000)
    before = suspicions(world)
    world.expect_blocks(3)
    assert suspicions(world) == before
    other = EngineChoice.of("pbft" if engine == "raft" else "raft")
    for node in world.nodes:
        node.configure(other)
    world.expect("the swap", lambda: world.checks.engine == other)
    world.expect_blocks(2)
    world.change(Conditions())
    world.run(15_000)
    world.attack(leader_of(world), Mute)
    world.expect_blocks(2, within_ms=2_500)


def test_a_leader_is_given_the_time_that_its_own_propose_has_needed():
    world = LoadedWorld(4, "pbft", Conditions(propose_ms=6_000), length=100)
    world.expect_blocks(1, within_ms=22_000)


def test_the_timeout_settles_when_propose_takes_longer_than_it():
    world = LoadedWorld(4, "pbft", Conditions(delay_ms=10, propose_ms=2_500), length=100)
    world.expect_blocks(5)
    before = suspicions(world)
    world.expect_blocks(12, within_ms=12 * 2_600)
    assert suspicions(world) == before


def test_the_mempool_offers_the_wanted_length_but_starves_no_longer_transaction():
    def propose(original, context):
        contexts.append(context)
        return original(context)

    world, contexts = ChainWorld(), []
    world.use_mempools(max_bytes=16 * MIB)
    for node in world.nodes:
        node.ledger.propose = partial(propose, node.ledger.propose)
        node.has_small_limits = False
        world.network.limit(node.instance, Bandwidth(uplink_mbit=3))
    world.start()
    world.run(500)
    long = b"long".ljust(200_000, b".")
    for number in range(150):
        world.run(20)
        world.submit(long if number == 75 else (b"%d" % number).ljust(4_000, b"."), *range(4))
    world.expect("all transactions", lambda: sum(len(each.payload) for each in world.checks.blocks.values()) > 795_000)
    assert any(long in block.payload for block in world.checks.blocks.values())
    assert min(each.wanted_payload_bytes for each in contexts) < len(long)
    for context in contexts:
        assert sum(len(each) for each in context.transactions if each != long) <= context.wanted_payload_bytes


@pytest.mark.parametrize(("engine", "key_ms"), [("hotstuff", 700), ("pbft", 1_100)])
def test_slow_keys_do_not_pass_for_failed_ones(engine, key_ms):
    world = LoadedWorld(4, engine, Conditions(), length=100)
    for node in world.nodes:
        node.key_us = 1_000 * key_ms
    world.expect_blocks(5)


def test_a_validator_that_every_quorum_needs_gets_the_time_that_its_validate_has_needed():
    """The others wait patiently, so no view ends, and its own timeout learns nothing."""
    world = ChainWorld(timeout_ms=100_000, term_ms=0)
    slow = world.nodes[1]
    slow.settings = replace(slow.settings, timeout_ms=1_000)
    slow.call_us["validate"] = 5_000_000
    world.set_busy(is_busy=True)
    for node in world.nodes[:3]:
        node.start()
    world.expect("a block", lambda: world.checks.height > 0, within_ms=20_000)


@pytest.mark.slow
def test_an_engine_that_changes_its_leader_with_each_block_makes_progress_on_slow_disks():
    LoadedWorld(4, "simplex", Conditions(sync_ms=1_200), length=100, specs=[simplex_spec()]).expect_blocks(4, 120_000)


@pytest.mark.slow
def test_a_quiet_chain_forgets_a_slow_spell_although_few_leaders_have_had_a_turn_since():
    world = ChainWorld((1,) * 7, profile=Profile(sync_us=(1_200_000, 0)))
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(5, within_ms=120_000)
    world.environment.profile = Profile()
    world.set_busy(is_busy=False)
    assert world.nodes[0].machine.watchdog.timeout_ms > 5_000
    for number in range(2):
        world.run_coarsely(29_000, 500)
        world.submit(b"rare %d" % number, *range(7))
        world.expect_blocks(1)
    assert {node.machine.watchdog.timeout_ms for node in world.nodes} == {1_000}


@pytest.mark.parametrize(("validators", "length"), [(3, 100), (4, 100_000)], ids=["short blocks", "long blocks"])
def test_an_outage_within_one_turn_is_not_taken_for_the_time_that_a_block_needs(validators, length):
    """The followers' disks hang for ten minutes, so they can neither acknowledge the block nor elect another leader."""
    world = LoadedWorld(validators, "raft", Conditions(uplink_mbit=100), length=length, block_interval_ms=300)
    world.expect_blocks(3)
    followers = others(world)
    world.run(100)
    for sync_us in (600_000_000, 0):
        for node in followers:
            node.disk.slow("sync", sync_us)
        world.run(1_000)
    world.run_coarsely(597_000, 20_000)
    timeouts = set()
    world.after_event = lambda: timeouts.update(node.machine.watchdog.timeout_ms for node in world.nodes)
    world.expect_blocks(3)
    assert max(timeouts) < 17_000


def test_an_outage_within_a_transfer_is_not_taken_for_the_speed_of_the_link():
    world = LoadedWorld(3, "raft", Conditions(uplink_mbit=100), length=1_000_000, block_interval_ms=300)
    world.expect_blocks(3)

    def is_arriving() -> bool:
        flows = [node.machine.arrivals.proposal_from(world.keys[leader_of(world)]) for node in world.nodes]
        return any(flow and flow.ms_per_byte for flow in flows)

    world.expect("a part of a block", is_arriving)
    for node in world.nodes:
        world.network.limit(node.instance, Bandwidth(uplink_mbit=1e-6))
    world.run_coarsely(600_000, 20_000)
    for node in world.nodes:
        world.network.limit(node.instance, Bandwidth(uplink_mbit=100))
    timeouts = set()
    world.after_event = lambda: timeouts.update(node.machine.watchdog.timeout_ms for node in world.nodes)
    world.expect_blocks(4)
    assert max(timeouts) < 17_000
