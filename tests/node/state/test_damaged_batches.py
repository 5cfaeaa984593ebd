"""A node does not wait for a damaged batch that its state already contains."""

import pytest
from msgspec.structs import replace

from bftkit import encode_call
from bftkit.batteries.counter import Counter
from bftkit.host.storage.wal.record import HEADER_BYTES
from bftkit.host.storage.wal.segment import SegmentReader, list_segments
from bftkit.node.safety.first_start import identity_of
from bftkit.plugins import load_engine
from bftkit.protocol.reconfig.change import Change
from bftkit.testing import Workload
from bftkit.testing.engine_specs import default_options
from bftkit.testing.faults.reconfigurations import config_after
from bftkit.testing.sim.world import World
from tests.replication.observer.parts import STEADY, run, swap
from tests.replication.observer.simulated.overlay import Overlay

pytestmark = pytest.mark.full

ADDING = Workload(Counter, lambda random: encode_call(Counter.add, 1))


def started(engine: str = "raft", members: int = 4) -> Overlay:
    profile = replace(STEADY, envelopes=10, think_ms=10, checkpoint_interval=4)
    overlay = Overlay(World(0, profile, engine=engine, replicas=members, workload=ADDING))
    overlay.world.start()
    run(overlay, 2_000)
    return overlay


def serve(world: World, envelopes: int = 10) -> None:
    client = world.add_client(f"client{len(world.clients)}", envelopes)
    assert world.events.run(world.events.now_us + 20_000_000, lambda: client.done)
    world.events.run(world.events.now_us + 1_000_000)


def damage(disk, identity: bytes, indexes: set[int]) -> set[str]:
    paths = set()
    for first in list_segments(disk, "log"):
        reader = SegmentReader(disk, "log", first, identity)
        for record in list(reader.walk(payloads=False)):
            if record.header.index in indexes:
                disk.flip_bit(reader.path, record.offset + HEADER_BYTES + 5)
                paths.add(reader.path)
    assert paths
    return paths


def restart_without(world: World, nodes, refs) -> None:
    for node in nodes:
        world.members.switch_off(node)
        indexes, identity = dict(node.replica.bodies.indices()), identity_of(node.first.genesis, node.first.name)
        for path in damage(node.disk, identity, {indexes[ref.digest] for ref in refs}):
            world.members.mark_damaged(node, path)
    for node in nodes:
        world.members.switch_on(node)


def batches(world: World):
    return [ref for _, ref in world.nodes[0].replica.commits.batches()]


@pytest.mark.parametrize(("engine", "members"), [("raft", 1), ("pbft", 4), ("hotstuff", 4)])
def test_a_group_continues_although_every_log_has_lost_a_batch(engine, members):
    world = started(engine, members).world
    restart_without(world, world.nodes, batches(world)[2:3])
    serve(world, 1)


def test_an_idle_group_offers_a_snapshot_to_a_member_that_needs_the_lost_batch():
    world = started().world
    *others, absent = world.nodes
    world.members.switch_off(absent)
    serve(world)
    height = others[0].executor.height
    restart_without(world, others, [batches(world)[absent.executor.height + 1]])
    world.members.switch_on(absent)
    assert world.events.run(world.events.now_us + 30_000_000, lambda: absent.executor.height >= height)


def schedule_swap(world: World) -> None:
    settings, spec = world.nodes[0].replica.settings, load_engine("pbft")
    config = config_after(settings.genesis.config, spec, default_options(spec))
    world.operators.request(settings.genesis, Change(config, expires=500, at=40))
    serve(world)
    assert world.nodes[0].replica.changes.open.ends_at == 40


def test_a_pending_change_survives_the_loss_of_its_batches():
    world = started().world
    schedule_swap(world)
    restart_without(world, world.nodes, [ref for ref in batches(world) if ref.control])
    assert all(node.replica.changes.open for node in world.nodes)
    serve(world, 30)
    assert {node.replica.settings.epoch for node in world.nodes} == {1}


def test_a_member_that_stopped_before_the_handoff_fetches_the_request_from_a_peer():
    world = started().world
    schedule_swap(world)
    node = world.nodes[0]
    world.add_client("last", 30)
    assert world.events.run(world.events.now_us + 20_000_000, lambda: node.executor.changes.state.epoch == 1)
    node.log.close()
    for database in node.disk.databases.values():
        database.sync()
    restart_without(world, [node], [ref for ref in batches(world) if ref.control])
    assert (node.executor.changes.state.epoch, node.replica.settings.epoch) == (1, 0)
    serve(world)
    assert node.executor.height == world.nodes[1].executor.height > 40


def test_the_control_batches_of_an_earlier_epoch_are_not_needed():
    overlay = started()
    swap(overlay, "pbft")
    world = overlay.world
    serve(world)
    restart_without(world, world.nodes, [ref for ref in batches(world) if ref.control])
    serve(world, 1)


def restart_observer_without(observer, refs) -> None:
    """Restart an observer with damaged batches, and check that it regains its position before it fetches anything."""
    chain = observer.machine.chain
    identity = observer.disk.log._identity
    observer.disk.state._database.sync()
    observer.disk.log.close()
    observer.crash()
    damage(observer.storage, identity, {chain.bodies[ref.digest].record for ref in refs})

    observer.start()
    assert observer.machine.chain.commits.executing == chain.commits.executing
    assert observer.machine.chain.changes.state == chain.changes.state


def test_an_observer_does_not_wait_for_the_batch_either():
    overlay = started()
    observer = overlay.add("n00", discovers=False)
    run(overlay, 3_000)
    restart_observer_without(observer, batches(overlay.world)[2:3])


@pytest.mark.parametrize("is_pending", [True, False])
def test_an_observer_follows_a_change_whose_batches_it_has_lost(is_pending):
    overlay = started()
    world, observer = overlay.world, overlay.add("n00", discovers=False)
    run(overlay, 3_000)
    if is_pending:
        schedule_swap(world)
    else:
        swap(overlay, "pbft")
    run(overlay, 3_000)
    restart_observer_without(observer, [ref for ref in batches(world) if ref.control])
    serve(world, 30)
    run(overlay, 3_000)
    assert observer.machine.chain.settings.epoch == 1
    assert observer.machine.chain.stable.checkpoint == world.nodes[0].replica.checkpoints.stable.checkpoint
