"""A fleet that starts all at once against real processes, beside workers that fail and an operator."""

import json
import shutil
import sys

import anyio
import pytest

from bftkit import Client, NotReady
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.runtime import ClientRuntime
from tests.integration.process_cluster import ProcessCluster

pytestmark = [pytest.mark.anyio, pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(240)]
WORKERS = 200
PATIENCE_S = 180


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux accepts a connection with its first bytes")
@pytest.mark.slow
async def test_two_hundred_workers_and_an_operator_get_in_while_others_at_their_address_fail(tmp_path):
    opened: list[Client] = []

    async def work() -> None:
        opened.append(await Client.open(cluster.directory, open_timeout_s=PATIENCE_S))

    async def fail_in_a_loop() -> None:
        while True:
            with pytest.raises(NotReady):
                await Client.open(tmp_path / "other", open_timeout_s=10)

    async def status() -> list[dict]:
        command = [sys.executable, "-m", "bftkit", "cluster", "status", "--json", "--cluster", str(cluster.directory)]
        return json.loads((await anyio.run_process(command)).stdout)["replicas"]

    with ProcessCluster(tmp_path, replicas=1, engine="raft") as cluster:
        # These workers have the certificate of another authority.
        write_testnet(tmp_path / "other", NewCluster(base_port=0))
        shutil.copy(cluster.directory / "client/genesis.toml", tmp_path / "other/client")
        async with Client.open(cluster.directory, open_timeout_s=120), anyio.create_task_group() as failing:
            for _ in range(20):
                failing.start_soon(fail_in_a_loop)
            await anyio.sleep(3)  # more than enough failures to slow their address down
            try:
                async with anyio.create_task_group() as fleet:
                    for _ in range(WORKERS):
                        fleet.start_soon(work)
                    replicas = await status()
                assert len(opened) == WORKERS
                assert [replica.get("engine") for replica in replicas] == ["raft"]
            finally:
                failing.cancel_scope.cancel()
                with anyio.CancelScope(shield=True):
                    async with anyio.create_task_group() as closing:
                        for client in opened:
                            closing.start_soon(client.close)


async def test_a_client_that_waits_for_its_first_connection_leaves_the_processor_to_others(tmp_path, monkeypatch):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    ticks, on_tick = [], ClientRuntime._on_tick
    monkeypatch.setattr(ClientRuntime, "_on_tick", lambda self: ticks.append(on_tick(self)))
    with pytest.raises(NotReady):
        await Client.open(tmp_path / "net", open_timeout_s=0.5)
    assert len(ticks) <= 1
