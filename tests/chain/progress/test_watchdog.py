"""The watchdog replaces a leader that orders no block, whatever else it does, and leaves a correct leader alone."""

from hashlib import sha256

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.messages import CODEC, EngineMessage, Status, Vote
from bftkit.chain.protocol.epoch.references import reference
from bftkit.chain.protocol.events import Received
from bftkit.core.statement import SignedMessage, statement_bytes
from bftkit.testing.simulator.checks import INVALID
from bftkit.testing.simulator.progress import expect_progress
from bftkit.testing.simulator.strategies import Censor, Framer, Greedy, Mute, TakesBlocksBack, VoidReferences, forge
from bftkit_hotstuff.messages import Certificates, Proposal as HotStuffProposal
from bftkit_pbft.messages import CommitVote, PrePrepare, Suspect, proposal_digest
from tests.chain.inside import engine_window
from tests.chain.progress.scripts import (
    MINUTES_MS,
    byzantine_engines,
    disagree,
    leader_of,
    move_price,
    others,
    suspicions,
)
from tests.chain.test_costs import ONE_TERM, engines, latency_ms, steady
from tests.testing.conformance.tendermint import tendermint_spec
from tests.testing.template.simplex import simplex_spec


def send_as(liar, node, message) -> None:
    """Give a node a message of the engine from the key of a Byzantine validator's machine."""
    if isinstance(message, SignedMessage):
        signature = liar.context.signing.signature(statement_bytes(liar.ordering.domain, message.statement()))
        message = replace(message, signature=signature)
    wrapped = EngineMessage(liar.ordering.epoch, liar.ordering.codec.encode(message))
    node.submit(Received(liar.context.settings.key, CODEC.encode(wrapped)))


# --- Leaders that must be replaced -----------------------------------------------------------------------------------


@pytest.mark.quick("hotstuff")
@engines
def test_a_transaction_replaces_the_silent_leader_of_an_idle_chain(engine):
    world = steady(engine, is_busy=False)
    world.run_coarsely(MINUTES_MS, 2_000)
    world.attack(leader_of(world), Mute)
    assert latency_ms(world, b"lone", range(4), [node.instance for node in world.correct]) < 4_000


@pytest.mark.parametrize("spec", [simplex_spec(), tendermint_spec()], ids=lambda spec: spec.name)
def test_an_engine_that_rotates_by_itself_passes_a_silent_leader_although_no_other_has_a_block(spec):
    world = steady(spec.name, specs=[spec], term_ms=0, delay_ms=10)
    world.attack(leader_of(world), Mute)
    expect_progress(world, 8)


@byzantine_engines
@pytest.mark.parametrize("strategy", [VoidReferences, TakesBlocksBack])
def test_nothing_but_a_block_that_counts_restarts_the_clock(engine, strategy):
    world = steady(engine, term_ms=ONE_TERM)
    for node in world.nodes:
        node.call_us["propose"] = 10_000
    world.attack(leader_of(world), strategy)
    world.expect_blocks(4, within_ms=4_000)


def test_a_primary_that_keeps_filling_the_window_with_void_references_is_replaced():
    """Just beyond the window, it shows each backup the waiting block at another position."""
    world = steady("pbft", term_ms=ONE_TERM, delay_ms=10)
    backups, liar = others(world), world.attack(leader_of(world), Mute).machine
    world.run(100)
    height, block = world.checks.height, forge(liar, b"waits")
    for node in backups:
        node.submit(Received(liar.context.settings.key, CODEC.encode(block)))
    for _ in range(2):
        position, stable = backups[0].machine.ordering.progress
        end = stable + engine_window(liar)
        for at in range(position + 1, end + 3):
            void = reference(replace(block.block.header, height=1, piece_hashes=sha256(b"%d" % at).digest()))
            for number, node in enumerate(backups[:2] if at <= end else backups, 1):
                ref = reference(block.block.header) if at == end + number else void
                send_as(liar, node, PrePrepare(0, at, ref))
                send_as(liar, node, CommitVote(0, at, proposal_digest(void)))
        world.run(950)
    assert world.checks.height > height


def test_a_leader_cannot_keep_the_applications_too_busy_to_notice_their_work():
    """Its engine names blocks that an ally sends, and that take longer to refuse than a refusal lasts."""
    world = steady("pbft", (1,) * 7, term_ms=ONE_TERM, is_busy=False, delay_ms=10)
    world.run(1_000)
    ally, leader = world.corrupt(others(world)[0].instance).machine, world.attack(leader_of(world), Mute).machine
    blocks = [forge(leader, INVALID + b" %d" % number) for number in range(3)]
    for block in blocks:
        leader.ordering.offer(block.block.header)
    world.run(300)
    for node in world.correct:
        node.call_us["validate"] = 200_000
        for block in blocks:
            node.submit(Received(ally.context.settings.key, CODEC.encode(block)))
    world.submit(b"waits", *range(7))
    world.expect_blocks(1, within_ms=10_000)


def test_a_liar_cannot_keep_a_validator_one_view_ahead():
    """The victim is cut off for some timeouts. The liar tells it, and no other, that it suspects each of its views."""
    world = steady("pbft", term_ms=ONE_TERM)
    victim, liar = world.nodes[2], world.corrupt(3).machine

    def nag() -> None:
        send_as(liar, victim, Suspect(victim.machine.ordering.view))
        world.environment.events.after(100_000, nag)

    nag()
    world.drops = lambda sender, receiver, message: 2 in (sender, receiver)
    world.run(8_000)
    world.drops = lambda sender, receiver, message: sender == 3
    world.expect_blocks(5, within_ms=5_000)


def test_hotstuff_continues_after_a_liar_has_looked_absent_while_another_validator_was_down():
    def look_absent(machine, random, message):
        """Send no status, finality vote or proposal, but keep voting in the engine."""
        if isinstance(message, EngineMessage):
            codec = machine.ordering.codec
            if isinstance(inner := codec.decode(message.data), HotStuffProposal):
                return [replace(message, data=codec.encode(Certificates(inner.block.justify, inner.tc)))]
        return [] if isinstance(message, Status | Vote) else [message]

    world = steady("hotstuff", delay_ms=10)
    world.corrupt(3, look_absent)
    world.nodes[1].crash()
    world.run_coarsely(MINUTES_MS, 500)
    world.behaviours.clear()
    world.start()
    world.expect_blocks(3, within_ms=5_000)


# --- Leaders that must stay ------------------------------------------------------------------------------------------


@byzantine_engines
@pytest.mark.parametrize("strategy", [Censor, Greedy])
def test_a_light_validator_neither_grows_an_idle_chain_nor_deposes_its_leader(engine, strategy):
    world = steady(engine, (1_000, 1_000, 1_000, 1), is_busy=False, delay_ms=10)
    world.run(1_000)
    height = world.checks.height
    world.attack(3, strategy)
    world.run_coarsely(MINUTES_MS, 1_000)
    assert (world.checks.height, suspicions(world)) == (height, 0)


@engines
def test_an_idle_chain_on_slow_links_keeps_its_leader_when_a_full_node_gets_transactions(engine):
    world = steady(engine, (1, 1, 1, 1, 0), is_busy=False, delay_ms=100, mempools=True, term_ms=ONE_TERM)
    before = suspicions(world)
    for number in range(8):
        world.run(2_000)
        assert latency_ms(world, b"line %d" % number, [4], [4]) <= 1_000
    assert suspicions(world) == before


@pytest.mark.parametrize(("engine", "delay_ms"), [("pbft", 200), ("hotstuff", 140)])
def test_a_validator_cannot_frame_the_leader_with_suspicions_or_with_work(engine, delay_ms):
    world = steady(engine, is_busy=False, delay_ms=delay_ms, mempools=True, term_ms=ONE_TERM)
    world.run(2_000)
    world.attack(others(world)[0].instance, Framer)
    before, height = suspicions(world), world.checks.height
    world.run(30_000)
    assert suspicions(world) == before and world.checks.height > height + 5


# --- The length of the timeout ---------------------------------------------------------------------------------------


@pytest.mark.slow
@engines
def test_the_chain_continues_soon_after_the_applications_have_disagreed_for_minutes(engine):
    """Each leader has offered blocks that are stale by now, and the timeout has grown by a second with each view."""
    world = steady(engine)
    disagree(world)
    world.run_coarsely(MINUTES_MS, 500)
    move_price(world)
    world.expect_blocks(2, within_ms=25_000)


@byzantine_engines
@pytest.mark.parametrize(("delay_ms", "depth"), [(400, 1), pytest.param(1_000, 4, marks=pytest.mark.slow)])
def test_the_timeout_adapts_to_links_that_are_slower_than_it(engine, delay_ms, depth):
    world = steady(engine, delay_ms=delay_ms, depth=depth)
    world.run(100 * delay_ms)  # at depth 4, HotStuff needs a timeout of ten delays, reached in steps
    before, height = suspicions(world), world.checks.height
    world.run(60 * delay_ms)
    assert suspicions(world) == before and world.checks.height >= height + 8


@engines
def test_a_silent_validator_costs_the_same_in_every_rotation(engine):
    world = steady(engine, term_ms=0, delay_ms=10)
    world.attack(3, Mute)
    expect_progress(world, 40)
    assert all(node.machine.watchdog.timeout_ms <= 2 * world.timeout_ms for node in world.correct)
