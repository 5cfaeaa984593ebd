"""A running member returns the space of deleted rows without an operator's help."""

from contextlib import closing

import pytest

from bftkit import command
from bftkit.host.clock import SystemClock
from bftkit.host.storage.sqlite import SqliteDatabase
from bftkit.node.state import reclaimer
from bftkit.protocol.state.subtrees import roots_of
from bftkit.replication.replica.outputs import StoreNodes
from tests.node.state.clusters import PATIENCE_S, TUNING, Bank, OnDisk, until
from tests.protocol.state.states import rows_with

pytestmark = [pytest.mark.anyio, pytest.mark.full]


class ClosingBank(Bank, name="bank"):
    @command
    def close_all(self) -> None:
        self.accounts.clear()


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.parametrize(("rows", "size"), [(5_000, 600), (50, 60_000)])
async def test_an_idle_member_shrinks_its_files_two_snapshots_after_a_deletion(tmp_path, monkeypatch, rows, size):
    monkeypatch.setattr(reclaimer, "IDLE_MS", 0)
    monkeypatch.setattr(reclaimer, "CHECK_EVERY_MS", 0)

    def stored() -> int:
        return sum(path.stat().st_size for path in tmp_path.glob("n0/state/*"))

    disks = OnDisk(tmp_path, 1, "raft", ClosingBank)
    async with disks.cluster as cluster:
        await disks.open(rows, "x" * size)
        await disks.deposit(TUNING.snapshot_positions)
        assert stored() > rows * size
        await cluster.within(PATIENCE_S).call(ClosingBank.close_all)
        await disks.open(1)
        await disks.deposit(3 * TUNING.snapshot_positions)
        await until(lambda: stored() < 200_000)


def test_later_requests_do_not_postpone_an_erasure(tmp_path):
    schedule = reclaimer.Reclaimer(SystemClock(), lambda: None)
    with closing(SqliteDatabase(str(tmp_path / "database"))) as database:
        for height in range(1, 20):
            assert not schedule.erase(height)
            schedule.step(database, height)
    assert schedule.erase(1)


async def test_an_erasure_deletes_the_nodes_of_an_unfinished_transfer(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        await disks.open(1)
        await disks.deposit(3 * TUNING.snapshot_positions)
        loop, rows = disks["n0"].runtime.apply_loop, rows_with({b"key": b"ERASEME"})
        leaf = roots_of(rows.trees)[-1], list(rows.stream())[-1]
        await loop.call(loop.state.store_nodes, StoreNodes(1, 1_000, rows.trees, (leaf,), 1))
        assert list(tmp_path.glob("n0/state/incoming*"))
        await until(lambda: loop.state.erase(1))
        assert not [path for path in tmp_path.glob("n0/state/*") if b"ERASEME" in path.read_bytes()]
