"""A cluster of which every machine moves, with members that joined later: in one program, over loopback."""

import re

import anyio
import pytest

from bftkit import Client
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import join
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, choose_ports
from bftkit.client.reconfigure import ChangeConditions
from bftkit.errors import ConfigurationError
from tests.admin.test_member_changes import equal
from tests.host.network.answers import status_of_all
from tests.host.network.loopback_net import LoopbackNet, loopback_net
from tests.machines import add, result

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


async def add_member(net: LoopbackNet, name: str, members: int, old: str = "") -> None:
    async with Operator.open(net.directory) as operator:
        await operator.refresh()
        directory = ClusterDirectory(net.directory)
        member = directory.new_member(operator.genesis.config, name, others=operator.addresses())
        await join(operator, directory, member, old, ChangeConditions(), 30)
        await net.start(name)
        with anyio.fail_after(60):
            while member not in operator.genesis.config.members:
                await anyio.sleep(0.05)
                await operator.refresh()
    async with Client.open(net.directory) as client:
        await equal(client, members)


async def test_a_cluster_comes_back_after_every_machine_has_moved(tmp_path):
    async with loopback_net(tmp_path, "raft", 3) as net:
        await add_member(net, "n3", 3, old="n0")
        for name in list(net.nodes):
            await net.stop(name)
        ports = dict(zip(("n1", "n2", "n3"), choose_ports(0, 6)[::2], strict=True))
        for name, knows in (("n1", "n3"), ("n2", "n1"), ("n3", "n3")):
            file = net.directory / name / "bftkit.toml"
            text = re.sub('\naddress = ".*"', f'\naddress = "127.0.0.1:{ports[name]}"', file.read_text(), count=1)
            file.write_text(text.replace("\n[peers]", f'\n[peers]\n{knows} = "127.0.0.1:{ports[knows]}"'))
            await net.start(name)
        # The client's chain ends with the epoch in which n3 is a learner.
        with (net.directory / "client" / "client.toml").open("a") as file:
            file.write(f'[peers]\nn3 = "127.0.0.1:{ports["n3"] + 1}"\n')
        with anyio.fail_after(60):
            for node in net.nodes.values():
                while len((await node.status()).peers) < 2:
                    await anyio.sleep(0.05)
        async with Client.open(net.directory) as client:
            assert result((await client.submit(add(b"n", 1), timeout=60)).result).value == b"1"
            await equal(client, 3)
            shown = {status.id: status.address for status in await status_of_all(client.admin)}
        assert shown == {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        await add_member(net, "a4", 4)


async def test_a_malformed_address_in_a_clients_file_is_named(tmp_path):
    net = LoopbackNet(tmp_path / "net", NewCluster(base_port=0))
    with (net.directory / "client" / "client.toml").open("a") as file:
        file.write('[peers]\nn1 = "db"\n')
    with pytest.raises(ConfigurationError, match=r"peers\.n1: an address must be"):
        Client.open(net.directory)
