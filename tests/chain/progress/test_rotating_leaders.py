"""Engines whose leader changes with each view overlap their blocks, and build none in vain."""

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.messages import FetchProposal, Proposal
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit.testing.faults.profile import Profile
from bftkit.testing.simulator.bandwidth import Bandwidth
from bftkit.testing.simulator.world import ChainWorld
from tests.testing.template.simplex import simplex_spec

DELAY_MS = 50
DISTANT = Profile(link_us=(1_000 * DELAY_MS, 0), sync_us=(0, 0), apply_us=(0, 0))

rotating = pytest.mark.parametrize("spec", [simplex_spec(), load_engine("minimmit")], ids=lambda spec: spec.name)


def busy_chain(spec, **rules):
    """Return a chain after its first blocks, and the hashes of all blocks that its validators send."""
    world = ChainWorld([1] * spec.members_needed(1), spec.name, DISTANT, specs=[spec], **rules)
    sent = set()
    world.drops = lambda sender, receiver, message: isinstance(message, Proposal) and sent.add(message.block.hash)
    world.set_busy(is_busy=True)
    world.start()
    world.expect_blocks(3)
    return world, sent


def ms_for_a_block(world, blocks):
    began = world.now_ms
    world.expect_blocks(blocks)
    return (world.now_ms - began) / blocks


@rotating
def test_a_block_takes_two_delays_and_is_sent_once(spec):
    world, sent = busy_chain(spec, depth=4, block_interval_ms=0)
    assert ms_for_a_block(world, 40) <= 2.25 * DELAY_MS  # the end of a term empties the pipeline
    assert len(sent) <= world.checks.height + 2
    assert len({block.proposer for block in world.checks.blocks.values()}) == len(world.keys)


@rotating
def test_overlapping_blocks_keep_the_block_interval(spec):
    world, _ = busy_chain(spec, depth=4, block_interval_ms=150)
    assert ms_for_a_block(world, 10) >= 150


@rotating
def test_an_inherited_block_begins_the_interval_of_empty_blocks(spec):
    world, _ = busy_chain(spec, depth=4, empty_block_interval_ms=1_000, term_ms=60_000)
    world.set_busy(is_busy=False)
    world.expect_blocks(3)
    assert ms_for_a_block(world, 4) >= 1_000


def test_a_long_block_still_reaches_the_slow_validators_when_its_view_has_ended():
    world = ChainWorld([1] * 6, "minimmit", DISTANT)
    fetches = []
    world.drops = lambda sender, receiver, message: isinstance(message, FetchProposal) and fetches.append(message)
    for node in world.nodes:
        node.ledger.propose = lambda context: bytes(500_000)
        world.network.limit(node.instance, Bandwidth(200, 200 if node.instance < 3 else 10))
    world.start()
    world.expect_blocks(6)
    assert fetches == []


def test_an_engine_that_names_no_parent_still_runs():
    world, sent = busy_chain(replace(simplex_spec(), extends=None), depth=4, block_interval_ms=0)
    assert ms_for_a_block(world, 10) <= 5 * DELAY_MS
    assert len(sent) > 2 * world.checks.height


@pytest.mark.parametrize("named", ["a block", [(1, 2)]])
def test_a_wrong_name_counts_as_a_failure_of_the_engine(named):
    spec = replace(simplex_spec(), extends=lambda engine: named)
    world = ChainWorld(engine=spec.name, specs=[spec])
    for node in world.nodes:
        node.may_halt = True
    world.start()
    assert world.run(2_000, lambda: any(isinstance(node.error, EngineError) for node in world.nodes))
