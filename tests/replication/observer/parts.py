"""Simulated groups with observers."""

from msgspec.structs import replace

from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change
from bftkit.testing.engine_specs import default_options
from bftkit.testing.faults.profile import Profile
from bftkit.testing.faults.reconfigurations import config_after
from bftkit.testing.sim.world import World
from tests.replication.observer.simulated.overlay import Overlay

ENGINES = ("pbft", "raft", "hotstuff")
STEADY = Profile(clients=1, envelopes=10**6, think_ms=200, snapshot_positions=2_048)
"""A client that never ends, and logs of the usual length."""


def started(engine: str = "raft", seed: int = 1, workload=None, **changes) -> Overlay:
    overlay = Overlay(World(seed, replace(STEADY, **changes), engine=engine, workload=workload))
    overlay.world.start()
    return overlay


def run(overlay: Overlay, ms: int) -> None:
    overlay.world.events.run(overlay.world.events.now_us + 1_000 * ms)


def swap(overlay: Overlay, engine: str, **changes) -> None:
    """Run until member 0 is in the next epoch, which has this engine and these other fields."""
    world, spec = overlay.world, load_engine(engine)
    genesis = world.nodes[0].replica.settings.genesis
    config = replace(config_after(genesis.config, spec, default_options(spec)), **changes)
    world.operators.request(genesis, Change(config, expires=max(overlay.blocks) + 500, allow_downgrade=True))
    until_us = world.events.now_us + 20_000_000
    assert world.events.run(until_us, lambda: world.nodes[0].member.context.settings.epoch == config.epoch)


def expect_every_block(overlay: Overlay, observers, within_ms: int = 10_000) -> None:
    blocks = dict(overlay.blocks)
    overlay.settle(observers, within_ms)
    assert blocks
    assert [each.name for each in observers if not blocks.items() <= each.blocks.items()] == []
