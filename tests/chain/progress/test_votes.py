"""A collector cannot keep a block from becoming final, and a slow or distant validator's vote still counts."""

import pytest

from bftkit.chain.formats.messages import CODEC, Blocks, Certified, EngineMessage, Status, Vote
from bftkit.chain.protocol.events import Connected, Received
from bftkit.testing.simulator.strategies import KeepsCertificates, Liar
from bftkit.testing.simulator.world import ChainWorld
from bftkit_pbft.messages import CommitVote
from tests.chain.progress.scripts import byzantine_engines, leader_of, suspicions
from tests.chain.test_costs import ONE_TERM, engines, steady
from tests.chain.worlds import EXACT


def absences(world, instance: int, blocks: int = 12) -> int:
    """Return in how many of the following blocks a validator's vote is missing."""
    world.expect_blocks(2)
    first = world.checks.height + 1
    world.expect_blocks(blocks)
    certificates = [world.checks.blocks[height].last_certificate for height in range(first, first + blocks)]
    return sum(world.keys[instance] not in each.signers for each in certificates)


@engines
def test_the_votes_go_to_all_if_the_collector_keeps_its_certificates(engine):
    world = steady(engine, term_ms=ONE_TERM, collect_above=2)
    world.attack(leader_of(world), KeepsCertificates)
    world.expect_blocks(5, within_ms=10_000)


@engines
def test_a_vote_counts_that_is_40_ms_late_for_a_block_that_takes_longer_than_the_interval(engine):
    world = steady(engine, (10, 10, 10, 1), delay_ms=1, block_interval_ms=300)
    for node in world.nodes:
        node.call_us["validate"] = 400_000 + 40_000 * (node.instance == 3)
    assert absences(world, 3) == 0


@engines
@pytest.mark.parametrize("collect_above", [16, 2])
def test_the_vote_of_a_validator_that_is_50_ms_further_away_counts(engine, collect_above):
    world = steady(engine, delay_ms=25, term_ms=0, block_interval_ms=200, collect_above=collect_above)
    world.distant = 3, 50
    assert absences(world, 3) == 0


def test_a_vote_for_the_genesis_does_not_spoil_the_first_block():
    world = ChainWorld()
    world.start()
    liar = world.corrupt(3).machine
    result = liar.state.certificate.result
    for node in world.correct:
        node.submit(
            Received(
                liar.context.settings.key,
                CODEC.encode(Vote(result, liar.context.signing.signature(result.signed_bytes()))),
            )
        )
    world.run(100)
    world.submit(b"first", *range(4))
    world.expect_blocks(1, within_ms=500)
    assert not world.checks.blocks[1].last_certificate.votes


@byzantine_engines
def test_false_signed_heights_neither_stall_a_barrier_nor_make_it_stale(engine):
    world = steady(engine, (1, 1, 1, 1, 0))
    world.attack(3, Liar)
    for node in world.correct * 5:
        world.run(130)
        number = node.barrier()
        world.expect("the barrier", lambda: node.fresh.number >= number, within_ms=1_500)


def test_in_a_large_set_a_lost_vote_of_the_engine_costs_no_timeout():
    """Every running validator is needed. No status reaches the victim, as if those whose turn it is were down."""
    world = ChainWorld((1,) * 7, "pbft", EXACT, term_ms=ONE_TERM, collect_above=4)
    for node in world.nodes[:5]:
        node.start()
    world.run(600)
    codec, lost = world.nodes[0].machine.ordering.codec, []

    def drops(sender, receiver, message) -> bool:
        is_victim = (sender, receiver) == (2, 1) and isinstance(message, EngineMessage)
        if is_victim and isinstance(codec.decode(message.data), CommitVote):
            lost.append(message)
        return (is_victim and message in lost) or (receiver == 1 and isinstance(message, Status))

    world.drops = drops
    world.submit(b"one", *range(5))
    world.expect_blocks(1, within_ms=600)
    assert lost and not suspicions(world)


def with_light_keys(light_keys: str, useless: int = 40, correct: int = 1) -> ChainWorld:
    """Return an idle chain with four heavy validators, and light keys that are correct or do nothing useful."""
    world = ChainWorld((1_000_000,) * 4 + (1,) * (correct + useless), "pbft", EXACT)
    running, light = world.nodes[: 4 + correct], world.keys[4 + correct :]
    for node in running:
        node.start()
    world.run(600)

    def claim_blocks() -> None:
        for node in running[1:]:
            for key in light:
                node.submit(Received(key, CODEC.encode(Status(10**6))))
        world.environment.events.after(500_000, claim_blocks)

    if light_keys != "offline":
        for node in running:
            node.submit(Connected(tuple(key for key in world.keys if key != node.key)))
    if light_keys == "hostile":
        claim_blocks()
    return world


@pytest.mark.parametrize(
    ("light_keys", "useless", "correct"),
    [("offline", 196, 0), ("silent", 40, 1), ("hostile", 40, 1), ("offline", 40, 1)],
)
def test_light_keys_do_not_delay_a_block_whose_collector_tells_only_one_validator(light_keys, useless, correct):
    world = with_light_keys(light_keys, useless, correct)
    world.corrupt(0)
    world.drops = lambda sender, receiver, message: (
        sender == 0 and receiver != 1 and isinstance(message, Certified | Vote | Blocks | Status)
    )
    world.submit(b"payment", *range(4))
    world.expect("the block", lambda: world.nodes[1].height == 1)
    victim = world.nodes[2]
    number = victim.barrier()
    world.expect("the barrier", lambda: victim.fresh.number == number and victim.height == 1, within_ms=2_000)


def test_a_light_validator_that_has_missed_a_block_asks_the_heavy_ones():
    """It does not know that it lacks anything, and its turn for a status comes only once in 44 ticks."""
    world = with_light_keys("silent")
    world.drops = lambda sender, receiver, message: receiver == 4
    world.submit(b"payment", *range(4))
    world.run(600)
    world.drops = None
    world.expect("the block", lambda: world.nodes[4].height == 1, within_ms=1_000)


def test_a_withheld_certificate_costs_at_most_three_ticks():
    world = steady("pbft", (1,) * 7, is_busy=False, delay_ms=10, collect_above=4)
    world.run(1_000)
    collector = world.corrupt(leader_of(world)).instance
    world.drops = lambda sender, receiver, message: sender == collector and isinstance(message, Certified | Status)
    world.submit(b"payment", collector)
    goal = world.checks.height + 1
    world.expect("the block", lambda: all(node.height >= goal for node in world.correct), within_ms=750 + 5 * 10)


@pytest.mark.parametrize("delay_ms", [200, 400])
def test_correct_collectors_on_slow_links_are_not_bypassed(delay_ms):
    world = steady("pbft", delay_ms=delay_ms, collect_above=2)
    world.expect_blocks(8)
    world.messages.clear()
    first = world.checks.height
    world.expect_blocks(8)
    # Three votes go to the collector, and those for the last block of a term also to the next leader.
    assert world.messages[Vote.__struct_config__.tag] <= 6 * (world.checks.height - first)
