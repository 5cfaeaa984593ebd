"""Engines whose leader changes with each view overlap their blocks, and build none in vain."""

import pytest
from msgspec.structs import replace

from bftkit.chain.formats.messages import Proposal
from bftkit.errors import EngineError
from bftkit.plugins import load_engine
from bftkit.testing.faults.profile import Profile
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


def test_an_engine_that_names_no_parent_still_runs():
    world, sent = busy_chain(replace(simplex_spec(), extends=None), depth=4, block_interval_ms=0)
    assert ms_for_a_block(world, 10) <= 5 * DELAY_MS
    assert len(sent) > 2 * world.checks.height


@pytest.mark.parametrize("named", ["a block", [(1, 2)]])
def test_a_wrong_name_counts_as_a_failure_of_the_engine(named):
    spec = replace(simplex_spec(), extends=lambda engine: named)
    world = ChainWorld(engine=spec.name, specs=[spec])
    world.nodes[0].may_halt = True
    world.start()
    assert world.run(2_000, lambda: isinstance(world.nodes[0].error, EngineError))
