"""A group recovers although its quorum needs a lagging member, and the other members have different snapshots."""

from hashlib import sha256

import pytest

from bftkit.testing.faults.profile import Profile
from bftkit.testing.sim.workload import Sum, Workload
from bftkit.testing.sim.world import World

RARE_SNAPSHOTS = Profile(clients=2, envelopes=60, think_ms=10, checkpoint_interval=4, snapshot_positions=4_096)


class RootedSum(Sum):
    def state_root(self) -> bytes:
        return sha256(self.snapshot()).digest()


def run_until(world: World, is_reached) -> None:
    world.events.run(world.events.now_us + 30_000_000, is_reached)
    assert is_reached(), "the group is stalled"


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_a_stalled_group_rebuilds_a_common_snapshot(engine):
    world = World(1, RARE_SNAPSHOTS, engine=engine, workload=Workload(RootedSum))
    first, second, silent, lagging = world.nodes
    world.start()
    run_until(world, lambda: first.executor.height > 1)
    world.members.switch_off(lagging)
    for node, position in ((first, 24), (second, 32)):
        run_until(world, lambda position=position: first.replica.commits.position > position)
        node.replica.commits.want_snapshot(node.executor.height)
    run_until(world, lambda: first.replica.commits.position > 46)
    assert first.replica.serving.snapshot != second.replica.serving.snapshot
    assert min(first.replica.commits.base, second.replica.commits.base) > lagging.replica.commits.position
    world.members.switch_off(silent)
    world.members.switch_on(lagging)
    run_until(world, lambda: lagging.replica.checkpoints.stable.position > 56)
    assert world.counters["state transfers"]
    assert not any(node.replica.context.halted for node in (first, second, lagging))
