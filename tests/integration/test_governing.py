"""An application governs a cluster of real processes that has no operators."""

from pathlib import Path
from typing import Any

import anyio
import pytest

from bftkit import Client, EngineChoice, Member, load_engine
from bftkit.admin.node_dir import read_node_file
from bftkit.admin.testnet import choose_ports
from bftkit.cli.main import FINE, run
from tests.app.typed.council import Council
from tests.integration.process_cluster import ProcessCluster
from tests.integration.test_members import Shell

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(280), pytest.mark.anyio]


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class Governed(ProcessCluster):
    """Five members, of which n1 equivocates."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.names, self._running = directory / "net", [f"n{index}" for index in range(5)], {}
        words = "--replicas 5 --base-port 0 --operators 0 --application-governs"
        words += " --application tests.app.typed.council:Council"
        assert run(["testnet", "new", str(self.directory), *words.split()]) == FINE

    def command(self, name: str) -> list[str]:
        liar = {"bftkit.node.process": "tests.integration.equivocator"} if name == "n1" else {}
        return [liar.get(word, word) for word in super().command(name)]


async def outcomes(client: Any, count: int) -> list[str]:
    while len(found := (await client.call(Council.history))[0]) < count:
        await client.call(Council.count)
    return list(found)


async def test_the_application_removes_an_equivocator_adds_a_member_and_changes_the_engine(tmp_path, capsys):
    with Governed(tmp_path) as cluster:
        capsys.readouterr()
        shell = Shell(cluster.directory, capsys)
        async with Client.open(cluster.directory, open_timeout_s=90) as opened:
            client = opened.within(60)
            assert await outcomes(client, 1) == ["done with 4"]
            assert (await client.call(Council.history))[1] == [("n1", 0)]
            address = f"localhost:{choose_ports(0, 2)[0]}"
            prepared = await shell("cluster", "prepare", "n5", "--peer-address", address)
            assert prepared["directory"] is None
            await client.call(Council.change, [Member("n5", bytes.fromhex(prepared["public_key"]), 2)], [], 10**6)
            while (await shell("cluster", "prepare", "n5"))["directory"] is None:
                await anyio.sleep(0.1)
            assert read_node_file(cluster.directory / "n5").node.address == address
            cluster.start("n5")
            await client.call(Council.swap, EngineChoice.of(load_engine("hotstuff")))
            assert await outcomes(client, 3) == ["done with 4", "done with 5", "done with 5"]
            assert await client.call(Council.names) == ["n0", "n2", "n3", "n4", "n5"]
        assert (await shell("engine", "history"))["epochs"][-1]["engine"] == "hotstuff"
