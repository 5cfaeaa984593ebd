"""The templates and the Tendermint engine run a chain, although only their leader is offered a block."""

from collections import Counter

import pytest

from bftkit.core.engine import EngineSpec
from bftkit.testing.simulator.world import ChainWorld
from tests.testing.conformance.tendermint import tendermint_spec
from tests.testing.template.fixed_leader import fixed_leader_spec
from tests.testing.template.simplex import simplex_spec

ROTATING = [simplex_spec(), tendermint_spec()]

engines = pytest.mark.parametrize("spec", [*ROTATING, fixed_leader_spec()], ids=lambda spec: spec.name)
rotating_engines = pytest.mark.parametrize("spec", ROTATING, ids=lambda spec: spec.name)
terms = pytest.mark.parametrize("term", [{"term_ms": 0}, {}], ids=["term 0", "default term"])


def busy_chain(spec: EngineSpec, engine: str = "", **rules: int) -> ChainWorld:
    world = ChainWorld(engine=engine or spec.name, specs=[spec], block_interval_ms=100, **rules)
    world.start()
    world.set_busy(is_busy=True)
    world.expect_blocks(3)
    return world


def stop(world: ChainWorld, node: int) -> None:
    world.nodes[node].is_retired = True
    world.nodes[node].crash()


@pytest.mark.quick("1-term 0-simplex", "1-default term-tendermint", "4-term 0-fixed")
@engines
@terms
@pytest.mark.parametrize("depth", [1, 4])
def test_the_chain_goes_on_with_one_of_four_validators_down(spec, term, depth):
    world = busy_chain(spec, depth=depth, **term)
    stop(world, 1)
    world.expect_blocks(40)


@rotating_engines
@terms
def test_a_lone_transaction_replaces_a_leader_that_is_connected_but_silent(spec, term):
    for silent in range(4):
        world = ChainWorld(engine=spec.name, specs=[spec], **term)
        world.drops = lambda sender, receiver, message, silent=silent: sender == silent
        world.corrupt(silent)
        world.start()
        for number in range(5):
            world.run(3_000)
            world.submit(b"transaction %d" % number, *range(4))
            world.expect_blocks(1, within_ms=5_000)


@rotating_engines
def test_all_validators_propose_equally_often_at_term_0(spec):
    world = busy_chain(spec, term_ms=0)
    world.expect_blocks(40)
    shares = Counter(block.header.proposer for block in world.checks.blocks.values())
    assert len(shares) == 4
    assert max(shares.values()) - min(shares.values()) <= 1


@engines
@terms
def test_the_engine_is_swapped_in_and_out_with_one_of_four_validators_down(spec, term):
    world = busy_chain(spec, "pbft", **term)
    stop(world, 1)
    for engine in (spec.name, "hotstuff", spec.name, "raft"):
        height = world.checks.height + 3
        world.changes = lambda at: (None, (engine, {}) if at == height else None)  # noqa: B023
        world.expect_blocks(10)
        assert world.checks.engine.name == engine
