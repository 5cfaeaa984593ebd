"""Members that come and go while the cluster runs: in one program, over loopback, without TLS."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import anyio
import msgspec
import pytest

from bftkit import Client
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import join, leave, member_of, rotate, with_leader_share, without_member
from bftkit.admin.operator import Operator
from bftkit.client.admin_messages import (
    AdminOperation,
    AdminResponse,
    EpochHistory,
    OperatorsCommand,
    SubmitChange,
)
from bftkit.client.reconfigure import ChangeConditions, ChangePending
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import ConfigurationError, NotReady, Rejected
from bftkit.node.node import Node
from bftkit.node.reconfig.rotated_keys import read_rotated_keys
from bftkit.protocol.reconfig.commands import ProposeChange
from tests.host.network.answers import status_of_all
from tests.host.network.loopback_net import loopback_net
from tests.machines import KeyValue, add, get, result
from tests.portions import one_in

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


async def equal(client: Client, members: int) -> None:
    with anyio.fail_after(60):
        while True:
            told = await status_of_all(client.admin)
            if len(told) == members and len({one.state_root for one in told}) == 1:
                return
            await anyio.sleep(0.05)


async def leader_of(client: Client) -> str:
    with anyio.fail_after(60):
        while True:
            for one in await client.admin.status():
                if isinstance(one, NodeStatus) and one.leader:
                    return one.leader
            await anyio.sleep(0.05)


@pytest.mark.parametrize("engine", one_in(3, ["pbft", "hotstuff", "raft"]))
async def test_clients_follow_a_new_member_and_the_removal_of_the_leader(tmp_path, engine):
    async with (
        loopback_net(tmp_path, engine) as net,
        Client.open(net.directory) as client,
        Operator.open(net.directory) as operator,
    ):
        directory = ClusterDirectory(net.directory)
        assert result((await client.submit(add(b"n", 1))).result).value == b"1"
        await operator.refresh()
        new_member = directory.new_member(operator.genesis.config, "n4")
        assert (await join(operator, directory, new_member, "", ChangeConditions(), 30)).live
        await net.start("n4")
        await net.stop("n4")
        await net.start("n4")
        await equal(client, 5)
        assert client.admin.names == ("n0", "n1", "n2", "n3", "n4")
        leader = await leader_of(client)
        assert (await leave(operator, directory, leader, ChangeConditions(), 30)).live
        with anyio.fail_after(60):
            await net._ended[leader].wait()
        del net.nodes[leader]
        for number in range(2, 20):
            assert int(result((await client.submit(add(b"n", 1))).result).value) == number
        await equal(client, 4)
        assert set(client.admin.names) == {"n0", "n1", "n2", "n3", "n4"} - {leader}
        async with Client.open(net.directory) as another:
            assert int(result(await another.query(get(b"n"))).value) == 19


async def test_a_refused_removal_changes_nothing(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        directory = ClusterDirectory(net.directory)
        with pytest.raises(Rejected, match="3 members cannot tolerate a byzantine fault; at least 4 are required"):
            await leave(operator, directory, "n0", ChangeConditions(), 30)
        assert directory.node_dir("n0") is not None
        await operator.refresh()
        assert operator.genesis == operator.first


async def test_a_group_of_one_grows_under_load(tmp_path):
    async with (
        loopback_net(tmp_path, "raft", 1) as net,
        Client.open(net.directory) as client,
        Operator.open(net.directory) as operator,
    ):
        directory = ClusterDirectory(net.directory)
        for members, name in enumerate(("m1", "p2"), 2):
            await client.submit(add(b"n", 1))
            await operator.refresh()
            record = await join(
                operator, directory, directory.new_member(operator.genesis.config, name), "", ChangeConditions(), 30
            )
            assert record.live
            assert int(result((await client.submit(add(b"n", 1))).result).value) == 2 * members - 2
            await net.start(name)
            await equal(client, members)
        await net.stop("n0")
        assert int(result(await client.query(get(b"n"))).value) == 4


async def test_a_learner_that_was_never_started_gets_no_vote_and_can_be_removed(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        await operator.refresh()
        for _ in range(2):
            directory = ClusterDirectory(net.directory)
            member = directory.new_member(operator.genesis.config, "n4")
            await join(operator, directory, member, "", ChangeConditions(allow_missing=True), 30)
            assert operator.genesis.config.learners == (member,)
            assert operator.genesis.config.epoch == 1
            await operator.cancel_change()
        assert (await leave(operator, directory, "n4", ChangeConditions(), 30)).live
        assert operator.genesis.config.learners == ()
        assert directory.node_dir("n4") is None


@pytest.mark.parametrize("who", ["n0", "n1"])
async def test_one_of_two_members_can_be_removed(tmp_path, who):
    async with loopback_net(tmp_path, "raft", 2) as net, Operator.open(net.directory) as operator:
        directory = ClusterDirectory(net.directory)
        await operator.refresh()
        assert (await leave(operator, directory, who, ChangeConditions(), 30)).live
        with anyio.fail_after(60):
            await net._ended[who].wait()
        del net.nodes[who]
        async with Client.open(net.directory) as client:
            await client.submit(add(b"n", 1))
        with pytest.raises(Rejected, match="the only member that clients know"):
            (alone,) = net.nodes
            await join(
                operator, directory, directory.new_member(operator.genesis.config, "n5"), alone, ChangeConditions(), 30
            )


async def test_a_member_that_was_down_when_its_key_changed_returns_with_the_new_one(tmp_path):
    async with (
        loopback_net(tmp_path) as net,
        Client.open(net.directory) as client,
        Operator.open(net.directory) as operator,
    ):
        await client.submit(add(b"n", 1))
        await net.stop("n2")
        directory = ClusterDirectory(net.directory)
        assert (await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)).live
        await client.submit(add(b"n", 1))
        await net.start("n2")
        await equal(client, 4)
        await net.stop("n2")
        node = await net.start("n2")
        await equal(client, 4)
        registered = member_of(operator.genesis.config, "n2").public_key
        assert [key.public_key for key in read_rotated_keys(directory.keys_of("n2"))] == [registered]
        assert node.runtime.settings.membership.public_key(node.runtime.settings.own) == registered


async def test_a_node_that_lacks_its_new_key_releases_its_disk_and_starts_once_it_has_it(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        directory = ClusterDirectory(net.directory)
        assert (await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)).live
        with anyio.fail_after(60):
            while net.nodes["n2"].runtime.settings.epoch == 0:
                await anyio.sleep(0.02)
        await net.stop("n2")
        key = directory.keys_of("n2") / "consensus-1.key"
        elsewhere = key.rename(tmp_path / key.name)
        node = Node.open(str(net.directory / "n2" / "bftkit.toml"), KeyValue())
        with pytest.raises(ConfigurationError, match="missing private key"):
            await node.__aenter__()
        elsewhere.rename(key)
        assert (await net.start("n2")).runtime.settings.epoch == 1


@pytest.mark.full
async def test_a_new_key_stays_if_the_answers_to_its_request_come_too_late(tmp_path, monkeypatch):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        ask, directory = operator._replicas.ask, ClusterDirectory(net.directory)

        async def hurried(operation, *, timeout, **more):
            return await ask(operation, timeout=0 if isinstance(operation, SubmitChange) else timeout, **more)

        monkeypatch.setattr(operator._replicas, "ask", hurried)
        with pytest.raises(ChangePending, match="may have been accepted"):
            await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)
        with anyio.fail_after(60):
            while operator.genesis.config.epoch == 0:
                await operator.refresh()
        registered = member_of(operator.genesis.config, "n2").public_key
        assert [key.public_key for key in read_rotated_keys(directory.keys_of("n2"))] == [registered]


async def test_without_an_operators_key_no_new_key_is_written(tmp_path):
    async with loopback_net(tmp_path) as net:
        (net.directory / "operator" / "signing.key").unlink()
        async with Operator.open(net.directory) as operator:
            directory = ClusterDirectory(net.directory)
            with pytest.raises(ConfigurationError, match="no operator key"):
                await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)
            assert read_rotated_keys(directory.keys_of("n2")) == ()


async def test_a_new_key_is_not_written_before_its_request_is_sent(tmp_path, monkeypatch):
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        directory, tomorrow = ClusterDirectory(net.directory), datetime.now(UTC) + timedelta(days=1)
        await first.request_change(lambda config: with_leader_share(config, "n0", 2), ChangeConditions(at=tomorrow))
        is_changing, waits = second.is_changing, anyio.Event()

        async def look() -> bool:
            if await is_changing():
                waits.set()
            return True

        monkeypatch.setattr(second, "is_changing", look)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(rotate, second, directory, "n2", b"", ChangeConditions(), 30)
            await waits.wait()
            assert read_rotated_keys(directory.keys_of("n2")) == ()
            tasks.cancel_scope.cancel()
        assert read_rotated_keys(directory.keys_of("n2")) == ()


async def test_a_new_key_is_deleted_if_its_change_is_taken_back(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        await net.stop("n3")
        directory = ClusterDirectory(net.directory)
        with pytest.raises(Rejected, match="cancelled") as refusal:
            await rotate(operator, directory, "n2", b"", ChangeConditions(), 2)
        assert refusal.type is Rejected
        assert read_rotated_keys(directory.keys_of("n2")) == ()


async def test_a_new_key_stays_if_only_a_faulty_member_reports_that_its_change_is_over(tmp_path, monkeypatch):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        directory, order, look = ClusterDirectory(net.directory), operator._order, operator.refresh
        held_back: list[OperatorsCommand] = []
        looks = 0

        async def hold_back(command: OperatorsCommand) -> None:
            held_back.append(command)

        async def refresh_with_a_false_report() -> dict[str, EpochHistory]:
            nonlocal looks
            found = await look()
            if held_back:
                looks += 1
            if looks == 1:
                command = held_back[0]
                assert isinstance(command, ProposeChange)
                found["n0"] = msgspec.structs.replace(found["n0"], change=command.request.change.digest())
            elif looks == 3:
                await order(held_back[0])
            return found

        monkeypatch.setattr(operator, "_order", hold_back)
        monkeypatch.setattr(operator, "refresh", refresh_with_a_false_report)
        assert (await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)).live
        registered = member_of(operator.genesis.config, "n2").public_key
        assert [key.public_key for key in read_rotated_keys(directory.keys_of("n2"))] == [registered]


async def test_a_new_key_stays_if_only_one_member_was_reached_and_refused_it(tmp_path, monkeypatch):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        ask, directory = operator._replicas.ask, ClusterDirectory(net.directory)

        async def lied_to(operation: AdminOperation, *, timeout: float, **more) -> dict[str, AdminResponse]:
            if isinstance(operation, SubmitChange):
                operation = SubmitChange(msgspec.structs.replace(operation.command, epoch=99))
            return await ask(operation, timeout=timeout, **more)

        monkeypatch.setattr(operator._replicas, "ask", lied_to)
        for name in ("n1", "n2", "n3"):
            await net.stop(name)
        with anyio.fail_after(60):
            while operator._replicas.connected_names() != {"n0"}:
                await anyio.sleep(0.01)
        with pytest.raises(ChangePending, match="may have been accepted"):
            await rotate(operator, directory, "n2", b"", ChangeConditions(), 30)
        assert len(read_rotated_keys(directory.keys_of("n2"))) == 1, "a Byzantine member may have it ordered later"


async def test_a_refused_key_is_deleted_although_one_member_is_down(tmp_path, monkeypatch):
    async with (
        loopback_net(tmp_path) as net,
        Operator.open(net.directory) as first,
        Operator.open(net.directory) as second,
    ):
        await net.stop("n3")
        directory, tomorrow = ClusterDirectory(net.directory), datetime.now(UTC) + timedelta(days=1)

        async def is_overtaken(timeout) -> None:
            await first.request_change(lambda config: with_leader_share(config, "n0", 2), ChangeConditions(at=tomorrow))

        monkeypatch.setattr(second, "wait_until_idle", is_overtaken)
        with pytest.raises(Rejected, match="is in progress") as refusal:
            await rotate(second, directory, "n2", b"", ChangeConditions(), 30)
        assert refusal.type is Rejected, "who was not reached has taken nothing"
        assert read_rotated_keys(directory.keys_of("n2")) == ()


async def test_clients_start_from_the_chain_in_their_directory_after_all_keys_were_rotated(tmp_path):
    async with loopback_net(tmp_path) as net, Operator.open(net.directory) as operator:
        directory = ClusterDirectory(net.directory)
        for epoch, name in enumerate(net.names, 1):
            assert (await rotate(operator, directory, name, b"", ChangeConditions(), 30)).epoch == epoch
            with anyio.fail_after(60):
                while {one.epoch for one in await status_of_all(operator)} != {epoch}:
                    await anyio.sleep(0.02)
        async with Client.open(net.directory) as client:
            await client.submit(add(b"n", 1))
        (net.directory / "client" / "chain.json").unlink()
        with pytest.raises(NotReady, match="public key mismatch for 'n0'"):
            async with Client.open(net.directory, sessions=0, open_timeout_s=60):
                pass


async def test_all_members_refuse_a_removed_one_that_starts_again(tmp_path):
    async with (
        loopback_net(tmp_path, replicas=5) as net,
        Operator.open(net.directory) as operator,
        Client.open(net.directory) as client,
    ):
        await client.submit(add(b"n", 1))
        await operator.refresh()
        assert (await operator.change(lambda config: without_member(config, "n1"), ChangeConditions())).live
        with anyio.fail_after(60):
            await net._ended["n1"].wait()
        outsider = await net.start("n1")
        refusals = outsider.runtime._parts.transport.refusals
        with anyio.fail_after(60):
            while not any("'n1' is not a member of epoch 1" in refusal.reason for refusal in refusals.latest()):
                await anyio.sleep(0.02)
        await client.submit(add(b"n", 1))
        await equal(client, 4)
        assert outsider.runtime.apply_loop.executor.height < net.nodes["n0"].runtime.apply_loop.executor.height


async def test_a_member_that_was_down_while_all_others_were_replaced_returns_with_the_chain(tmp_path):
    async with (
        loopback_net(tmp_path, "raft", 3) as net,
        Client.open(net.directory) as client,
        Operator.open(net.directory) as operator,
    ):
        await client.submit(add(b"n", 1))
        await net.stop("n2")
        directory, terms = ClusterDirectory(net.directory), ChangeConditions(allow_missing=True)
        for old, new in (("n0", "n3"), ("n1", "n4")):
            await operator.refresh()
            await join(operator, directory, directory.new_member(operator.genesis.config, new), old, terms, 30)
            await net.start(new)
            with anyio.fail_after(60):
                await net._ended[old].wait()
            del net.nodes[old]
            await client.submit(add(b"n", 1))
        await operator.refresh()
        directory.update(operator)
        file = net.directory / "n2" / "bftkit.toml"
        file.write_text(file.read_text("utf-8").replace('chain = ""', 'chain = "../client/chain.json"'), "utf-8")
        for _ in range(2):
            node = await net.start("n2")
            await equal(client, 3)
            assert (node.runtime.settings.epoch, node.runtime.settings.membership.index("n0")) == (4, None)
            await client.submit(add(b"n", 1))
            await net.stop("n2")


@pytest.mark.slow
async def test_a_key_is_rotated_while_another_member_is_down(tmp_path):
    async with loopback_net(tmp_path) as net:
        await net.stop("n3")
        async with Operator.open(net.directory) as operator, Client.open(net.directory) as client:
            conditions = ChangeConditions(allow_missing=True)
            assert (await rotate(operator, ClusterDirectory(net.directory), "n0", b"", conditions, 60)).live
            await client.submit(add(b"n", 1))
