"""The exports of running nodes, and the chains that start from them."""

import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import anyio
import pytest

from bftkit import Caller, Cluster, ConfigurationError, NotReady, SigningKey
from bftkit.apps.replicated import Limits
from bftkit.apps.replicated.batteries.locks import Lease, Locks
from bftkit.apps.replicated.batteries.queue import Queue
from bftkit.apps.replicated.execution.blocks import GENERATION_SPAN, LAST_GENERATION
from tests.apps.replicated.export.shop import END, HEADER, Shop, cluster_from, first_app_hash, order, read_lines

pytestmark = pytest.mark.anyio

NAMES = "abcdef"
KEY = SigningKey(bytes(range(32)))


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


async def exported(cluster: Cluster, path: Path) -> list[dict]:
    await cluster.nodes[0].export(path, timeout=60)
    return read_lines(path)


class Origin(NamedTuple):
    lines: list[dict]
    leases: dict[str, Lease]
    timers: dict[str, int]


@pytest.fixture(scope="module")
async def origin(tmp_path_factory, anyio_backend):
    """The export of a chain that has used all batteries."""
    leases, timers = {}, {}
    async with Cluster.in_memory([KEY], Shop, engine="raft") as cluster:
        calls = cluster.within(60)
        for number, name in enumerate(NAMES):
            await calls.call(Shop.sell, UUID(int=number))
            await calls.call(Shop.put_for, name, name, 3_600)
            leases[name] = await calls.call(Locks.acquire, name, "ann", 3_600)
            await calls.call(Locks.acquire, name, "eve", 60, claim=60)
            await calls.call(Queue.take, f"idle {name}", 60, worker="eve", claim=60)
            timers[name] = await calls.call(Shop.plan, name)
            for payload in "123":
                await calls.call(Queue.push, name, payload)
            await calls.call(Queue.take, name, 3_600)
        return Origin(await exported(cluster, tmp_path_factory.mktemp("origin") / "export"), leases, timers)


@pytest.mark.full
async def test_the_batteries_continue_after_an_import(origin):
    async with cluster_from(origin.lines) as cluster:
        calls = cluster.within(60)
        for name in NAMES:
            assert await calls.call(Shop.get, name) == name
            assert await calls.call(Locks.lease, name) == origin.leases[name]
            assert await calls.call(Locks.awaits_lock, name, "eve")
            assert await calls.call(Queue.awaits_job, f"idle {name}", "eve")
            await calls.call(Queue.push, name, "4")
        await cluster.advance(timedelta(hours=2), timeout=60)
        assert await calls.call(Shop.size) == 0
        for name in NAMES:
            assert (await calls.call(Locks.acquire, name, "eve", 60)).token > GENERATION_SPAN
            for payload in "2341":
                job = await calls.call(Queue.take, name, 60)
                assert job.payload == payload
                assert await calls.call(Queue.ack, job.number)
        assert await calls.call(Queue.unfinished) == 0


@pytest.mark.full
async def test_rows_and_timers_come_along(origin):
    async with cluster_from(origin.lines) as cluster:
        calls = cluster.within(60)
        for customer in (UUID(int=number) for number in range(len(NAMES))):
            assert await calls.call(Shop.orders_of, customer) == [customer.int]
        assert await calls.call(Shop.totals) == (len(NAMES), len(NAMES), "EUR")
        assert await calls.call(Shop.cancel, "a", origin.timers["a"])
        await cluster.advance(timedelta(hours=2), timeout=60)
        assert [await calls.call(Shop.reminder_of, name) for name in NAMES] == [
            None,
            *5 * [Caller("local")],
        ]


async def test_an_export_that_lost_a_row_is_refused(origin):
    lines = origin.lines.copy()
    lines.remove(next(line for line in lines if line.get("table") == "orders"))
    with pytest.raises(ConfigurationError, match=f"expected {len(lines) - 1}, found {len(lines) - 2}"):
        await first_app_hash(cluster_from(lines))


async def test_an_export_is_private_and_overwrites_nothing(tmp_path):
    file, link = tmp_path / "file", tmp_path / "link"
    link.symlink_to(tmp_path / "target")
    async with Cluster.in_memory(1, Shop, engine="raft") as cluster:
        lines = await exported(cluster, file)
        await cluster.within(60).call(Shop.sell, UUID(int=1))
        for path in file, link:
            with pytest.raises(ConfigurationError, match="already exists"):
                await exported(cluster, path)
        with pytest.raises(ConfigurationError, match="cannot write"):
            await exported(cluster, tmp_path / "missing/file")
    assert (read_lines(file), stat.S_IMODE(file.stat().st_mode)) == (lines, 0o600)
    assert sorted(tmp_path.iterdir()) == [file, link]


async def test_a_halted_chain_exports_only_a_state_that_may_be_stale(tmp_path):
    async with Cluster.in_memory(2, Shop, engine="raft") as cluster:
        await cluster.within(60).call(Shop.sell, UUID(int=1))
        await cluster.stop_node(1)
        with pytest.raises(NotReady):
            await cluster.nodes[0].export(tmp_path / "file", timeout=0.05)
        await cluster.nodes[0].export(tmp_path / "file", stale_ok=True)
    assert order(1) in read_lines(tmp_path / "file")


async def test_every_key_type_is_exported_as_it_was_imported(tmp_path):
    rest = [str(UUID(int=1)), "2030-01-02"]
    keys = [
        ["a\0", "00ff", -5, *rest, "2030-01-02T03:04:05.000006Z", "-1.5", "s", []],
        [{"$str": "eda080"}, "", str(2**200), *rest, "0001-01-01T00:00:00", "Infinity", "s", [1, 2]],
    ]
    rows = [*({"table": "keyed", "key": key, "value": None} for key in keys), order(1)]
    async with cluster_from([HEADER, *rows, END]) as cluster:
        lines = await exported(cluster, tmp_path / "file")
    assert [line for line in lines[1:-1] if "field" not in line] == rows


async def test_raised_limits_and_long_rows_come_along(tmp_path):
    size = 2 * Limits().max_key_bytes
    limits = Limits(max_key_bytes=size, max_answer_bytes=200_000)
    rows = [{"table": "entries", "key": key, "value": key[-1] * 100_000} for key in ("a", "ab", "c" * (size - 20))]
    async with cluster_from([HEADER, *rows, END], limits=limits) as cluster:
        lines = await exported(cluster, tmp_path / "file")
    assert lines[0]["limits"] == {"max_key_bytes": size}
    with pytest.raises(ConfigurationError, match=rf"line 1: .*Limits\(max_key_bytes={size}\)"):
        await first_app_hash(cluster_from(lines))
    for enough in size, size + 1:
        async with cluster_from(lines, limits=Limits(max_key_bytes=enough)) as cluster:
            assert [await cluster.within(60).call(Shop.get, row["key"]) == row["value"] for row in rows] == [True] * 3


async def draw_numbers(cluster: Cluster) -> list[int]:
    """Return a new fencing token, job number, timer number and height."""
    call = cluster.within(60).call
    token = (await call(Locks.acquire, "db", "ann", 600)).token
    await call(Locks.release, "db", token)
    return [
        token,
        await call(Queue.push, "mail", "hello"),
        await call(Shop.plan, "ann"),
        (await call(Shop.position))[1],
    ]


async def test_numbers_rise_with_each_generation(tmp_path):
    cluster, old = Cluster.in_memory(1, Shop, engine="raft"), [0, 0, 0, 0]
    for generation in range(3):
        async with cluster as running:
            assert (await running.within(60).call(Shop.position))[0] == generation
            new = await draw_numbers(running)
            assert all(after > before for after, before in zip(new, old, strict=True))
            lines = await exported(running, tmp_path / str(generation))
            old = await draw_numbers(running)  # the export lacks these numbers
        cluster = cluster_from(lines)


async def test_the_last_generation_runs_but_has_no_successor(tmp_path):
    async with cluster_from([HEADER | {"generation": LAST_GENERATION}, END]) as cluster:
        assert all(LAST_GENERATION * GENERATION_SPAN < number < 2**53 for number in await draw_numbers(cluster))
        with pytest.raises(ConfigurationError, match="which is the last one"):
            await exported(cluster, tmp_path / "file")


async def export_from_the_future(path: Path) -> tuple[list[dict], Lease, list[int]]:
    """Return the export of a chain whose clocks are 30 days ahead, with its lease and its jobs."""
    async with Cluster.in_memory(1, Shop, engine="raft") as cluster:
        await cluster.advance(timedelta(days=30), timeout=60)
        lease = await cluster.within(60).call(Locks.acquire, "old", "ann", 600)
        jobs = [await cluster.within(60).call(Queue.push, "mail", text) for text in "ab"]
        return await exported(cluster, path), lease, jobs


async def test_the_agreed_time_does_not_go_back_in_an_import(tmp_path):
    lines, old_lease, _ = await export_from_the_future(tmp_path / "file")
    async with cluster_from(lines) as cluster:
        assert (await cluster.within(60).call(Locks.acquire, "new", "ann", 600)).until >= old_lease.until


async def test_leases_and_jobs_work_after_a_reset_of_the_time(tmp_path):
    (header, *lines), old_lease, jobs = await export_from_the_future(tmp_path / "file")
    async with cluster_from([header | {"time": datetime.now(UTC).isoformat()}, *lines]) as cluster:
        call = cluster.within(60).call
        jobs.append(await call(Queue.push, "mail", "c"))
        assert [(job := await call(Queue.take, "mail", 600)) and job.number for _ in jobs] == jobs
        await call(Locks.acquire, "new", "ann", 0.001)
        with anyio.fail_after(60):
            while await call(Locks.lease, "new"):  # only the lease's timer advances the time
                await anyio.sleep(0.01)
        assert await call(Locks.lease, "old") == old_lease
        assert await call(Locks.release, "old", old_lease.token)
