"""Members that are taken out of a simulated group under load, and let in again."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.protocol.reconfig.change import Change
from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.world import World
from bftkit.testing.simulation import settle

PROFILE = Profile(clients=3, envelopes=30, think_ms=30, checkpoint_interval=2, snapshot_positions=4)
LATEST_US = 5_000_000


def change_members(world: World, count: int, learners: int = 0) -> None:
    """Go on with the first so many members."""
    settings = world.nodes[0].replica.settings
    members = world.settings.genesis.config.members
    config = replace(
        settings.genesis.config,
        epoch=settings.epoch + 1,
        members=members[:count],
        learners=members[count : count + learners],
    )
    world.operators.request(settings.genesis, Change(config, expires=1_000))
    remaining = range(count)
    assert world.events.run(
        LATEST_US, lambda: all(world.nodes[index].replica.settings.epoch == config.epoch for index in remaining)
    )


def led_by_the_last_member() -> World:
    """Return a running group of five whose first leader is its last member."""
    for seed in range(100):
        world = World(seed, PROFILE, engine="raft", replicas=5)
        world.start()
        world.events.run(200_000)
        if world.nodes[4].replica.status().mode == "leader":
            return world
    raise AssertionError("the last member never leads")


@pytest.mark.full
def test_a_leader_is_removed_under_load_and_added_again_without_the_state():
    world = led_by_the_last_member()
    leader = world.nodes[4]
    decided = world.checkers.commits
    change_members(world, 4)
    assert world.events.run(LATEST_US, lambda: leader.left and world.checkers.commits > decided + 20)
    steps = leader.steps
    assert world.events.run(LATEST_US, lambda: all(client.done for client in world.clients))
    assert leader.steps == steps, "a removed member takes no more steps"
    change_members(world, 4, learners=1)
    change_members(world, 5)
    settle(world)
    assert world.counters["state transfers"] == 1
    assert leader.replica.commits.position == world.nodes[0].replica.commits.position
