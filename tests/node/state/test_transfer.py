"""A typed state on its way to a peer: sources that lie, and peers that ask too often."""

import msgspec
import pytest

from bftkit.errors import StorageFull
from bftkit.protocol.state.fetch import StateFetch
from bftkit.replication.replica.messages import FetchState
from bftkit.replication.replica.outputs import SaveSnapshot
from bftkit.replication.replica.sync.commit_log import POSITION_BYTES
from tests.node.state.clusters import INTERVAL, NO_SNAPSHOTS, TUNING, OnDisk, snapshot_position, until
from tests.portions import one_in

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


FALSE_HEADS = {"larger": {"size": 1 << 40}, "smaller": {"size": 100}, "of the other kind": {"root": bytes(32)}}


@pytest.mark.parametrize("lie", one_in(4, ["false chunks", "other chunks", *FALSE_HEADS]))
async def test_a_lying_source_gets_nothing_onto_the_disk(tmp_path, lie):
    disks = OnDisk(tmp_path)
    async with disks.cluster as cluster:
        await disks.open(300)
        await disks.deposit(20)
        await disks.settle()
        await until(lambda: snapshot_position(disks["n3"]))
        await cluster.stop("n3")
        disks.database("n3").unlink()

        liar, offers = disks["n0"].runtime, []
        serving, state = liar.replica.serving, liar.apply_loop.state
        offer_state, serve = serving.offer_state, state.serve_nodes

        def false_offer(peer, gone=None):
            if serving.snapshot is not None:
                certificate, head = serving.snapshot
                serving.snapshot = certificate, msgspec.structs.replace(head, **FALSE_HEADS.get(lie, {}))
                offers.append(peer)
            offer_state(peer, gone)

        def false_chunk(height, offsets):
            chunk = serve(height, offsets[::-1] if lie == "other chunks" else offsets)
            return chunk[:-1] + bytes([chunk[-1] ^ 1]) if chunk and offsets and lie == "false chunks" else chunk

        serving.offer_state, state.serve_nodes = false_offer, false_chunk
        for honest in ("n1", "n2"):
            cluster.network.disconnect(honest, "n3")
        await cluster.start("n3")
        before = disks.hits["n3"].copy()
        await until(lambda: len(offers) >= 6)
        assert not [name for name in disks.hits["n3"] - before if name.endswith("write") and "database" in name]
        assert len(list(tmp_path.glob("n3/snapshots/*"))) <= 2
        assert not disks.hits["n3"]["application.before_install"]
        cluster.network.heal()
        await disks.check("n3")


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_a_large_snapshot_is_not_replaced_early_while_it_is_fetched(tmp_path, is_fetched):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        await disks.open(2 * TUNING.snapshot_positions, "x" * 2 * POSITION_BYTES)
        node = disks["n0"]
        while not snapshot_position(node):
            await disks.deposit()
        first = snapshot_position(node)
        if is_fetched:
            node.runtime.replica.commits.note_fetched()
        while snapshot_position(node) == first:
            await disks.deposit()
        assert (snapshot_position(node) - first >= 3 * TUNING.snapshot_positions) == is_fetched


async def test_repeated_requests_force_snapshots_only_after_growing_pauses(tmp_path):
    disks = OnDisk(tmp_path, tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        await disks.open(1)
        await disks.deposit(INTERVAL)
        await disks.settle()
        replica = disks["n0"].runtime.replica
        await cluster.stop("n0")
    context, stable, forced = replica.context, replica.checkpoints.stable.position, []

    def forces(sender: int, position: int) -> bool:
        replica.checkpointing.on_fetch_state(sender, FetchState(position))
        replica.checkpointing.end_step()
        return any(isinstance(output, SaveSnapshot) for output in context.take_outputs())

    assert not forces(1, 0)
    assert not forces(1, stable + 1)
    for _ in range(1_000):
        context.now += TUNING.sync_grace_ms
        if forces(1, stable):
            forced.append(context.now)
    assert 2 < len(forced) <= 11
    assert forces(2, stable), "the pause is that of one peer"


@pytest.mark.slow
@pytest.mark.parametrize("is_repair", [False, True])
async def test_a_graft_that_fills_the_disk_deletes_the_fetched_nodes(tmp_path, monkeypatch, is_repair):
    graft, attempts = StateFetch.graft, []

    def fail_first_attempt(fetch, *arguments):
        attempts.append(fetch._staged)
        if attempts[-1] is attempts[0]:
            assert len(attempts) == 1, "the scratch database still occupies the disk"
            raise StorageFull("no space for the graft")
        graft(fetch, *arguments)

    monkeypatch.setattr(StateFetch, "graft", fail_first_attempt)
    disks = OnDisk(tmp_path, 3, "raft")
    async with disks.cluster as cluster:
        await disks.open(10)
        await disks.deposit(20)
        await until(lambda: snapshot_position(disks["n2"]))
        await cluster.stop("n2")
        if is_repair:
            disks.database("n2").unlink()
        else:
            logs = [node.runtime.replica.commits for node in cluster.nodes]
            missed = max(log.position for log in logs) + 2 * TUNING.snapshot_positions
            while any(log.base < missed for log in logs):
                await disks.deposit()
        await cluster.start("n2")
        await until(lambda: len(attempts) > 1)
        await disks.check("n2")
