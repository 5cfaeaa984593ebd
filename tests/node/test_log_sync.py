"""Counters of log syncs."""

from __future__ import annotations

import anyio
import pytest

from bftkit.node import log_sync
from bftkit.node.log_sync import LogSync
from bftkit.node.monitoring.counters import ReplicaLoopCounters
from bftkit.storage.memory import MemoryStorage
from bftkit.storage.wal.log import Log


@pytest.mark.anyio
async def test_the_waiting_time_of_a_sync_starts_with_the_first_request(monkeypatch):
    now = [1_000_000]
    monkeypatch.setattr(log_sync, "perf_counter_ns", lambda: now[0])
    counters, synced = ReplicaLoopCounters(), anyio.Event()
    log = Log.open(MemoryStorage(), "log", bytes(32))
    sync = LogSync(log, counters, lambda index: synced.set(), lambda is_full: None, lambda failpoint: None)
    for waited_us in (5, 2):
        sync.ask_later()
        now[0] += waited_us * 1_000
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(sync.run)
        with anyio.fail_after(60):
            await synced.wait()
        tasks.cancel_scope.cancel()
    assert (counters.fsyncs, counters.sync_waited_us, counters.sync_us) == (1, 7, 0)


@pytest.mark.anyio
async def test_a_request_during_a_sync_causes_no_second_one():
    counters, synced = ReplicaLoopCounters(), anyio.Event()

    def hit(failpoint: str) -> None:
        if failpoint == "shard.before_sync":
            anyio.from_thread.run_sync(sync.ask)

    log = Log.open(MemoryStorage(), "log", bytes(32))
    sync = LogSync(log, counters, lambda index: synced.set(), lambda is_full: None, hit)
    sync.ask()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(sync.run)
        with anyio.fail_after(60):
            await synced.wait()
            await anyio.wait_all_tasks_blocked()
        assert not sync._is_syncing
        tasks.cancel_scope.cancel()
    assert counters.fsyncs == 1
