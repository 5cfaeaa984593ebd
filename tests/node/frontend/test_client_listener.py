"""The client port: roles, frames, limits and disconnects."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import anyio
import msgspec
import pytest

from bftkit.client.admin_messages import AVAILABILITY, LEADERSHIP, AdminResponse
from bftkit.errors import HandshakeRefused, MalformedMessage, WireError
from bftkit.host.clock import SystemClock
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.credentials import issue, read_credentials, write_credentials
from bftkit.node.frontend import client_listener
from bftkit.node.frontend.client_listener import (
    CLIENT_OUTBOX_BYTES,
    MAX_OPERATOR_CONNECTIONS,
    ClientListener,
    reply_frame,
)
from bftkit.protocol.wire.framing import FrameType, encode_frame
from bftkit.protocol.wire.pieces import PieceJoiner
from tests.host.network.tcp_members import GENESIS, QUICK, Cluster, connect_client

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(params=["tls", "plain"])
def cluster(request, tmp_path):
    return Cluster(tmp_path, ("n0", "n1"), secure=request.param == "tls")


class Echo:
    """Answer each request with its own payload, and record the connections."""

    def __init__(self):
        self.ups = []
        self.downs = []
        self.refused = []
        self.refusal = None
        self._changed = anyio.Event()

    def take_frames(self, connection, frames):
        if self.refusal is not None:
            raise self.refusal
        for frame in frames:
            kind = FrameType.REPLY if frame.type is FrameType.REQUEST else FrameType.ADMIN_REPLY
            connection.send(encode_frame(kind, frame.payload))

    def connect(self, connection):
        self.ups.append(connection)
        self._note()

    def disconnect(self, connection):
        self.downs.append(connection)
        self._note()

    def on_refused(self, address, reason):
        self.refused.append(reason)

    async def until(self, condition):
        while not condition():
            await self._changed.wait()

    def _note(self):
        self._changed.set()
        self._changed = anyio.Event()


@asynccontextmanager
async def open_port(cluster, **options):
    """Yield the port of n0, its handler, and a function that opens a connection to it."""
    credentials = cluster.files("node", "n0")
    tuning = options.pop("tuning", QUICK)
    port = ClientListener(
        cluster.identity("n0"), "127.0.0.1:0", cluster.members, credentials=credentials, tuning=tuning, **options
    )
    handler = Echo()

    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:

            async def connect(name="alice", role="client", expected_name="n0", files=None, **identity):
                connection = await connect_client(
                    port.address,
                    cluster.identity(name, role=role, **identity),
                    cluster.members,
                    expected_name=expected_name,
                    credentials=files or cluster.files(role, name),
                    tuning=QUICK,
                )
                tasks.start_soon(connection.run)
                return connection

            await tasks.start(port.run, handler, handler.on_refused)
            yield port, handler, connect
            tasks.cancel_scope.cancel()


async def reason_of(connection):
    with pytest.raises(WireError) as caught:
        while True:
            await connection.receive()
    return str(caught.value)


async def test_a_client_gets_a_reply(cluster):
    async with open_port(cluster) as (port, handler, connect):
        alice = await connect(genesis=b"")
        for number in range(10):
            assert alice.send(encode_frame(FrameType.REQUEST, bytes([number])))
        answers: list[bytes] = []
        while len(answers) < 10:
            answers += [bytes(frame.payload) for frame in await alice.receive()]
        assert answers == [bytes([number]) for number in range(10)]
        (seen,) = handler.ups
        assert (seen.role, seen.name) == ("client", "alice")
        assert port.connections == [seen]
        alice.close("done")
        await handler.until(lambda: handler.downs == [seen])
        assert "the other side closed" in seen.reason
        await anyio.wait_all_tasks_blocked()
        assert port.connections == []


async def test_the_handler_gets_the_role_of_a_connection(cluster):
    async with open_port(cluster) as (_, handler, connect):
        for name, role in (("op", "admin"), ("alice", "client")):
            connection = await connect(name, role)
            connection.send(encode_frame(FrameType.ADMIN, b"status"))
            answers = [(frame.type, frame.payload) for frame in await connection.receive()]
            assert answers == [(FrameType.ADMIN_REPLY, b"status")]
        assert [(connection.role, connection.name) for connection in handler.ups] == [
            ("admin", "op"),
            ("client", "alice"),
        ]


async def test_frames_of_replicas_are_refused(cluster):
    async with open_port(cluster) as (_, handler, connect):
        for role in ("client", "admin"):
            connection = await connect("eve", role)
            await handler.until(lambda role=role: handler.ups and handler.ups[-1].role == role)
            connection.send(encode_frame(FrameType.VOTE, b"yes"))
            assert "a VOTE frame is not accepted on this connection" in await reason_of(connection)


async def test_replicas_cannot_connect_to_the_client_port(cluster):
    async with open_port(cluster) as (port, handler, connect):
        with pytest.raises(HandshakeRefused, match="role 'peer' is not accepted"):
            await connect("n1", "peer", files=cluster.files("node", "n1"), genesis=GENESIS)
        while not port.refusals.latest():
            await anyio.sleep(0.002)
        assert "role 'peer'" in port.refusals.latest()[0].reason
        assert handler.refused == [port.refusals.latest()[0].reason]


async def test_a_client_cannot_connect_as_an_operator(tmp_path):
    cluster = Cluster(tmp_path, ("n0",))
    async with open_port(cluster) as (_, _, connect):
        with pytest.raises(HandshakeRefused, match="certificate for role 'client' cannot be used as 'admin'"):
            await connect("alice", "admin", files=cluster.files("client", "alice"))


async def test_a_client_refuses_another_replica_than_the_expected_one(cluster):
    async with open_port(cluster) as (_, _, connect):
        with pytest.raises(HandshakeRefused, match="peer name mismatch: expected 'n1', got 'n0'"):
            await connect(expected_name="n1")
        cluster.members["n0"] = cluster.members["n1"]
        with pytest.raises(HandshakeRefused, match="public key mismatch for 'n0'"):
            await connect()


async def test_connecting_to_a_closed_port_fails(cluster):
    with anyio.fail_after(60), pytest.raises(HandshakeRefused, match="cannot connect"):
        await connect_client(cluster.peers["n1"], cluster.identity("a", role="client"), {}, tuning=QUICK)


async def test_a_client_that_does_not_read_is_disconnected(cluster):
    tuning = NetworkTuning(outbox_bytes=4 * 1024 * 1024)
    async with open_port(cluster, tuning=tuning) as (_, handler, connect):
        await connect()
        await handler.until(lambda: handler.ups)
        answer = [b"".join(encode_frame(FrameType.REPLY, bytes(1024 * 1024)))]
        while handler.ups[0].send(answer):
            await anyio.sleep(0)
        await handler.until(lambda: handler.downs)
        assert handler.ups[0].reason == "the client is reading replies too slowly"


async def test_a_client_with_much_to_read_loses_further_replies_and_keeps_its_connection(cluster, monkeypatch):
    monkeypatch.setattr(client_listener, "CLIENT_BACKLOG_BYTES", 1 << 20)
    monkeypatch.setattr(client_listener, "CLIENT_UNREAD_BYTES", 3 << 20)
    async with open_port(cluster, tuning=NetworkTuning(outbox_bytes=CLIENT_OUTBOX_BYTES)) as (_, handler, connect):
        client = await connect()
        await handler.until(lambda: handler.ups)
        served, joiner, received = handler.ups[0], PieceJoiner(), []
        long, news = AdminResponse(1, bytes(2 << 20)), AdminResponse(2)
        assert not served.send([reply_frame(FrameType.ADMIN_REPLY, long)] * 3)
        assert served.notify(reply_frame(FrameType.ADMIN_REPLY, news))
        assert served.is_backlogged
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(served.wait_for_reader)
            while len(received) < 3:
                received += joiner.join(await client.receive(), 3 << 20)
        assert [msgspec.msgpack.decode(each.payload, type=AdminResponse) for each in received] == [long, long, news]
        assert (served.reason, handler.downs) == (None, [])


async def test_the_unread_replies_of_all_connections_are_limited_together(cluster, monkeypatch):
    async with open_port(cluster) as (_, handler, connect):
        for count, name in enumerate(["modest"] + ["greedy"] * 3, 1):
            await connect(name)
            await handler.until(lambda count=count: len(handler.ups) == count)
        monkeypatch.setattr("bftkit.node.frontend.client_listener.CLIENT_OUTBOX_BYTES", 10 << 20)
        for served, megabytes in zip(handler.ups, (5, 3, 2, 2), strict=True):
            served.send([reply_frame(FrameType.ADMIN_REPLY, AdminResponse(1, bytes(megabytes << 20)))])
        assert [each.reason is None for each in handler.ups] == [True, False, True, True]


async def test_operators_may_connect_beyond_the_limit_of_clients(cluster):
    async with open_port(cluster, max_connections=2) as (port, handler, connect):
        await connect("alice")
        await connect("bob")
        await handler.until(lambda: len(handler.ups) == 2)
        assert "more than 2 clients" in await reason_of(await connect("carol"))
        await connect("op", "admin")
        await handler.until(lambda: len(handler.ups) == 3)
        assert [refusal.reason for refusal in port.refusals.latest()] == handler.refused
        assert handler.refused == ["more than 2 clients, the maximum set by runtime.max_clients"]
        handler.ups[0].close("make room")
        await handler.until(lambda: handler.downs)
        handler.ups[2].close("make room")
        await handler.until(lambda: len(handler.downs) == 2)
        await anyio.wait_all_tasks_blocked()
        await connect("dave")
        await handler.until(lambda: len(handler.ups) == 4)


@pytest.mark.full
async def test_the_connections_of_an_operator_are_limited(tmp_path):
    cluster = Cluster(tmp_path, ("n0",), secure=False)
    async with open_port(cluster, max_connections=1) as (_, handler, connect):
        for _ in range(MAX_OPERATOR_CONNECTIONS):
            await connect("op", "admin")
        await handler.until(lambda: len(handler.ups) == MAX_OPERATOR_CONNECTIONS)
        assert "op has reached its limit of 64 connections" in await reason_of(await connect("op", "admin"))
        await connect("other", "admin")
        await connect("alice")
        await handler.until(lambda: len(handler.ups) == MAX_OPERATOR_CONNECTIONS + 2)


async def test_one_certificate_may_fill_the_port_but_gives_way_to_others(cluster):
    async with open_port(cluster, max_connections=5) as (_, handler, connect):
        for count, name in enumerate(["greedy"] * 5 + ["modest"] * 2, 1):
            await connect(name, key=cluster.keys["n0"].generate())
            await handler.until(lambda count=count: len(handler.ups) == count)
        await handler.until(lambda: len(handler.downs) == 2)
        assert set(handler.downs) == set(handler.ups[3:5])
        for name in ("greedy", "modest"):
            assert "runtime.max_clients" in await reason_of(await connect(name))


async def test_an_error_of_the_handler_closes_only_that_connection(cluster):
    async with open_port(cluster) as (_, handler, connect):
        alice, bob = await connect("alice"), await connect("bob")
        handler.refusal = MalformedMessage("no request")
        alice.send(encode_frame(FrameType.REQUEST, b"?"))
        assert await reason_of(alice) == "the other side refused: no request"
        handler.refusal = None
        bob.send(encode_frame(FrameType.REQUEST, b"!"))
        assert [frame.payload for frame in await bob.receive()] == [b"!"]


async def test_a_paused_client_is_not_read_and_others_are(cluster):
    async with open_port(cluster) as (_, handler, connect):
        alice = await connect("alice")
        await handler.until(lambda: handler.ups)
        handler.ups[0].pause_reading()
        alice.send(encode_frame(FrameType.REQUEST, b"late"))
        bob = await connect("bob")
        bob.send(encode_frame(FrameType.REQUEST, b"!"))
        await bob.receive()
        handler.ups[0].resume_reading()
        assert alice.outbox.statistics.frames_received == 0
        assert [frame.payload for frame in await alice.receive()] == [b"late"]


async def test_a_new_connection_gets_the_last_announcement_of_each_kind(cluster):
    async with open_port(cluster) as (port, _, connect):
        news = [AdminResponse(kind, body) for body in (b"old", b"new") for kind in (AVAILABILITY, LEADERSHIP)]
        for each in news:
            port.announce(each)
        frames = await (await connect()).receive()
        assert [msgspec.msgpack.decode(frame.payload, type=AdminResponse) for frame in frames] == news[2:]


async def test_a_connection_ends_when_its_certificate_expires(tmp_path, monkeypatch):
    monkeypatch.setattr(client_listener, "EXPIRY_CHECK_S", 0.01)
    cluster = Cluster(tmp_path, ("n0", "n1"))
    write_credentials(issue(cluster.authority, "client", "eve", valid_days=1), tmp_path / "brief")
    async with open_port(cluster) as (_, handler, connect):
        await connect()
        await connect("eve", files=read_credentials(tmp_path / "brief"))
        await handler.until(lambda: len(handler.ups) == 2)
        monkeypatch.setattr(SystemClock, "wall_time", lambda self: datetime.now(UTC) + timedelta(days=2))
        await anyio.sleep(0.05)
        await anyio.wait_all_tasks_blocked()
        assert {each.name: "has expired" in (each.reason or "") for each in handler.ups} == {
            "alice": False,
            "eve": True,
        }
