"""Long blocks on limited uplinks, with correct and hostile leaders and relays."""

import dataclasses
from collections import Counter
from itertools import product

import pytest
from msgspec.structs import replace

from benchmarks.conditions import Conditions, LoadedWorld
from bftkit.bench.application import MessageKind
from bftkit.chain.formats.messages import CODEC, FetchProposal, Missing, Proposal, has_type
from bftkit.chain.formats.shards import MAX_SHARD_BYTES, Dispersal, Shard, coded_parts
from bftkit.chain.protocol.spreading.dispersals import MAX_EARLY_SHARD_BYTES
from bftkit.testing.simulator.bandwidth import Bandwidth
from bftkit.testing.simulator.shard_strategies import CheatsWithShards, FloodsShards, signed_shards
from bftkit.testing.simulator.strategies import Strategy
from tests.chain.worlds import engines, needs_code

pytestmark = needs_code

MBIT = 4
UPLINK = 125_000 * MBIT


class Watched(LoadedWorld):
    """It counts what each node sends."""

    def __init__(self, validators=7, engine="pbft", mbit=MBIT, **rules) -> None:
        self.sent = Counter()
        super().__init__(validators, engine, Conditions(mbit), **rules)

    def _send(self, instance, peers, data):
        for kind in Shard, Proposal, FetchProposal, Missing:
            self.sent[kind, instance] += has_type(data, kind)
        super()._send(instance, peers, data)

    def total(self, kind) -> int:
        return sum(self.sent[kind, node.instance] for node in self.nodes)

    def learn(self) -> Watched:
        """Run until the nodes know their links, and forget what has happened."""
        self.expect("three terms", lambda: self.checks.state.handoff.serial >= 3)
        self.sent.clear()
        self.received.clear()
        return self

    def share(self) -> float:
        return self.bytes_per_s(5_000, 4) / UPLINK

    def restart(self, instance: int, prepare) -> None:
        node = self.nodes[instance]
        node.crash()
        prepare(node)
        node.start()


@engines
@pytest.mark.full
def test_seven_validators_commit_far_more_than_one_leader_could_send_them_and_fetch_nothing(engine):
    world = Watched(engine=engine).learn()
    before = world.committed_bytes
    assert world.share() > 1.6 / 6
    assert world.total(FetchProposal) == world.total(Proposal) == 0
    assert world.received[MessageKind.PROPOSALS] < 6 * 1.8 * (world.committed_bytes - before)


@pytest.mark.parametrize("fault", ["crashed", "slow", "idle"])
def test_a_third_of_the_relays_may_fail_without_a_fetch(fault):
    world = Watched(term_ms=5_000)
    world.expect("the second term", lambda: world.checks.state.handoff.serial >= 1)
    for instance in 5, 6:
        if fault == "crashed":
            world.nodes[instance].crash()
        elif fault == "slow":
            world.network.limit(instance, Bandwidth(MBIT / 10))
    world.idle_relays = (5, 6) * (fault == "idle")
    world.expect_blocks(3)
    world.sent.clear()
    assert world.share() > 1.3 / 6
    assert world.total(FetchProposal) == 0


def test_a_heavy_validator_forwards_no_more_than_a_light_one():
    world = Watched((100, 90, 1, 1, 1, 1, 1), length=100_000, term_ms=100_000, coded_above_bytes=0, mbit=100)
    world.expect_blocks(5)
    counts = [world.sent[Shard, instance] for instance in range(1, 7)]
    assert counts[0] <= 1.2 * min(counts)


@pytest.mark.parametrize(("validators", "mbit", "length"), [(7, MBIT, 16_000), (7, 2_000, 300_000), (6, MBIT, None)])
def test_short_blocks_fast_links_and_small_sets_keep_the_direct_path(validators, mbit, length):
    world = Watched(validators, mbit=mbit, length=length, term_ms=300).learn()
    world.expect_blocks(3)
    assert world.total(Shard) == 0 < world.total(Proposal)


def test_a_payload_above_the_limit_of_a_message_travels_as_shards():
    world = Watched(4, mbit=1_000, length=3 << 20, max_payload_bytes=4 << 20, coded_above_bytes=0)
    world.expect_blocks(1)
    assert world.total(Shard) > 0 == world.total(Proposal)


def test_a_validator_without_the_library_gets_each_block_whole():

    world = Watched(length=50_000, term_ms=100_000, coded_above_bytes=0)
    world.restart(6, lambda node: setattr(node, "settings", dataclasses.replace(node.settings, can_code=False)))
    world.expect_blocks(3)
    world.sent.clear()
    world.expect_blocks(3)
    assert world.sent[Proposal, 0] >= 3
    assert world.sent[Shard, 6] == world.total(FetchProposal) == 0 < world.sent[Shard, 5]


def test_a_slow_key_signs_the_shards():
    world = Watched(4, length=50_000, coded_above_bytes=0)
    for node in world.nodes:
        node.key_us = 20_000
    world.expect_blocks(3)
    world.sent.clear()
    world.expect_blocks(3)
    assert world.total(Shard) > 0 == world.total(FetchProposal)


@engines
def test_a_leader_with_inconsistent_shards_harms_only_its_own_turn(engine):
    world = Watched(4, engine, length=20_000, coded_above_bytes=0, term_ms=500)
    world.attack(1, CheatsWithShards)
    world.expect("two rotations", lambda: world.checks.state.handoff.serial >= 8, 20_000)
    assert {block.proposer for block in world.checks.blocks.values()} >= {node.key for node in world.correct}
    assert {report.peer for node in world.correct for report in node.reports} - {None} == {world.keys[1]}


class Trickles(Strategy):
    """Passes each shard on a little later than the last."""

    def delay_ms(self, machine, peer, message):
        is_relayed = isinstance(message, Shard) and message.dispersal.proposer != self.node.key
        return 100 * message.position if is_relayed else 0


def test_many_hostile_light_keys_cannot_keep_a_block_from_being_fetched():
    world = Watched((100,) * 4 + (1,) * 8, mbit=100, length=500_000, coded_above_bytes=0)
    for instance in range(4, 12):
        world.attack(instance, Trickles)
    world.expect_blocks(3, within_ms=10_000)
    assert world.total(FetchProposal) > 0


def test_the_shards_of_a_validator_that_does_not_lead_are_not_passed_on():
    world = Watched(4, length=10, term_ms=100_000)
    world.attack(3, FloodsShards)
    world.run(2_000)
    assert world.sent[Shard, 3] > 0 == world.sent[Shard, 1] == world.sent[Shard, 2]


def test_early_shards_take_only_their_senders_room_until_their_height_has_passed():
    world = Watched(4, length=10, term_ms=100_000, depth=16, max_payload_bytes=16 << 20, block_interval_ms=1_000)
    world.expect_blocks(1)
    dispersals, hostile = world.nodes[1].machine.dispersals, world.corrupt(3).machine
    for height in 3, 4:
        block = replace(world.checks.blocks[1], payload=bytes(5 << 20))
        proposal = Proposal(replace(block, header=replace(block.header, height=height)), bytes(64))
        deal = hostile.dispersals.prepare(proposal, hostile.ordering, world.keys[:3])
        signature = world.nodes[3].sign(deal.dispersal.signed_bytes(world.genesis.hash))
        for shard in deal.tree.shards(deal.dispersal, signature)[1::3]:
            world._deliver(3, 1, CODEC.encode(shard))
    world.run(1)
    assert 0 <= dispersals.early_bytes[world.keys[3]] - MAX_EARLY_SHARD_BYTES < MAX_SHARD_BYTES
    world.expect_blocks(21)
    assert not dispersals.early_bytes and not dispersals.assemblies


@pytest.mark.full
def test_full_nodes_leave_a_busy_leaders_uplink_to_the_chain_and_keep_up():
    world = Watched((1,) * 4 + (0,) * 6, term_ms=4_000)
    world.expect("two terms", lambda: world.checks.state.handoff.serial >= 2)
    world.sent.clear()
    uplink_bytes, before = world.network.sent_bytes[2], world.committed_bytes
    world.expect("the third term", lambda: world.checks.state.handoff.serial >= 3)
    assert world.network.sent_bytes[2] - uplink_bytes < 4.5 * (
        world.committed_bytes - before
    )  # three for the validators
    assert world.sent[Missing, 2] > 0
    world.expect_blocks(1, 30_000)


def test_full_nodes_that_reach_only_a_busy_leader_are_served_in_turn():
    world = Watched((1,) * 4 + (0,) * 2, term_ms=3_000).learn()
    leader = world.checks.state.handoff.first_leader
    for full_node, other in product((4, 5), range(6)):
        if other not in (leader, full_node):
            world.network.cut(full_node, other)
            world.network.cut(other, full_node)
    height = world.checks.height + 1
    world.expect("both have a block", lambda: min(world.nodes[4].height, world.nodes[5].height) >= height, 5_000)


def test_a_relay_passes_on_only_one_share_of_a_block():
    world = Watched(4, length=10, term_ms=100_000, block_interval_ms=5_000)
    world.expect_blocks(1)
    leader, relay = world.corrupt(0).machine, world.keys[1]
    like = Dispersal(world.keys[0], 0, leader.ordering.view, 1, 2, bytes(32), 900, 3, b"")
    for shard in signed_shards(leader, like, coded_parts(bytes(900), 3), [relay] * 3):
        world._deliver(0, 1, CODEC.encode(shard))
    world.run(100)
    assert world.sent[Shard, 1] == 1


@pytest.mark.slow
def test_a_validator_catches_up_although_the_chain_fills_all_uplinks():
    world = Watched(depth=4).learn()
    world.nodes[3].crash()
    world.run(4_000)
    world.start()
    world.expect("it is level", lambda: world.nodes[3].height >= world.checks.height - 4, 30_000)


def test_a_long_leader_timeout_does_not_turn_shards_off():
    world = Watched(length=100_000, timeout_ms=60_000).learn()
    world.expect_blocks(2)
    assert world.total(Shard) > 0 == world.total(Proposal)
