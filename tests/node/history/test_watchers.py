"""On real processes with PBFT: idle watchers. It prints CPU times; `test_in_memory.py` judges by counts."""

import os
import sys
from pathlib import Path
from statistics import median

import anyio
import psutil
import pytest

from bftkit import Client
from bftkit.batteries.dictionary import Dict
from bftkit.node.state.reclaimer import IDLE_MS
from tests.integration.process_cluster import ProcessCluster
from tests.node.history.diary import PATIENCE_S
from tests.node.state.clusters import until

WATCHERS = int(os.environ.get("WATCHERS", "1000"))
IDLE_S = float(os.environ.get("WATCHERS_IDLE_S", "35"))
"""Longer than a request waits at a member, so that each watch is renewed."""
WRITES = int(os.environ.get("WATCHERS_WRITES", "200"))
ROUNDS = 5
SETTLE_S = 3 * IDLE_MS / 1_000
"""Long enough for an idle database to return its free space."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.processes,
    pytest.mark.timeout(900),
]


def processor_s(cluster: ProcessCluster) -> list[float]:
    """Return the CPU time of each member so far."""
    return [sum(psutil.Process(process.pid).cpu_times()[:2]) for process in cluster._running.values()]


def files_of(cluster: ProcessCluster) -> dict[Path, tuple[int, int]]:
    """Return the size of each data file, and when it was written.

    SQLite's shared memory holds no data and is never synced; its readers set their marks in it.
    """
    files = (file for file in cluster.directory.glob("n*/data/**/*") if file.is_file() and file.suffix != ".sqlite-shm")
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in files}


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_idle_watchers_cause_no_write_and_notice_their_own_key(tmp_path: Path):
    async def write_cost() -> float:
        """Return the CPU time of all members for one write, in seconds."""
        costs = []
        for turn in range(ROUNDS):
            before = sum(processor_s(cluster))
            for number in range(WRITES):
                await writer.within(PATIENCE_S).call(Dict.put, f"other {number}", str(turn))
            costs.append((sum(processor_s(cluster)) - before) / WRITES)
        await anyio.sleep(SETTLE_S)
        return median(costs)

    async def idle_share(files: dict[Path, tuple[int, int]]) -> float:
        """Return the greatest share of a core that a member takes; each decision would be in the files."""
        before = processor_s(cluster)
        await anyio.sleep(IDLE_S)
        assert files_of(cluster) == files
        return max(later - earlier for earlier, later in zip(before, processor_s(cluster), strict=True)) / IDLE_S

    async def follow(key: str) -> None:
        async for text in watcher.watch(Dict.get, key):
            seen.append(text)

    seen: list[str | None] = []
    with ProcessCluster(tmp_path, application="bftkit.batteries.store:Store") as cluster:
        async with (
            Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as writer,
            Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as watcher,
            anyio.create_task_group() as tasks,
        ):
            cost = await write_cost()
            share = await idle_share(files := files_of(cluster))
            for number in range(WATCHERS):
                tasks.start_soon(follow, f"key {number}")
            await until(lambda: len(seen) == WATCHERS)
            watched_share, watched_cost = await idle_share(files), await write_cost()
            await writer.within(PATIENCE_S).call(Dict.put, "key 0", "new")
            await until(lambda: seen[WATCHERS:] == ["new"])
            tasks.cancel_scope.cancel()
    sys.stdout.write(f"idle: {share:.2%} of a core, with watchers {watched_share:.2%}\n")
    sys.stdout.write(f"a write: {cost * 1e3:.2f} ms on all members, with watchers {watched_cost * 1e3:.2f} ms\n")
