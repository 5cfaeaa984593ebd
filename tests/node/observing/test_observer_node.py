"""Observers with sockets, TLS and files, in one process with their members."""

import shutil
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial

import anyio
import pytest
from msgspec.structs import replace

from bftkit import (
    Client,
    Node,
    ObserverNode,
    Rejected,
    Replicated,
    Table,
    caller,
    command,
    emit,
    query,
    sign_transaction,
)
from bftkit.admin.certificates import renew
from bftkit.admin.clients import add_client, revoke_client
from bftkit.admin.config_check import check_cluster_files
from bftkit.admin.observers import new_observer
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.client.config import cluster_of
from bftkit.core.limits import ENVELOPE_BYTES, HIGHEST
from bftkit.errors import ConfigurationError, NotReady, StateDiverged
from bftkit.host.config.loader import LimitsSection
from bftkit.host.network.dialer import dial
from bftkit.node.events import CertificateRenewed, PeerRefused
from bftkit.node.observing.parts import ObserverParts
from bftkit.plugins import load_engines
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import FrameType, frame_header
from bftkit.replication.replica.settings import ReplicaSettings, ReplicaTuning
from tests.cli.test_clients import until
from tests.node.patience import refusal_says

pytestmark = [pytest.mark.anyio, pytest.mark.network]

PATIENCE_S = 90


class Notes(Replicated, name="notes"):
    rows: Table[str, str]

    @command
    def put(self, key: str, value: str) -> bytes:
        self.rows[key] = value
        emit(key.encode())
        return caller()

    @command(open_to_all=True)
    def erase(self, key: str) -> None:
        del self.rows[key]

    @erase.check
    def exists(self, key: str) -> None:
        if key not in self.rows:
            raise Rejected("no such note")

    @query
    def get(self, key: str) -> str | None:
        return self.rows.get(key)


class OtherNotes(Notes, name="notes"):
    @command
    def put(self, key: str, value: str) -> bytes:
        self.rows[key] = value.upper()
        return caller()


def _with_early_snapshots(parts):
    own = parts.settings
    return replace(
        parts, settings=ReplicaSettings.of(own.name, own.genesis, own.spec, ReplicaTuning(snapshot_positions=32))
    )


@asynccontextmanager
async def members(net, engine="raft", replicas=1, adapt=None, **sizes):
    application, limits = f"{__name__}:Notes", LimitsSection(checkpoint_interval=16, **sizes)
    write_testnet(
        net, NewCluster(replicas=replicas, engine=engine, base_port=0, application=application, limits=limits)
    )
    with anyio.fail_after(PATIENCE_S):
        async with AsyncExitStack() as stack:
            nodes = [Node.open(net / f"n{number}", Notes(), adapt=adapt) for number in range(replicas)]
            yield [await stack.enter_async_context(node) for node in nodes]


def observer(net, name, source=None, application=Notes):
    """Return an observer that follows only another one, or the first member; create it if it is missing."""
    if not (net / name).exists():
        seed = source.address if source else cluster_of(net).members[0].peer_address
        new_observer(net / name, net, [seed], seeds_only=True)
    return ObserverNode.open(net / name, application())


async def shows(reader, key, value):
    async with aclosing(reader.watch(Notes.get, key)) as answers:
        async for answer in answers:
            if answer == value:
                return


async def first_event(events, kind, words=""):
    async for event in events:
        if isinstance(event, kind) and words in str(event):
            return
    pytest.fail(f"no {kind.__name__}")


async def revoke(net, name):
    await revoke_client(net, name, timeout=PATIENCE_S)


async def test_an_observer_and_its_clients_check_transactions_before_relaying_them(tmp_path):
    async with (
        members(tmp_path) as (member,),
        observer(tmp_path, "o1") as node,
        Client.open(tmp_path, observer=f"o1@{node.address}", open_timeout_s=PATIENCE_S) as client,
    ):
        for calls in node.within(PATIENCE_S), client.within(PATIENCE_S):
            transaction = sign_transaction(SigningKey.generate(), client.cluster_id, Notes.erase, {"key": "sky"})
            with pytest.raises(Rejected, match="no such note"):
                await calls.relay(Notes.erase, transaction)
            await calls.call(Notes.put, "sky", "blue")
            await calls.relay(Notes.erase, transaction)
        assert await member.call(Notes.get, "sky") is None
        assert member.runtime.apply_loop.executor.applied == 4


@pytest.mark.parametrize(
    ("engine", "replicas"), [("raft", 1), ("pbft", 4), pytest.param("hotstuff", 4, marks=pytest.mark.slow)]
)
@pytest.mark.quick("pbft-4")
async def test_a_client_at_the_end_of_a_chain_writes_reads_follows_and_proves(tmp_path, engine, replicas):
    async with (
        members(tmp_path, engine, replicas) as nodes,
        observer(tmp_path, "o1") as first,
        observer(tmp_path, "o2", first) as last,
        Client.open(tmp_path, observer=f"o2@{last.address}", open_timeout_s=PATIENCE_S) as client,
    ):
        patient = client.within(PATIENCE_S)
        assert await patient.call(Notes.put, "sky", "blue") == client.public_key
        assert await patient.call(Notes.get, "sky") == await nodes[0].call(Notes.get, "sky") == "blue"
        async with aclosing(client.blocks()) as blocks:
            while not (block := await anext(blocks)).commands:
                pass
        assert block == await nodes[0].block_at(block.height)
        assert block.emitted(bytes) == [b"sky"]
        assert await client.newest_height() >= block.height
        assert (await client.prove(Notes.rows, "sky", timeout=PATIENCE_S)).height >= block.height
        proof = await client.admin.prove((block.height, block.commands[0]), timeout=PATIENCE_S)
        assert proof.command.command == block.commands[0]
        async with anyio.create_task_group() as tasks, client.with_key(SigningKey.generate()) as other:
            tasks.start_soon(shows, client, "sky", "red")
            assert await other.call(Notes.put, "sky", "red") == other.public_key
        status = await first.status()
        assert (status.sources, status.served, status.epoch) == (("main/n0",), ("main/o2",), 0)
        assert {each.role for each in nodes[0].runtime._parts.port.connections} == {"observer"}


async def test_an_embedded_observer_serves_its_program_and_restarts_without_a_source(tmp_path):
    async with members(tmp_path), observer(tmp_path, "o1") as first:
        await first.ready()
        await first.call(Notes.put, "sky", "blue")
        assert await first.call(Notes.get, "sky") == "blue"
        height = (await first.prove(Notes.rows, "sky", timeout=PATIENCE_S)).height
    with pytest.raises(NotReady, match="not running"):
        await first.call(Notes.get, "sky")
    async with observer(tmp_path, "o1") as again:
        status = await again.status()
        assert status.height >= height
        assert status.problem


async def test_the_longest_command_passes_a_chain_in_pieces(tmp_path):
    longest = HIGHEST["max_batch_bytes"] - ENVELOPE_BYTES
    group = members(tmp_path, max_batch_bytes=HIGHEST["max_batch_bytes"], max_command_bytes=longest)
    async with group, observer(tmp_path, "o1") as first, observer(tmp_path, "o2", first) as last:
        value = "x" * (longest - 32)
        await last.within(PATIENCE_S).call(Notes.put, "long", value)
        assert await last.call(Notes.get, "long") == value


async def test_late_observers_start_from_a_snapshot_of_many_chunks(tmp_path):
    async with members(tmp_path, adapt=_with_early_snapshots) as (node,):
        for number in range(120):
            await node.call(Notes.put, str(number), "x" * 10_000)
        async with observer(tmp_path, "o1") as first:
            await shows(first, "119", "x" * 10_000)
            async with observer(tmp_path, "o2", first) as last:
                await node.call(Notes.put, "last", "one")
                await shows(last, "last", "one")
                assert await last.call(Notes.get, "0") == "x" * 10_000
                assert (await last.status()).commands < 100


async def test_a_client_never_reads_an_older_state_than_it_has_seen(tmp_path):
    data, copy = tmp_path / "o1" / "data", tmp_path / "copy"
    async with members(tmp_path, "pbft", 4):
        async with observer(tmp_path, "o1") as first:
            await first.within(PATIENCE_S).call(Notes.put, "sky", "blue")
        shutil.copytree(data, copy)
        async with observer(tmp_path, "o1"):
            client = await Client.open(tmp_path, observer=first.address)
            await client.call(Notes.put, "sky", "red")
    shutil.rmtree(data)
    copy.rename(data)
    async with observer(tmp_path, "o1") as older, AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        assert await older.call(Notes.get, "sky") == "blue"
        await refusal_says(
            NotReady, "but earlier reported", lambda seconds: client.within(seconds).call(Notes.get, "sky"), 0.5
        )


async def test_rights_and_revocations_hold_at_observers(tmp_path):
    async with members(tmp_path), observer(tmp_path, "o1") as first, observer(tmp_path, "o2", first) as last:
        shop = add_client(tmp_path, "shop").directory
        async with Client.open(shop, observer=first.address) as client:
            await client.call(Notes.put, "sky", "blue")
            for ask in (
                partial(client.block_at, 1),
                partial(client.prove, Notes.rows, "sky"),
                partial(client.admin.prove, (1, b"x")),
            ):
                with pytest.raises(Rejected, match="may not read blocks and proofs"):
                    await ask()
            await revoke(tmp_path, "shop")
            await until(lambda: first._runtime._revocations._known)
            with pytest.raises(NotReady, match="revoked the certificate of 'shop'"):
                await Client.open(shop, observer=first.address, sessions=0)
            with pytest.raises(NotReady, match="revoked the certificate of 'shop'"):
                await shows(client, "sky", "never")
        events = last.events()
        await revoke(tmp_path, "o2")
        await first_event(events, PeerRefused, "revoked the certificate of 'o2'")
        events = first.events()
        await revoke(tmp_path, "o1")
        await first_event(events, PeerRefused, "revoked the certificate of 'o1'")
        with pytest.raises(NotReady, match="revoked the certificate of 'o1'"):
            await Client.open(tmp_path, observer=first.address, sessions=0)


async def test_a_client_trusts_only_the_observer_that_it_has_named(tmp_path):
    async with members(tmp_path), observer(tmp_path, "o1") as first:
        member = cluster_of(tmp_path).members[0].client_address
        for address, words in {
            f"o2@{first.address}": "peer name mismatch: expected 'o2', got 'o1'",
            member: "not an observer",
        }.items():
            with pytest.raises(NotReady, match=words):
                await Client.open(tmp_path, observer=address, sessions=0)
        with pytest.raises(NotReady):
            await Client.open(tmp_path, address=first.address, sessions=0)
        with pytest.raises(ConfigurationError, match="host:port"):
            Client.open(tmp_path, observer="o1")


@pytest.mark.parametrize(
    "frames",
    [[(FrameType.GOSSIP, 100)], [(FrameType.PIECE, 1 << 20)] * 5, [(FrameType.VOTE, 100)], [(FrameType.ADMIN, 100)]],
    ids=["malformed", "too long", "a vote", "a client's request"],
)
async def test_a_member_closes_the_connection_of_a_faulty_observer_and_goes_on(tmp_path, frames):
    async with members(tmp_path) as (node,):
        new_observer(tmp_path / "o1", tmp_path, [address := cluster_of(tmp_path).members[0].client_address])
        connection = await dial(ObserverParts(tmp_path / "o1").dialling, address, "n0")
        connection.send([frame_header(kind, size) + bytes(size) for kind, size in frames])
        await connection.run(lambda frames: None)
        await node.call(Notes.put, "sky", "blue")
        assert not node.runtime.member.observers.served


async def test_a_running_observer_takes_a_renewed_certificate(tmp_path):
    async with members(tmp_path), observer(tmp_path, "o1") as first:
        events = first.events()
        assert [each.role for each in renew(tmp_path, ["o1"])] == ["observer"]
        await first_event(events, CertificateRenewed)
        assert len([*tmp_path.glob("authority/issued/o1/*.pem")]) == 2


async def test_an_observer_with_another_program_stops_until_its_data_is_deleted(tmp_path):
    async with members(tmp_path) as (node,):
        with pytest.raises(StateDiverged, match="the same application as the members"):
            async with observer(tmp_path, "o1", application=OtherNotes) as other:
                await other.ready()
                for number in range(20):
                    await node.call(Notes.put, str(number), "blue")
                await other.run_until_stopped()
        with pytest.raises(StateDiverged, match="an earlier run"):
            async with observer(tmp_path, "o1", application=OtherNotes):
                pass
        shutil.rmtree(tmp_path / "o1" / "data" / "observer")
        async with observer(tmp_path, "o1") as repaired:
            await shows(repaired, "0", "blue")


async def test_a_new_observer_does_not_show_its_empty_state(tmp_path):
    write_testnet(tmp_path, NewCluster(base_port=0))
    async with observer(tmp_path, "o1") as alone:
        with pytest.raises(NotReady, match="cannot serve reads"):
            await alone.within(0.05).call(Notes.get, "sky")


def test_config_check_finds_a_mistake_in_an_observers_file(tmp_path):
    write_testnet(tmp_path, NewCluster(base_port=0))
    new_observer(tmp_path / "o1", tmp_path, ["127.0.0.1:1"])
    assert not check_cluster_files([tmp_path], load_engines())
    file = tmp_path / "o1" / "observer.toml"
    file.write_text(file.read_text().replace('"127.0.0.1:1"', ""))
    for path in (tmp_path, file.parent, file):
        (problem,) = check_cluster_files([path], load_engines())
        assert "needs a seed" in problem.message


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("n0", {}, "exists"),
        ("far/n0", {}, "already has a certificate"),
        ("far/client", {}, "already has a certificate"),
        ("o 1", {}, "invalid observer name"),
        ("o1", {"address": "0.0.0.0:1"}, "all interfaces"),
    ],
)
def test_a_directory_that_could_not_run_is_not_written(tmp_path, name, options, words):
    write_testnet(tmp_path, NewCluster(base_port=0))
    with pytest.raises(ConfigurationError, match=words):
        new_observer(tmp_path / name, tmp_path, ["127.0.0.1:1"], **options)
    assert not list(tmp_path.rglob("observer.toml"))
