"""Changes of engine with real processes over TLS: restarts, members that were away, and the chain that is left."""

from __future__ import annotations

import json
from pathlib import Path

import anyio
import pytest

from bftkit import Client
from bftkit.admin.operator import Operator
from bftkit.cli.main import FINE, run
from bftkit.client.reconfigure import SwapRequest
from tests.host.network.answers import status_of_all
from tests.integration.process_cluster import ProcessCluster
from tests.machines import add, get, result

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(280), pytest.mark.anyio]

COMMANDS = 20


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


async def swap(cluster: ProcessCluster, engine: str, **terms: bool) -> None:
    async with Operator.open(cluster.directory, timeout=30) as operator:
        assert (await operator.swap(SwapRequest(engine=engine, allow_downgrade=True, **terms), timeout=60)).live


async def work(cluster: ProcessCluster, done: int) -> int:
    """Have some more commands executed; return how many there were in all."""
    async with Client.open(cluster.directory, open_timeout_s=60) as client:
        for number in range(done, done + COMMANDS):
            receipt = await client.submit(add(b"n", 1), timeout=60)
            assert int(result(receipt.result).value) == number + 1
        assert int(result(await client.query(get(b"n"), timeout=60)).value) == done + COMMANDS
    return done + COMMANDS


async def all_equal(cluster: ProcessCluster, epoch: int) -> None:
    async with Client.open(cluster.directory, sessions=0) as client:
        while True:
            status = await status_of_all(client.admin)
            if {one.epoch for one in status} == {epoch} and len({one.state_root for one in status}) == 1:
                return
            await anyio.sleep(0.05)


@pytest.mark.slow
async def test_nodes_come_back_into_the_epoch_that_the_others_are_in(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    engines = ("raft", "hotstuff", "pbft", "raft")
    cluster = ProcessCluster(tmp_path, engine=engines[0])
    with cluster:
        done = await work(cluster, 0)
        await swap(cluster, engines[1])
        cluster.kill("n1")
        done = await work(cluster, done)
        cluster.start("n1")
        await all_equal(cluster, 1)
        cluster.kill("n2")
        for engine in engines[2:]:
            await swap(cluster, engine, allow_missing=True)
            done = await work(cluster, done)
        cluster.start("n2")
        await all_equal(cluster, 3)
        cluster.kill_all()
        for name in cluster.names:
            cluster.start(name)
        done = await work(cluster, done)
        await all_equal(cluster, 3)
        where = ["--cluster", str(cluster.directory), "--export", str(cluster.directory / "chain.json"), "--json"]
        assert await anyio.to_thread.run_sync(run, ["engine", "history", *where]) == FINE
    epochs = json.loads(capsys.readouterr().out)["epochs"]
    assert [epoch["engine"] for epoch in epochs] == list(engines)
    assert all(len(epoch["signers"]) >= 3 for epoch in epochs[1:])
    assert run(["verify", "--chain", str(cluster.directory), "--json"]) == FINE
    verdict = json.loads(capsys.readouterr().out)
    assert (verdict["ok"], verdict["epoch"], verdict["anchored"]) == (True, 3, True)
