"""What a node with a typed state does at a restart, on a full disk and while it is idle, and what it keeps."""

import shutil
import sqlite3
import threading
from contextlib import closing
from types import SimpleNamespace

import anyio
import pytest

from bftkit import Node
from bftkit.admin import swap_engine
from bftkit.errors import BftkitError, Rejected, StorageError, StorageFull
from bftkit.host.storage.sqlite import SqliteDatabase
from bftkit.node import apply_loop
from bftkit.node.state import in_database
from bftkit.protocol.state.proof import proved_value
from bftkit.protocol.state.stream import verify_stream
from bftkit.replication.replica.messages import FetchState
from tests.node.state.clusters import INTERVAL, NO_SNAPSHOTS, PATIENCE_S, Bank, OnDisk, snapshot_position, until

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


def executions(disks: OnDisk) -> int:
    return disks.hits["n0"]["application.before_apply"]


async def test_a_restart_after_a_stop_executes_nothing_again(tmp_path):
    disks = OnDisk(tmp_path, 1, "raft", interval=16, tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        await disks.open(10)
        await disks.deposit(20)
        await cluster.stop("n0")
        before = executions(disks)
        await cluster.start("n0")
        assert executions(disks) == before
        await disks.check("n0")


@pytest.mark.parametrize("rows", [10, 100])
async def test_a_restart_after_a_crash_executes_a_bounded_number_of_rows_again(tmp_path, monkeypatch, rows):
    monkeypatch.setattr(in_database, "COMMIT_AFTER_MS", 10**9)
    monkeypatch.setattr(in_database, "COMMIT_NODES", 6)
    disks = OnDisk(tmp_path / "running", 1, "raft", interval=900, tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        for number in range(12):
            await disks.open(256 if number % 4 == 0 else rows, str(number))
        await disks["n0"].runtime.apply_loop.call(shutil.copytree, disks.directory, tmp_path / "crashed")
        roots = await disks.roots()
        await cluster.stop("n0")
        disks.directory, before = tmp_path / "crashed", executions(disks)
        await (await cluster.start("n0")).ready()
        assert await disks.roots() == roots
        assert executions(disks) - before <= 4


@pytest.mark.parametrize("lost", [1, 3 * INTERVAL])
async def test_a_database_that_is_ahead_of_its_log_returns_to_a_version(tmp_path, lost):
    disks = OnDisk(tmp_path, 1, "raft", tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        await disks.open(20)
        await disks.deposit(INTERVAL + 1)
        await cluster.stop("n0")
        shutil.copytree(tmp_path / "n0/log", tmp_path / "shorter")
        await cluster.start("n0")
        for _ in range(lost):
            await cluster.within(PATIENCE_S).call(Bank.open, 30, "never logged")
        await cluster.stop("n0")
        shutil.rmtree(tmp_path / "n0/log")
        shutil.copytree(tmp_path / "shorter", tmp_path / "n0/log")
        await cluster.start("n0")
        await disks.check("n0")
        await disks.deposit(2 * INTERVAL)
        await disks.check("n0")


async def test_a_commit_may_end_while_the_event_loop_asks_for_upkeep(tmp_path, monkeypatch):
    def ask() -> bool:
        state.after_batch()
        with monkeypatch.context() as patch:
            patch.setattr(state, "_clock", SimpleNamespace(now_ms=commit_meanwhile))
            return state.is_commit_due

    def commit_meanwhile() -> int:
        state.commit()
        return 0

    monkeypatch.setattr(apply_loop, "UPKEEP_S", 10**9)
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster:
        await disks.open(1)
        loop = disks["n0"].runtime.apply_loop
        state = loop.state
        assert not await loop.call(ask)


def proved_balance(node: Node, number: int) -> int:
    """Return a balance at the stable checkpoint, from a proof."""
    checkpoint, row = node.runtime.replica.checkpoints.stable.checkpoint, Bank.accounts.row_of(number)
    steps = node.runtime.apply_loop.state.prove(checkpoint, row)
    assert steps is not None
    field = vars(Bank)["accounts"]
    return field.values.decode(proved_value(checkpoint, row, steps)).balance


@pytest.mark.full
@pytest.mark.parametrize("ends_epoch", [False, True], ids=["stable checkpoint", "end of an epoch"])
async def test_after_a_restart_the_certified_state_is_proved_and_served(tmp_path, ends_epoch):
    disks = OnDisk(tmp_path, interval=16, tuning=NO_SNAPSHOTS)
    async with disks.cluster:
        await disks.open(1)
        await disks.deposit(18)
        if ends_epoch:
            await swap_engine(disks["n0"], "hotstuff")
            await disks.deposit()
        await disks.settle()
        certified = proved_balance(disks["n1"], 0)
        assert 0 < certified < disks.deposits
    async with disks.cluster:
        node = disks["n1"]
        replica = node.runtime.replica
        stable = replica.checkpoints.stable
        assert proved_balance(node, 0) == certified
        replica.checkpointing.on_fetch_state(0, FetchState(stable.position))
        await disks.deposit()
        await until(lambda: snapshot_position(node) == stable.position)
        verify_stream(node.runtime.apply_loop.state.parts(stable.checkpoint.height), stable.checkpoint)


@pytest.mark.parametrize("place", ["database.before_write", "snapshot.before_write"])
async def test_a_full_disk_loses_nothing(tmp_path, monkeypatch, place):
    monkeypatch.setattr(apply_loop, "FULL_DISK_RETRY_S", 0.01)
    disks = OnDisk(tmp_path, 1, "raft")
    async with disks.cluster as cluster:
        await disks.open(20)
        disks.full, refused = {place}, disks.hits["n0"][place] + 3
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(disks.deposit, 24)
            await until(lambda: disks.hits["n0"][place] >= refused)
            disks.full = set()
        await until(lambda: snapshot_position(disks["n0"]))
        await disks.deposit()
        await disks.settle()
        disks.full = {place}
        await cluster.stop("n0")
        disks.full = set()
        await cluster.start("n0")
        await disks.check("n0")


async def test_a_member_installs_a_snapshot_once_its_disk_has_space(tmp_path, monkeypatch):
    monkeypatch.setattr(apply_loop, "FULL_DISK_RETRY_S", 0.01)
    disks = OnDisk(tmp_path, 3, "raft")
    async with disks.cluster as cluster:
        await disks.open(100)
        await disks.deposit(24)
        await disks.settle()
        await until(lambda: snapshot_position(disks["n1"]))
        await cluster.stop("n1")
        disks.database("n1").unlink()
        disks.full, full = {"database.before_write"}, disks.hits["n1"]["database.before_write"]
        await cluster.start("n1")
        await until(lambda: disks.hits["n1"]["database.before_write"] >= full + 2)
        disks.full = set()
        await disks.check("n1")


async def test_the_database_stays_level_while_rows_are_overwritten(tmp_path):
    disks, sizes = OnDisk(tmp_path, 1, "raft"), []
    async with disks.cluster as cluster:
        for _ in range(3):
            for number in range(48):
                await disks.open(60, f"{number:200}")
            await cluster.stop("n0")
            with closing(sqlite3.connect(disks.database("n0"))) as database:
                sizes.append(database.execute("SELECT sum(length(data)) FROM blobs").fetchone()[0])
            await cluster.start("n0")
    # Two snapshots, a few checkpoints and the present state; without deletions it would be 144 states.
    assert max(sizes) < 20 * 60 * 300


async def test_an_idle_node_writes_nothing_and_its_status_reads_no_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(apply_loop, "UPKEEP_S", 0.002)
    monkeypatch.setattr(in_database, "COMMIT_AFTER_MS", 0)
    disks = OnDisk(tmp_path, 1, "raft", tuning=NO_SNAPSHOTS)
    async with disks.cluster as cluster:
        await disks.open(300)
        await disks.deposit(INTERVAL + 1)
        await disks.settle()
        await cluster.stop("n0")
        node = await cluster.start("n0")
        await node.ready()
        await disks.settle()
        loop = node.runtime.apply_loop
        await until(lambda: not loop.state.has_upkeep)
        await loop.call(int)  # the last upkeep has ended
        before = disks.hits["n0"].copy()
        for _ in range(20):
            assert (await node.status()).state_root
            await anyio.sleep(0.005)
        since = disks.hits["n0"] - before
        assert since.pop("database.before_read", 0) <= 1, "the leaf with the height, once"
        assert not [name for name in since if name.startswith(("database.", "snapshot."))]


async def test_the_version_of_a_snapshot_is_kept_while_its_sync_takes_long(tmp_path, monkeypatch):
    disks, turns, begun = OnDisk(tmp_path, 1, "raft"), threading.Semaphore(0), []

    def slow_sync(database: SqliteDatabase) -> None:
        begun.append(database)
        turns.acquire(timeout=PATIENCE_S)

    async with disks.cluster:
        await disks.open(10)
        state = disks["n0"].runtime.apply_loop.state
        with monkeypatch.context() as patch:
            patch.setattr(SqliteDatabase, "sync", slow_sync)
            await disks.deposit(70)
            turns.release()
            await until(lambda: len(begun) == 2)
            try:
                (height,) = state.snapshots.heights()
                assert state.serve(height, 0) is not None
            finally:
                turns.release(100)


async def test_a_full_disk_within_a_command_stops_the_node(tmp_path, monkeypatch, patience_s=PATIENCE_S):
    def full(*arguments: object) -> None:
        raise StorageFull("no space")

    disks = OnDisk(tmp_path, 1, "raft")
    with pytest.raises(StorageError, match="no space") as failure:
        async with disks.cluster as cluster:
            await disks.open(3)
            monkeypatch.setattr(disks["n0"].runtime.apply_loop.executor.rows.application, "page", full)
            with pytest.raises(BftkitError) as outcome:
                await cluster.within(patience_s).call(Bank.audit)
            assert not isinstance(outcome.value, Rejected)
            await until(lambda: disks["n0"].runtime.failure, patience_s)
            raise disks["n0"].runtime.failure or AssertionError
    assert not isinstance(failure.value, StorageFull)
