"""Trust follows the authorities of the epoch, with real sockets and certificates."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Client, Node
from bftkit.admin.certificates import renew
from bftkit.admin.clients import add_client
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.config_check import check_cluster_files
from bftkit.admin.observers import new_observer
from bftkit.admin.operator import Operator
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.config import client_parts, cluster_of, parts_for_observer
from bftkit.client.reconfigure import ChangeConditions
from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.host.network.credentials import create_authority, write_authority
from bftkit.node.audit.events import differences
from bftkit.plugins import load_engines
from tests.node.observing.test_observer_node import PATIENCE_S, Notes, members, observer, shows

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def set_authorities(net, *authorities):
    async with Operator.open(net) as operator:
        await operator.change(
            lambda config: replace(config, epoch=config.epoch + 1, authorities=authorities),
            ChangeConditions(allow_missing=True),
            timeout=PATIENCE_S,
        )
        ClusterDirectory(net).update(operator)
        return operator.configs


async def until(condition):
    for _ in range(PATIENCE_S * 20):
        if condition():
            return
        await anyio.sleep(0.05)
    pytest.fail("the condition did not become true")


async def bare_connection(directory):
    member = cluster_of(directory).members[0].member()
    return await client_parts(directory)["connector"].dial(member)


@pytest.mark.slow
async def test_parties_that_missed_a_key_replacement_catch_up_and_the_old_key_is_locked_out(tmp_path):
    net, new = tmp_path / "net", create_authority("testnet")
    genesis = write_testnet(net, NewCluster(base_port=0, application=f"{Notes.__module__}:Notes"))
    (main,) = genesis.first_authorities()
    write_authority(new, tmp_path / "new")
    for name in ("direct", "seeded", "observed"):
        add_client(net, name)
    add_client(net, "thief", out=tmp_path / "thief")
    with anyio.fail_after(2 * PATIENCE_S):
        async with AsyncExitStack() as stack:
            nodes = [await stack.enter_async_context(Node.open(net / f"n{each}", Notes())) for each in range(3)]
            near = await stack.enter_async_context(observer(net, "near"))
            new_observer(net / "far", net, [near.address], seeds_only=True)
            running = await stack.enter_async_context(Client.open(net, open_timeout_s=PATIENCE_S))
            with pytest.raises(ConfigurationError, match="unknown authority"):
                renew(net, authority=tmp_path / "new")
            epochs = await set_authorities(net, replace(main, keys=(*main.keys, new.key.public_key)))
            renew(net, authority=tmp_path / "new", epochs=epochs)
            watches = [node.runtime._parts.certificate for node in nodes]
            await until(lambda: all(each.files.grant.issuer == new.key.public_key for each in watches))
            stolen = await bare_connection(tmp_path / "thief")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(stolen.run, lambda frames: None)
                await set_authorities(net, new.entry(main.operators))
            assert "unknown authority" in stolen.reason
            with pytest.raises(HandshakeRefused, match="unknown authority"):
                await bare_connection(tmp_path / "thief")

            await running.within(PATIENCE_S).call(Notes.put, "a", "b")
            late = await stack.enter_async_context(Node.open(net / "n3", Notes()))
            await until(lambda: late.runtime.settings.epoch == 2)
            await shows(await stack.enter_async_context(observer(net, "far")), "a", "b")
            ways = {
                "direct": {},
                "seeded": {"address": genesis.members[1].client_address},
                "observed": {"observer": near.address},
            }
            for name, way in ways.items():
                async with Client.open(net / "clients" / name, open_timeout_s=PATIENCE_S, **way) as client:
                    await client.within(PATIENCE_S).call(Notes.put, name, "here")
    assert check_cluster_files([net], load_engines()) == []


@pytest.mark.slow
async def test_a_client_trusts_another_organizations_observer_only_by_name_and_until_it_is_expelled(tmp_path):
    net, dark = tmp_path / "net", create_authority("testnet", "dark")
    write_authority(dark, tmp_path / "dark")

    async def dial_and_close(connector):
        connection = await connector._dial_observer(SimpleNamespace(newest_config=None))
        connection.close("the test is over")
        await connection.run()

    async def refusal(address):
        connector = parts_for_observer(client_parts(net), address)["connector"]
        with pytest.raises(HandshakeRefused) as refused:
            await dial_and_close(connector)
        return refused.value.reason

    async with members(net) as (node,):
        (main,), seed = cluster_of(net).first_authorities(), cluster_of(net).members[0].client_address
        with pytest.raises(ConfigurationError, match="not a key of dark"):
            add_client(net, "early", authority=tmp_path / "dark")
        epochs = await set_authorities(net, main, dark.entry())
        assert [each["object"] for each in differences(*epochs)] == ["authority dark"]
        with pytest.raises(ConfigurationError, match="n0 belongs to main"):
            renew(net, ["n0"], authority=tmp_path / "dark")
        address = new_observer(net / "eye", net, [seed], authority=tmp_path / "dark")
        async with observer(net, "eye"):
            for pin in ("", "eye@", "main/eye@"):
                assert "untrusted observer" in await refusal(pin + address)
            async with Client.open(net, observer=f"dark/eye@{address}", open_timeout_s=PATIENCE_S) as client:
                await client.within(PATIENCE_S).call(Notes.put, "a", "b")
            (served,) = node.runtime.member.observers.visitors
            await set_authorities(net, main)
            assert "unknown authority" in str(served.reason)
            assert "untrusted observer" in await refusal(f"dark/eye@{address}")
