"""A group recovers although its quorum needs a lagging member, and the other members have different snapshots."""

from hashlib import sha256
from random import Random

import pytest

from bftkit.replication.replica.messages import FetchState
from bftkit.replication.replica.outputs import SaveSnapshot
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
@pytest.mark.parametrize("earlier_requests", [0, 20])
@pytest.mark.quick("20-*")
def test_a_stalled_group_rebuilds_a_common_snapshot(engine, earlier_requests):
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
    for node in (first, second):
        node.replica.checkpointing._requested[lagging.replica.settings.name] = earlier_requests, 0
    world.members.switch_off(silent)
    world.members.switch_on(lagging)
    run_until(world, lambda: lagging.replica.checkpoints.stable.position > 56)
    assert world.counters["state transfers"]
    assert not any(node.replica.context.halted for node in (first, second, lagging))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_a_group_that_needs_a_lagging_member_recovers_after_random_snapshots_and_restarts(seed):
    chance = Random(seed)
    world = World(seed, RARE_SNAPSHOTS, engine=chance.choice(["pbft", "hotstuff"]), workload=Workload(RootedSum))
    *others, lagging = chance.sample(world.nodes, 4)
    world.start()
    world.members.switch_off(lagging)
    for position in sorted(chance.sample(range(8, 48), 8)):
        node = chance.choice(others)
        run_until(world, lambda node=node, position=position: node.replica.commits.position > position)
        if chance.random() < 0.2:
            world.members.switch_off(node)
            world.members.switch_on(node)
        else:
            node.replica.commits.want_snapshot(node.executor.height)
            node.replica.checkpointing._requested[lagging.replica.settings.name] = chance.randrange(30), 0
    world.members.switch_off(others[0])
    world.members.switch_on(lagging)
    run_until(world, lambda: lagging.replica.checkpoints.stable.position > 56)


def test_a_day_of_requests_causes_few_rebuilds_even_if_each_fails():
    world = World(1, RARE_SNAPSHOTS, engine="pbft", workload=Workload(RootedSum))
    world.start()
    replica = world.nodes[0].replica
    replica.commits.want_snapshot(1)
    run_until(world, lambda: replica.checkpoints.stable.position > 12)
    for _ in range(24 * 60):
        replica.context.now += 60_000
        replica.checkpointing.on_fetch_state(1, FetchState(0, needs_new=True))
    assert 0 < sum(isinstance(output, SaveSnapshot) for output in replica.context.take_outputs()) < 25


def test_occasional_requests_do_not_lengthen_a_peers_wait():
    world = World(1, RARE_SNAPSHOTS, engine="pbft", workload=Workload(RootedSum))
    world.start()
    replica = world.nodes[0].replica
    for pause_ms in (2 * 24 * 3_600_000, 1_000) * 20:
        replica.context.now += pause_ms
        assert replica.checkpointing._grants_snapshot(1)
