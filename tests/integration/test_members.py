"""Other members and keys for a cluster of real processes over TLS, asked for from the command line, under load."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest

from bftkit import Client
from bftkit.cli.main import CHECK_FAILED, FINE, run
from tests.host.network.answers import status_of_all
from tests.integration.process_cluster import ProcessCluster
from tests.machines import add, get, result

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(280), pytest.mark.anyio]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Load:
    """One caller who counts, and notices when a command is lost or done twice."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.done = 0
        self.over = False

    async def run(self) -> None:
        async with Client.open(self.directory, open_timeout_s=60) as client:
            while not self.over:
                receipt = await client.submit(add(b"n", 1), timeout=60)
                self.done += 1
                assert int(result(receipt.result).value) == self.done
                await anyio.sleep(0.01)

    async def progress(self) -> None:
        wanted = self.done + 10
        while self.done < wanted:
            await anyio.sleep(0.01)


class Shell:
    """The command line, in a thread, with what it has printed."""

    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self._where = ["--cluster", str(directory), "--json"]
        self._capsys = capsys

    async def __call__(self, *words: str, code: int = FINE) -> dict[str, Any]:
        assert await anyio.to_thread.run_sync(run, [*words, *self._where]) == code
        document: dict[str, Any] = json.loads(self._capsys.readouterr().out)
        return document


async def all_equal(directory: Path, members: set[str], epoch: int) -> None:
    async with Client.open(directory, sessions=0) as client:
        while True:
            status = await status_of_all(client.admin)
            states = {(one.epoch, one.state_root, one.sessions_root) for one in status}
            if {one.id for one in status} == members and len(states) == 1 and status[0].epoch == epoch:
                return
            await anyio.sleep(0.05)


@pytest.mark.slow
async def test_members_and_keys_change_under_load(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    cluster = ProcessCluster(tmp_path)
    shell, load = Shell(cluster.directory, capsys), Load(cluster.directory)
    with cluster:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(load.run)
            await load.progress()
            added = await shell("cluster", "add", "n4")
            assert (added["epoch"], added["live"], added["directory"]) == (1, True, str(cluster.directory / "n4"))
            cluster.start("n4")
            await load.progress()

            while (await shell("cluster", "status"))["replicas"][-1]["id"] != "n4":
                await anyio.sleep(0.05)
            removed = await shell("cluster", "remove", "n0")
            assert [one["id"] for one in removed["replicas"]] == ["n1", "n2", "n3", "n4"]
            while cluster.exit_codes()["n0"] is None:
                await anyio.sleep(0.05)
            assert cluster.exit_codes()["n0"] == 5
            assert "this replica is not a member of epoch 3" in cluster.log("n0")
            await load.progress()

            refused = await shell("cluster", "remove", "n1", code=CHECK_FAILED)
            assert refused["error"] == "3 members cannot tolerate a byzantine fault; at least 4 are required"

            rotated = await shell("keys", "rotate", "n2")
            assert rotated["epoch"] == 4
            await load.progress()
            load.over = True

        members = {"n1", "n2", "n3", "n4"}
        await all_equal(cluster.directory, members, 4)
        cluster.kill_all()
        for name in sorted(members):
            cluster.start(name)
        async with Client.open(cluster.directory, open_timeout_s=60) as client:
            assert int(result(await client.query(get(b"n"), timeout=60)).value) == load.done
            await client.submit(add(b"n", 1), timeout=60)
        await all_equal(cluster.directory, members, 4)
        assert set(cluster.exit_codes().values()) == {None}
