"""Members rebuild the stable snapshot for a lagging member, and keep their own state."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256

import anyio
import pytest
from hypothesis import given, settings, strategies as st

from bftkit import Cluster
from bftkit.batteries.sqlite_kv import SqliteKeyValue
from bftkit.core.epoch import Limits
from bftkit.errors import ApplicationError
from bftkit.replication.replica.outputs import Replay, SaveSnapshot
from tests.node.state.clusters import INTERVAL, NO_SNAPSHOTS, PATIENCE_S, snapshot_position, until
from tests.node.test_apply_loop import Rig, arrived


@dataclass
class Prefix:
    entries: list[bytes]
    length: int

    def __iter__(self) -> Iterator[bytes]:
        return iter(self.entries[: self.length])


class Journal:
    """An append-only list, whose snapshot is a view that `apply` cannot change, but `restore_parts` can."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []

    def apply(self, command: bytes) -> bytes:
        self.entries.append(command)
        return b"%d" % len(self.entries)

    def state_root(self) -> bytes:
        return sha256(self.snapshot()).digest()

    def snapshot(self) -> bytes:
        return b"\n".join(self.entries)

    def restore(self, data: bytes) -> None:
        self.restore_parts(data.splitlines())

    def snapshot_parts(self) -> Iterable[bytes]:
        return Prefix(self.entries, len(self.entries))

    def restore_parts(self, parts: Iterable[bytes]) -> None:
        self.entries[:] = list(parts)


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize("machine", [Journal, SqliteKeyValue])
@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
@pytest.mark.anyio
@pytest.mark.slow
async def test_a_rebuild_ends_a_stall_and_loses_no_command(machine, engine):
    cluster, total = Cluster.in_memory(4, machine, engine=engine, limits=Limits(checkpoint_interval=INTERVAL)), 0
    cluster.tuning = NO_SNAPSHOTS

    async def add(times: int) -> None:
        nonlocal total
        for _ in range(times):
            total += 1
            assert (await cluster.submit(b"n 1", timeout=PATIENCE_S)).result == b"%d" % total

    async with cluster:
        await cluster.stop("n3")
        for node in cluster.nodes[:2]:
            await add(5 * INTERVAL)
            node.runtime.replica.commits.want_snapshot(node.runtime.replica.commits.height)
        await add(3 * INTERVAL)
        while not cluster.nodes[0].runtime.replica.commits.position % INTERVAL:
            await add(1)
        await until(lambda: 0 < snapshot_position(cluster.nodes[0]) < snapshot_position(cluster.nodes[1]))
        await cluster.stop("n2")
        lagging = await cluster.start("n3")
        await until(lambda: snapshot_position(lagging))
        await add(2 * INTERVAL)
        await cluster.stop("n0")
        with anyio.fail_after(PATIENCE_S):
            await (await cluster.start("n0")).ready()
        await add(1)


class ReplacedJournal(Journal):
    """Destroys the storage behind its earlier snapshots whenever it restores a state."""

    def restore_parts(self, parts: Iterable[bytes]) -> None:
        self.entries.clear()
        self.entries = list(parts)


@settings(deadline=None, report_multiple_bugs=False)
@given(
    st.sampled_from([Journal, ReplacedJournal]),
    st.lists(st.sampled_from(["keep", "save", "rebuild", "fail"]), max_size=10),
)
def test_rebuilds_change_neither_the_state_nor_a_later_snapshot(machine, steps):
    rig, certificates, batches = Rig(machine=machine()), {}, []
    for position, step in enumerate(["keep", "save", "keep", *steps], 1):
        rig.stage.work([job := rig.job(position, roots=True, snapshot=True)])
        batches.append((job.refs[0], False))
        certificates[position] = rig.certificate(position)
        if step != "keep":
            base = max(rig.snapshots.heights(), default=0)
            replay = None if step == "save" else Replay(base, tuple(batches[base : -2 if step == "fail" else -1]))
            try:
                events = rig.stage.work([SaveSnapshot(certificates[position - 1], replay=replay)]).events
            except ApplicationError as error:
                raise AssertionError("the member stops") from error
            assert step == "save" or bool(events) == (step == "rebuild")
            assert len(rig.storage.list("snapshots")) == len(rig.snapshots.heights())
            restarted = Rig(machine=machine())
            restarted.executor.restore(rig.state.parts(height := max(rig.snapshots.heights())))
            assert restarted.machine.entries == rig.machine.entries[: height - 1]
        assert rig.machine.entries == [b"%d" % number for number in range(2, position + 1)]


def test_a_member_stops_if_a_failed_installation_has_destroyed_its_state():
    rig = Rig(machine=ReplacedJournal())
    other = b"".join(rig.executor.snapshot())
    rig.stage.work([rig.job(1), rig.job(2)])
    with pytest.raises(ApplicationError, match="cannot return to the current state"):
        rig.stage.work([arrived(rig, rig.certificate(2), other)])
