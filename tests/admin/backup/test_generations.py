"""A restored cluster reuses no number of its origin, and can reset an agreed time that is ahead."""

import pickle
from datetime import UTC, datetime, timedelta
from pathlib import Path

import anyio
import msgspec
import pytest
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from bftkit import (
    Client,
    ConfigurationError,
    HistoryLost,
    HistoryTrimmed,
    Node,
    ObserverNode,
    SystemClock,
    blocking,
    command,
    emit,
    generation,
    now,
    query,
    schedule,
)
from bftkit.admin.backup import restore
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.backup.restore import restore_backup
from bftkit.admin.observers import new_observer
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.app.execution.blocks import milliseconds_of
from bftkit.app.typed.procedures import procedure_of
from bftkit.app.typed.replay import ClaimState, KeyedCall, decode_outcome
from bftkit.batteries.locks import Locks
from bftkit.batteries.queue import Queue
from bftkit.batteries.store import Store
from bftkit.cli.main import CHECK_FAILED, FINE, run
from bftkit.client.config import cluster_of
from bftkit.client.reconfigure import SwapRequest
from bftkit.core.checkpoint import GENERATION_SPAN, LAST_GENERATION
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.node.backup.file import BackupFile
from bftkit.web import Right, Tokens
from bftkit.web.problems import problem_of
from tests.admin.backup.clusters import PATIENT, contents
from tests.web.market import bearer, code_of, site_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


class Office(Store, name="office"):
    @command
    def remind(self) -> int:
        emit(b"reminded")
        return schedule(now() + timedelta(days=1), Office.remind)

    @query
    def own_generation(self) -> int:
        return generation()


class FastClock(SystemClock):
    ahead = timedelta(days=30)

    def wall_time(self) -> datetime:
        return super().wall_time() + self.ahead


def new_cluster(directory: Path) -> Path:
    application, limits = f"{__name__}:Office", LimitsSection(checkpoint_interval=8)
    write_testnet(directory, NewCluster(replicas=1, engine="raft", base_port=0, application=application, limits=limits))
    return directory


async def draw_numbers(node: Node) -> list[int]:
    """Return a new fencing token, job number, timer number and height."""
    call = node.within(60).call
    token = (await call(Locks.acquire, "db", "ann", 600)).token
    await call(Locks.release, "db", token)
    return [
        token,
        await call(Queue.push, "mail", "hello"),
        await call(Office.remind),
        await node.newest_height(timeout=60),
    ]


async def lose_a_cluster(directory: Path) -> list[int]:
    """Save a backup in a directory; return numbers that the cluster has drawn after the backup."""
    async with Node.open(new_cluster(directory / "old") / "n0", Office()) as node:
        await save_backup(directory / "old", directory / "backup", PATIENT)
        return await draw_numbers(node)


async def call_with_key(node: Node, key: bytes) -> ClaimState:
    call = KeyedCall(key, milliseconds_of(datetime.now(UTC)), procedure_of(Office.remind).encode((), {}))
    return decode_outcome((await node.submit(msgspec.msgpack.encode(call), timeout=60)).result).state


def test_the_generation_is_above_that_of_the_backup():
    height = 2 * GENERATION_SPAN + 1
    assert (restore.new_generation(height, None), restore.new_generation(height, 7)) == (3, 7)
    for refused in (1, 2, LAST_GENERATION + 1):
        with pytest.raises(ConfigurationError, match="must be above 2"):
            restore.new_generation(height, refused)


async def test_numbers_rise_with_each_restore_and_a_subscriber_learns_of_it(tmp_path):
    old = await lose_a_cluster(tmp_path)
    for requested in (None, 2):
        directory = new_cluster(tmp_path / f"new-{requested}")
        restored = restore_backup(tmp_path / "backup", directory, generation=requested)
        async with Node.open(directory / "n0", Office()) as node:
            assert await node.within(60).call(Office.own_generation) == restored.generation == (requested or 1)
            new = await draw_numbers(node)
            assert all(after > before for after, before in zip(new, old, strict=True))
            with pytest.raises(HistoryTrimmed) as lost:
                await anext(node.blocks(after=old[-1]))
            assert (await node.block_at(lost.value.oldest, timeout=60)).height == restored.height + 1
            assert "restored from a backup" in str(lost.value)
            assert problem_of(lost.value).document()["code"] == "history_lost"
            with anyio.fail_after(60), pytest.raises(HistoryLost, match="later generation") as later:
                await anext(node.blocks(after=3 * GENERATION_SPAN))
            saved = BackupFile(tmp_path / "backup").manifest.checkpoint.height
            for error in (lost.value, pickle.loads(pickle.dumps(later.value))):
                assert (error.backup_blocks, error.oldest) == (saved, restored.height + 1)
                assert f"blocks up to height {saved}," in str(error)
        old = new


async def test_the_gateway_reports_a_lost_history_and_serves_the_new_one(tmp_path):
    *_, earlier = await lose_a_cluster(tmp_path)
    directory, later = new_cluster(tmp_path / "new"), 2 * GENERATION_SPAN + 1
    start = restore_backup(tmp_path / "backup", directory).height
    token = bearer(Tokens.of_client(directory).add("reader", Right))
    async with (
        Node.open(directory / "n0", Office()) as node,
        Client.open(directory, sessions=0, open_timeout_s=60) as client,
        site_of(directory, client) as site,
    ):
        for route in ("/blocks/", "/blocks?after=", "/events?after="):
            for height in (earlier, later):
                with anyio.fail_after(60):
                    response = await site.http.get(f"{route}{height}", headers=token)
                assert code_of(response) == (410, "history_lost")
                problem = response.json()
                assert (problem["oldest"], problem["backup_blocks"]) == (start + 1, start - GENERATION_SPAN)
        await node.within(60).call(Office.remind)
        for kind in ("block", "event"):
            async with site.stream(f"/{kind}s?after={start}", **token) as messages:
                assert [(await anext(messages))["type"] for _ in range(2)] == ["position", kind]
        assert (await site.http.get(f"/blocks/{start + 1}", headers=token)).json()["height"] == start + 1


def test_the_command_line_refuses_a_height_of_a_later_generation(tmp_path, capsys):
    directory = new_cluster(tmp_path / "net")
    with blocking.Node.open(directory / "n0", Office()):
        assert run(["blocks", f"--cluster={directory}", f"--after={GENERATION_SPAN}", "--timeout=60"]) == CHECK_FAILED
    assert "later generation" in capsys.readouterr().err


@pytest.mark.full
async def test_the_last_generation_has_observers_proofs_and_reconfigurations(tmp_path, capsys):
    *_, height = await lose_a_cluster(tmp_path)
    directory = new_cluster(tmp_path / "new")
    assert (
        run(["snapshot", "restore", str(tmp_path / "backup"), str(directory), f"--generation={LAST_GENERATION}"])
        == FINE
    )
    async with Node.open(directory / "n0", Office()), Client.open(directory, open_timeout_s=60) as client:
        new_observer(directory / "o", directory, [cluster_of(directory).members[0].peer_address], seeds_only=True)
        async with ObserverNode.open(directory / "o", Office()) as observer:
            for reader in (client, observer):
                with pytest.raises(HistoryLost):
                    await anext(reader.blocks(after=height))
        receipt = await client.submit(procedure_of(Office.remind).encode((), {}), timeout=60)
        await save_backup(directory, tmp_path / "second", PATIENT)  # a proof needs a checkpoint
        await client.admin.prove(receipt, timeout=60)
        async with Operator.open(directory) as operator:
            await operator.swap(SwapRequest(engine="raft", options={"election_timeout_ms": "777"}), timeout=60)
        await anyio.to_thread.run_sync(run, ["cluster", "status", "--cluster", str(directory), "--timeout", "60"])
    assert f"Generation {LAST_GENERATION}:" in capsys.readouterr().out


async def test_leases_jobs_and_keys_work_after_a_reset_of_the_time(tmp_path):
    async with Node.open(new_cluster(tmp_path / "old") / "n0", Office(), clock=FastClock()) as node:
        old_lease = await node.within(60).call(Locks.acquire, "old", "ann", 600)
        jobs = [await node.within(60).call(Queue.push, "mail", text) for text in "ab"]
        assert await call_with_key(node, b"key") is ClaimState.LATE
        await save_backup(tmp_path / "old", tmp_path / "backup", PATIENT)
    directory = new_cluster(tmp_path / "new")
    for _ in range(2):  # an interrupted restore can be repeated
        assert not restore_backup(tmp_path / "backup", directory, reset_time=True).time_ahead_ms
    async with Node.open(directory / "n0", Office()) as node:
        call = node.within(60).call
        jobs.append(await call(Queue.push, "mail", "c"))
        assert [(job := await call(Queue.take, "mail", 600)) and job.number for _ in jobs] == jobs
        assert [await call_with_key(node, b"key") for _ in range(2)] == [ClaimState.EXECUTED, ClaimState.REPEATED]
        await call(Locks.acquire, "new", "ann", 0.001)
        with anyio.fail_after(60):
            while await call(Locks.lease, "new"):  # only the lease's timer advances the time
                await anyio.sleep(0.01)
        assert await call(Locks.lease, "old") == old_lease
        assert await call(Locks.release, "old", old_lease.token)


@pytest.mark.full
async def test_a_time_that_is_ahead_is_reported_and_only_reset_on_request(tmp_path, caplog, capsys):
    file, registry = tmp_path / "backup", CollectorRegistry()
    async with Node.open(new_cluster(tmp_path / "old") / "n0", Office(), clock=FastClock()) as node:
        await draw_numbers(node)
        await save_backup(tmp_path / "old", file, PATIENT)
    assert run(["snapshot", "restore", str(file), str(new_cluster(tmp_path / "new"))]) == FINE
    assert "--reset-time" in capsys.readouterr().err
    async with Node.open(tmp_path / "new/n0", Office()) as node:
        node.export_metrics(registry)
        assert (await node.status()).time_ahead_ms > 29 * 86_400_000
        (metric,) = (each for each in registry.collect() if each.name == "bftkit_agreed_time_ahead_seconds")
        assert 29 < metric.samples[0].value / 86_400 <= 30
    assert caplog.text.count("ahead of this node's clock") == 1

    backup, directory = BackupFile(file), new_cluster(tmp_path / "other")
    file.write_bytes(replace(backup.manifest, saved_at=FastClock().wall_time()).encode() + b"".join(backup.chunks()))
    before = contents(directory)
    with pytest.raises(ConfigurationError, match="save the backup again"):
        restore_backup(file, directory, reset_time=True)
    assert contents(directory) == before
