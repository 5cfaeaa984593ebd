"""`bftkit clients`, and what members do with the certificates of clients and operators."""

import json
import shutil
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import anyio
import pytest

from bftkit import Client, Node, NotReady, OutcomeUnknown
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.batteries.dictionary import Dict
from bftkit.cli.main import FINE, USAGE, run
from bftkit.errors import HandshakeRefused
from bftkit.host.config.genesis_schema import LimitsSection
from bftkit.host.network.credentials import read_credentials
from bftkit.host.network.key_files import read_signing_key
from bftkit.node.apply_loop import ApplyLoop
from bftkit.protocol.wire.handshake import LocalIdentity
from bftkit.replication.replica.settings import ReplicaTuning
from tests.host.network.tcp_members import connect_client

pytestmark = pytest.mark.network
PATIENCE_S = 120


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def _in_own_dir(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def bftkit(capsys):
    async def command(line: str):
        capsys.readouterr()
        assert await anyio.to_thread.run_sync(run, [*line.split(), "--json"]) == FINE, capsys.readouterr()
        return json.loads(capsys.readouterr().out)

    return command


async def until(condition) -> None:
    with anyio.fail_after(PATIENCE_S):
        while not condition():
            await anyio.sleep(0.02)


def holders(node: Node) -> list[str]:
    return sorted(session.holder for session in node.runtime.apply_loop.executor.sessions)


def test_a_new_client_has_its_own_key_and_certificate_and_bad_names_leave_nothing(capsys):
    write_testnet(Path("net"), NewCluster(base_port=0))
    assert run(["clients", "add", "web", "--json"]) == FINE
    added = json.loads(capsys.readouterr().out)
    files = read_credentials(Path(added["directory"], "keys"))
    assert (files.role, files.name, files.grant.digest().hex()) == ("client", "web", added["certificate"])
    assert Client.open(added["directory"]).public_key.hex() == added["public_key"]
    assert added["public_key"] != read_signing_key(Path("net/client/keys/signing.key")).public_key.hex()
    before = sorted(Path().rglob("*"))
    for arguments in (["../n0"], ["a b"], ["other", "--out", "net/n0"], ["other", "--out", "net/genesis.toml/x"]):
        assert run(["clients", "add", *arguments]) == USAGE
    assert sorted(Path().rglob("*")) == before


def test_a_client_can_have_a_key_that_is_older_than_its_cluster(capsys):
    assert run(["clients", "new-key", "ann.key"]) == FINE
    public_key = capsys.readouterr().out.strip()
    assert run(["clients", "new-key", "ann.key"]) == run(["clients", "new-key", "ann.key/x"]) == USAGE
    write_testnet(Path("net"), NewCluster(base_port=0))
    assert run(["clients", "add", "ann", "--key", "missing.key"]) == USAGE
    assert run(["clients", "add", "ann", "--key", "ann.key"]) == FINE
    assert Client.open("net/clients/ann").public_key.hex() == public_key


@pytest.mark.anyio
@pytest.mark.parametrize(("engine", "replicas"), [("pbft", 4), ("raft", 3)])
@pytest.mark.quick("raft-*")
async def test_a_revocation_ends_connections_and_sessions_and_binds_a_member_that_was_away(bftkit, engine, replicas):
    write_testnet(Path("net"), NewCluster(base_port=0, engine=engine, replicas=replicas))
    directory = (await bftkit("clients add web"))["directory"]
    shutil.copytree(directory, "before-renewal")
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node.open(f"net/n{index}", Dict())) for index in range(replicas)]
        await bftkit("certs renew web")
        web = await stack.enter_async_context(Client.open(directory, open_timeout_s=PATIENCE_S))
        other = await stack.enter_async_context(Client.open("net", open_timeout_s=PATIENCE_S))
        await until(lambda: holders(nodes[-1]) == ["main/client", "main/web"])
        await nodes.pop().close()

        assert len((await bftkit(f"clients revoke web --timeout {PATIENCE_S}"))["certificates"]) == 2
        await until(web._task.ended.is_set)
        with pytest.raises(NotReady, match="revoked the certificate of 'web'"):
            await web.call(Dict.put, "a", "b")
        with pytest.raises(NotReady, match="revoked the certificate of 'web'"):
            await Client.open("before-renewal", open_timeout_s=PATIENCE_S)
        assert await anyio.to_thread.run_sync(run, ["clients", "revoke", "operator"]) != 0
        await other.within(PATIENCE_S).call(Dict.put, "a", "c")
        listed = [(each["name"], each["is_revoked"]) for each in (await bftkit("clients list"))["clients"]]
        assert listed == [("client", False), ("operator", False), ("web", True), ("web", True)]
        assert "web" not in [each["name"] for each in (await bftkit("certs renew"))["renewed"]]

        returned = await stack.enter_async_context(Node.open(f"net/n{replicas - 1}", Dict()))
        await until(
            lambda: (
                len(returned.runtime._parts.port._revoked) == 2
                and all(holders(n) == ["main/client"] for n in (*nodes, returned))
            )
        )
        with pytest.raises(NotReady, match="revoked"):
            await Client.open(directory, address=returned.runtime._parts.port.address, open_timeout_s=3)
        await bftkit("clients add web --out again")
        async with Client.open("again", open_timeout_s=PATIENCE_S) as again:
            assert await again.within(PATIENCE_S).call(Dict.get, "a") == "c"
        assert returned.runtime.settings.epoch == 0
    async with Node.open(f"net/n{replicas - 1}", Dict()) as restarted:
        assert "revoked the certificate of 'web'" in await refusal_by(restarted, directory)
    entries = (await bftkit(f"audit show net/n{replicas - 1} --action certificate.revoked"))["entries"]
    assert [each["object"] for each in entries] == ["main/web"] * 2


async def refusal_by(node: Node, directory: str) -> str:
    """Return why one node refuses the certificate in a client's directory."""
    files, key = read_credentials(Path(directory, "keys")), read_signing_key(Path(directory, "keys/signing.key"))
    identity = LocalIdentity(cluster=files.cluster_id, role="client", name=files.name, key=key, nonce=b"").in_epoch(
        node.runtime.settings.genesis.config
    )
    members = {each.name: each.public_key for each in identity.replicas}
    with pytest.raises(HandshakeRefused) as refusal:
        await connect_client(node.runtime._parts.port.address, lambda: identity, members, credentials=files)
    return refusal.value.reason


async def start_all(stack: AsyncExitStack, directory: str, count: int) -> list[Node]:
    return [await stack.enter_async_context(Node.open(f"{directory}/n{index}", Dict())) for index in range(count)]


@pytest.mark.full
@pytest.mark.anyio
async def test_a_revocation_that_did_not_reach_the_cluster_is_listed_as_pending(bftkit):
    write_testnet(Path("net"), NewCluster(base_port=0, engine="raft", replicas=1))
    await bftkit("clients add web")
    assert await anyio.to_thread.run_sync(run, ["clients", "revoke", "web", "--timeout", "0.1"]) != FINE
    assert "web" not in [each["name"] for each in (await bftkit("certs renew"))["renewed"]]
    async with Node.open("net/n0", Dict()):
        web = (await bftkit(f"clients list --timeout {PATIENCE_S}"))["clients"][-1]
    assert (web["name"], web["is_revoked"], web["is_revocation_pending"]) == ("web", False, True)


@pytest.mark.anyio
@pytest.mark.full
async def test_a_revocation_binds_a_member_that_joins_later(bftkit):
    write_testnet(Path("net"), NewCluster(base_port=0, engine="raft", replicas=3))
    directory = (await bftkit("clients add web"))["directory"]
    async with AsyncExitStack() as stack:
        await start_all(stack, "net", 3)
        await stack.enter_async_context(Client.open(directory, open_timeout_s=PATIENCE_S))
        await bftkit(f"clients revoke web --timeout {PATIENCE_S}")
        await bftkit(f"cluster add n3 --timeout {PATIENCE_S}")
        joined = await stack.enter_async_context(Node.open("net/n3", Dict()))
        await until(lambda: joined.runtime.settings.has_vote and joined.runtime._parts.port._revoked)
        assert "revoked the certificate of 'web'" in await refusal_by(joined, directory)
        assert holders(joined) == []


@pytest.mark.full
@pytest.mark.anyio
async def test_a_revocation_binds_a_member_that_catches_up_by_snapshot_also_after_its_restart(bftkit, monkeypatch):
    limits = LimitsSection(checkpoint_interval=8)
    write_testnet(Path("net"), NewCluster(base_port=0, engine="raft", replicas=3, limits=limits))
    monkeypatch.setattr("bftkit.node.from_files.ReplicaTuning", partial(ReplicaTuning, snapshot_positions=8))
    directory = (await bftkit("clients add web"))["directory"]
    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, "net", 3)
        await stack.enter_async_context(Client.open(directory, open_timeout_s=PATIENCE_S))
        await until(lambda: holders(nodes[2]) == ["main/web"])
        await nodes[2].close()
        await bftkit(f"clients revoke web --timeout {PATIENCE_S}")
        # The revocation is not the last change that the member has missed.
        await bftkit(f"cluster raise-limits max_key_bytes=8192 --allow-missing --timeout {PATIENCE_S}")
        other = await stack.enter_async_context(Client.open("net", open_timeout_s=PATIENCE_S))
        for number in range(60):
            await other.within(PATIENCE_S).call(Dict.put, "a", str(number))
        installed, install = [], ApplyLoop._install
        monkeypatch.setattr(ApplyLoop, "_install", lambda self, job: installed.append(job) or install(self, job))
        for _ in range(2):
            async with Node.open("net/n2", Dict()) as returned:
                await until(lambda node=returned: node.runtime.settings.epoch == 1 and holders(node) == ["main/client"])
                assert installed
                await until(lambda node=returned: node.runtime._parts.port._revoked)
                assert "revoked the certificate of 'web'" in await refusal_by(returned, directory)


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize("backup", ["before", "after"])
async def test_a_restored_cluster_refuses_a_revoked_client_whatever_the_age_of_the_backup(bftkit, backup):
    for name in ("net", "clone"):
        write_testnet(Path(name), NewCluster(base_port=0, engine="raft", replicas=1))
    directory = (await bftkit("clients add web"))["directory"]
    async with Node.open("net/n0", Dict()), Client.open(directory, open_timeout_s=PATIENCE_S) as web:
        await web.within(PATIENCE_S).call(Dict.put, "a", "b")
        await bftkit("snapshot save before --cluster net")
        await bftkit(f"clients revoke web --cluster net --timeout {PATIENCE_S}")
        await bftkit("snapshot save after --cluster net")
    await bftkit(f"snapshot restore {backup} clone")
    async with Node.open("clone/n0", Dict()) as node, Client.open("clone", open_timeout_s=PATIENCE_S) as client:
        assert await client.within(PATIENCE_S).call(Dict.get, "a") == "b"
        await refusal_by(node, directory)
        await until(node.runtime._parts.port.refusals.latest)
        assert "another authority" in node.runtime._parts.port.refusals.latest()[0].reason


@pytest.mark.anyio
async def test_a_lagging_member_lets_a_revoked_client_change_nothing_and_closes_its_connections(bftkit, monkeypatch):
    write_testnet(Path("net"), NewCluster(base_port=0))
    directory = (await bftkit("clients add web"))["directory"]
    # A thief does not give up because other members refuse the certificate.
    monkeypatch.setattr("bftkit.client.connector.Reachability.revocations", lambda self: [])

    async def put(client: Client) -> None:
        with pytest.raises((OutcomeUnknown, NotReady)):
            await client.within(PATIENCE_S).call(Dict.put, "stolen", "yes")

    async with AsyncExitStack() as stack:
        nodes = await start_all(stack, "net", 4)
        web = await stack.enter_async_context(Client.open(directory, open_timeout_s=PATIENCE_S))
        other = await stack.enter_async_context(Client.open("net", open_timeout_s=PATIENCE_S))
        await until(lambda: holders(nodes[3]) == ["main/client", "main/web"])
        lagging = nodes[3].runtime
        port, mempool, delayed = lagging._parts.port, lagging.replica.mempool, []
        async with anyio.create_task_group() as tasks:
            with monkeypatch.context() as deaf:
                deaf.setattr(lagging.member.ingress, "receive", lambda peer, frames: delayed.append((peer, frames)))
                await bftkit(f"clients revoke web --timeout {PATIENCE_S}")
                # One request in the session from before, and one for a new session.
                tasks.start_soon(put, web)
                tasks.start_soon(Client.open(directory, open_timeout_s=PATIENCE_S).__aenter__)
                await until(lambda: mempool.known_requests >= 2)
                await until(lambda: sum(each.name == "web" for each in port.connections) >= 2)
                accepted = [each for each in port.connections if each.name == "web"]
                assert len(accepted) == 2
            for peer, frames in delayed:
                lagging.driver.on_frames(peer, frames)
            await until(lambda: all(each.reason for each in accepted))
            assert all("revoked the certificate of 'web'" in str(each.reason) for each in accepted)
            await until(lambda: not mempool.known_requests)
            assert await other.within(PATIENCE_S).call(Dict.size) == 0
            assert await nodes[3].within(PATIENCE_S).call(Dict.size) == 0
            assert "main/web" not in holders(nodes[3])
            tasks.cancel_scope.cancel()


@pytest.mark.anyio
async def test_operators_get_into_a_full_node_and_a_node_ends_its_own_session(bftkit, monkeypatch):
    monkeypatch.setattr("bftkit.node.frontend.local_client.CLOSE_S", PATIENCE_S)
    monkeypatch.setattr("bftkit.client.runtime.CLOSE_S", PATIENCE_S)
    write_testnet(Path("net"), NewCluster(base_port=0, engine="raft", replicas=1))
    settings = Path("net/n0/bftkit.toml")
    settings.write_text(settings.read_text().replace("max_clients = 2000", "max_clients = 1"))
    async with Node.open("net/n0", Dict()) as node, Client.open("net", open_timeout_s=PATIENCE_S):
        await node.ready()
        with pytest.raises(NotReady):
            await Client.open("net", open_timeout_s=1)
        for line in ("cluster status", "cluster explain", "snapshot save now.backup", "clients list"):
            await bftkit(line)
        assert await anyio.to_thread.run_sync(run, ["clients", "add", "client"]) == USAGE
        assert await anyio.to_thread.run_sync(run, ["clients", "revoke", "stranger"]) == USAGE
        await node.within(PATIENCE_S).call(Dict.put, "a", "b")
        assert holders(node) == ["main/client", "main/n0"]
    assert holders(node) == []
