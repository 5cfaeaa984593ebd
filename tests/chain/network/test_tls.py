"""The default transport, over real sockets, and the check that users run against their own transports."""

import math
import os
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from socket import create_connection
from types import SimpleNamespace

import anyio
import pytest
from anyio.abc import SocketAttribute
from msgspec.structs import replace
from trio.testing import MockClock

from bftkit import SigningKey
from bftkit.chain import read_private_key
from bftkit.chain.keys.files import write_private_key
from bftkit.chain.network import address_book, connection, handshake, tls
from bftkit.chain.network.address_book import RECORD, AddressBook, NodeRecord, split_address
from bftkit.chain.network.connection import GOSSIP, HEADER, MESSAGE, WINDOW_BYTES
from bftkit.chain.network.handshake import Hello, Identity, read_hello, send_hello
from bftkit.chain.network.socket_stream import DirectStream
from bftkit.chain.network.tls import TlsTransport
from bftkit.chain.network.tls_stream import CONNECTION_ERRORS, TlsStream
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.testing import check_transport

pytestmark = [pytest.mark.anyio, pytest.mark.network]

NETWORK = b"n" * 32
LIMIT = 18 << 20
KEYS = [SigningKey(bytes([index]) * 32) for index in range(1, 9)]
PUBLIC = [key.public_key for key in KEYS]


class Node(TlsTransport):
    def __init__(self, index, *seeds, validators=4, network=NETWORK, listen="127.0.0.1:0", storage=None, **more):
        self.reports = {}
        super().__init__(
            KEYS[index],
            network,
            listen=listen,
            seeds=[seed.address for seed in seeds],
            max_message_bytes=LIMIT,
            storage=storage or MemoryStorage(),
            directory="",
            report=self.reports.__setitem__,
            **more,
        )
        self.set_validators(PUBLIC[:validators])


async def until(condition):
    with anyio.move_on_after(20):
        while not condition():
            await anyio.sleep(0.005)
    assert condition()


def is_mesh(nodes):
    return all(set(node.peers()) >= set(PUBLIC[: len(nodes)]) - {PUBLIC[index]} for index, node in enumerate(nodes))


def identity(index=None, serial=1, address=""):
    return Identity(SigningKey.generate() if index is None else KEYS[index], NETWORK, address, serial)


async def dial(stack, node):
    socket = DirectStream(await anyio.connect_tcp(*split_address(node.address)))
    stack.push_async_callback(socket.aclose)
    return socket


async def join(stack, node, who):
    """Connect by hand, and return the stream."""
    session = await who.connect(await dial(stack, node))
    await until(lambda: who.record.key in node.peers())
    return session.stream


async def greet(stack, node):
    """Return a TLS stream to a node, and the node's hello."""
    stream = TlsStream(await dial(stack, node), identity().client_context, server_side=False)
    await stream.handshake()
    return stream, (await read_hello(stream))[0]


async def is_closed(stream):
    """Return False if the node sends a frame first, as it does within a tick to every peer."""
    with suppress(*CONNECTION_ERRORS):
        await stream.receive()
        return False
    return True


def frame(data, kind=MESSAGE):
    return HEADER.pack(kind, len(data)) + data


# --- Discovery -------------------------------------------------------------------------------------------------------


async def test_one_seed_gives_a_mesh_that_includes_a_validator_without_an_address():
    async with Node(4) as s, Node(0, s) as a, Node(1, s) as b, Node(2, s) as c, Node(3, s, listen=None) as d:
        await until(lambda: is_mesh([a, b, c, d]))
        assert d.address is None


@pytest.mark.parametrize("address", ["[::1%a..b]:1", "a..b:1", f"{'a' * 100}:1", "[1.2]:1", "nonsense"])
async def test_an_advertised_address_cannot_stop_a_node(address):
    async with Node(0) as node:
        node._learn(identity(1, address=address).record)
        await until(lambda: "peer-unreachable" in node.reports)


async def test_advertising_the_address_of_another_node_does_not_cut_its_connections():
    async with Node(0, listen=None) as a, Node(1) as b:
        a._learn(b._identity.record)
        await until(lambda: a.peers() and b.peers())
        established = b._connections[PUBLIC[0]]
        a._learn(identity(2, address=b.address).record)
        await until(lambda: "other-key" in a.reports and not b._handshakes)
        assert b._connections.get(PUBLIC[0]) is established


@pytest.mark.parametrize("steps", range(4))
async def test_a_connection_that_arrives_as_the_node_stops_raises_nothing_in_the_event_loop(steps):
    async with Node(0) as node:
        await anyio.wait_all_tasks_blocked()
        client = create_connection(split_address(node.address))
        for _ in range(steps):
            await anyio.lowlevel.checkpoint()
    client.close()


async def test_a_validator_that_is_added_by_its_key_is_dialled(monkeypatch):
    async with Node(0, validators=2) as a, Node(1, a, validators=2) as b, Node(2, a, validators=0) as new:
        monkeypatch.setattr(new, "_targets", lambda now: [] if new.peers() or new._dialled else [a.address])
        await until(lambda: len(a.peers()) == 2)
        for node in (a, b):
            node.set_validators(PUBLIC[:3])
        await until(lambda: is_mesh([a, b, new]))


async def test_a_restarted_node_needs_no_seed_and_its_new_address_spreads():
    storage = MemoryStorage()
    async with Node(0) as a:
        async with Node(1, a, storage=storage) as b:
            await until(lambda: is_mesh([a, b]))
        async with Node(1, storage=storage) as b, Node(2, a, listen=None) as c:
            await until(lambda: is_mesh([a, b, c]))


async def test_a_damaged_address_book_is_reported_and_ignored():
    storage = MemoryStorage()
    storage.open_append(tls.BOOK_FILE).write([b"damaged"])
    async with Node(0, storage=storage) as node:
        assert "address-book" in node.reports


async def test_simultaneous_dials_leave_one_connection():
    async with Node(0) as a, Node(1) as b:
        a._learn(b._identity.record)
        b._learn(a._identity.record)
        await until(lambda: is_mesh([a, b]) and len(a._dialled) + len(b._dialled) == 1)


async def test_a_restarted_peer_replaces_its_connection_but_an_earlier_run_does_not():
    async with Node(0) as node, AsyncExitStack() as stack:
        await join(stack, node, identity(1, serial=1))
        await (await join(stack, node, identity(1, serial=3))).send(frame(b"new"))
        assert await node.receive() == (PUBLIC[1], b"new")
        assert await is_closed(await join(stack, node, identity(1, serial=2)))


async def test_a_silent_peer_is_disconnected(monkeypatch):
    monkeypatch.setattr(tls, "TICK_S", 0.001)
    async with Node(0) as node, AsyncExitStack() as stack:
        await identity(1).connect(await dial(stack, node))
        await until(lambda: PUBLIC[1] in node._book.records and not node.peers())


async def test_unusable_addresses_are_refused():
    for listen, problem in (("0.0.0.0:7000", "advertise"), ("[::]:7000", "advertise"), ("7000", "host:port")):
        with pytest.raises(ConfigurationError, match=problem):
            Node(0, listen=listen)
    async with Node(0, advertise="example.org:7000") as advertised, Node(0) as node:
        assert advertised.address == "example.org:7000"
        with pytest.raises(ConfigurationError, match="cannot listen"):
            async with Node(1, listen=node.address):
                pass


# --- Authentication --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", ["other-network", "own-key"])
async def test_both_sides_report_a_mismatch(code):
    async with Node(0) as a, Node(0, a) if code == "own-key" else Node(1, a, network=b"o" * 32) as b:
        await until(lambda: a.reports and b.reports)
        assert (list(a.reports), list(b.reports), a.peers(), b.peers()) == ([code], [code], [], [])


@pytest.mark.parametrize("attack", ["forged record", "copied record", "relay", "replay"])
async def test_a_client_cannot_impersonate(attack):
    victim, attacker = identity(1), identity()
    async with Node(0) as node, AsyncExitStack() as stack:
        _, earlier = await greet(stack, node)
        stream, hello = await greet(stack, node)
        own = hello.record.certificate
        signer, record, certificate, nonce = {
            "forged record": (attacker, replace(attacker.record, key=PUBLIC[1]), own, hello.nonce),
            "copied record": (attacker, victim.record, own, hello.nonce),
            "relay": (victim, victim.record, attacker.record.certificate, hello.nonce),
            "replay": (victim, victim.record, own, earlier.nonce),
        }[attack]
        proof = signer.node_key.sign(handshake.proof_statement(record, certificate, nonce))
        await send_hello(stream, Hello(NETWORK, record, nonce, 1, proof))
        assert await is_closed(stream)
        assert "peer-refused" in node.reports


async def test_a_server_cannot_impersonate():
    async with Node(0) as node, AsyncExitStack() as stack:
        node._identity.record = identity(1).record
        with suppress(HandshakeRefused):
            session = await identity(2).connect(await dial(stack, node))
            assert session.record.key != PUBLIC[1]


async def test_a_forged_record_closes_the_connection():
    async with Node(0) as node, AsyncExitStack() as stack:
        forged = replace(identity(1).record, address="127.0.0.1:1")
        await (await join(stack, node, identity())).send(frame(RECORD.encode(forged), GOSSIP))
        await until(lambda: node.reports or PUBLIC[1] in node._book.records)
        assert list(node.reports) == ["peer-malformed"]


def test_the_book_keeps_the_newest_record_of_every_validator():
    def record(key, serial):
        return NodeRecord(key, serial, key, key, "")

    book = AddressBook()
    book.validators = frozenset(PUBLIC)
    assert [book.add(record(PUBLIC[0], serial)) for serial in (1, 3, 2)] == [True, True, False]
    for _ in range(address_book.MAX_OTHER_RECORDS + 10):
        book.add(record(os.urandom(32), 1))
    assert book.select(are_validators=True) == [record(PUBLIC[0], 3)]
    assert len(book.records) == address_book.MAX_OTHER_RECORDS + 1


# --- Limits ----------------------------------------------------------------------------------------------------------


async def test_strangers_displace_neither_a_validator_nor_an_established_full_node():
    async with Node(0) as node, AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(connection, "DEAD_AFTER_TICKS", math.inf)
        patch.setattr(tls, "MAX_OTHERS", 4)
        await join(stack, node, identity(7))
        for _ in range(tls.MAX_OTHERS - 1):
            await join(stack, node, identity())
        await join(stack, node, identity(1))
        for _ in range(3):
            await join(stack, node, identity())
        assert {PUBLIC[1], PUBLIC[7]} <= set(node.peers())
        assert len(node.peers()) == tls.MAX_OTHERS + 1


async def test_idle_sockets_do_not_keep_a_validator_out():
    async with Node(0) as node, AsyncExitStack() as stack:
        for _ in range(tls.MAX_HANDSHAKES + 5):
            await dial(stack, node)
        await join(stack, node, identity(1))
        assert len(node._handshakes) <= tls.MAX_HANDSHAKES


@pytest.mark.parametrize("header", [(MESSAGE, LIMIT + 1), (GOSSIP, 1 << 20), (9, 0)])
async def test_an_oversized_or_unknown_frame_closes_the_connection(header):
    async with Node(0) as node, AsyncExitStack() as stack:
        await (await join(stack, node, identity(1))).send(HEADER.pack(*header))
        await until(lambda: not node.peers())
        assert "peer-malformed" in node.reports


async def test_large_messages_of_strangers_wait_for_each_other_but_delay_no_validator():
    data, received = os.urandom(WINDOW_BYTES + 1), []
    async with Node(0) as node, AsyncExitStack() as stack, anyio.create_task_group() as tasks:
        first, second, validator = [await join(stack, node, identity(index)) for index in (6, 7, 1)]
        await first.send(frame(b"hello") + HEADER.pack(MESSAGE, LIMIT))
        await node.receive()
        tasks.start_soon(second.send, frame(b"hello") + frame(data))
        await node.receive()
        for _ in range(3):
            tasks.start_soon(validator.send, frame(data))
            received.append(await node.receive())
        is_waiting = not node._connections[PUBLIC[7]].messages
        await first.aclose()
        received.append(await node.receive())
    assert is_waiting
    assert received == [(PUBLIC[index], data) for index in (1, 1, 1, 7)]


async def test_a_node_dials_all_validators_only_while_it_syncs():
    async with AsyncExitStack() as stack:
        seed = await stack.enter_async_context(Node(0, validators=6))
        for index in range(1, 7):
            await stack.enter_async_context(Node(index, seed, validators=6))
        await until(lambda: len(seed.peers()) == 6)
        node = await stack.enter_async_context(Node(7, seed, validators=6, listen=None))
        node.set_needs_all_validators(is_needed=True)
        await until(lambda: len(node.peers()) == 7)
        node.set_needs_all_validators(is_needed=False)
        assert len(node.peers()) == 4 and PUBLIC[6] in node.peers()


async def test_a_full_node_may_send_the_largest_message():
    data = os.urandom(LIMIT)
    async with Node(0) as a, Node(7, a, listen=None) as b, anyio.create_task_group() as tasks:
        await until(lambda: b.peers())
        for _ in range(2):
            tasks.start_soon(b.send, PUBLIC[0], data)
        assert [await a.receive() == (PUBLIC[7], data) for _ in range(2)] == [True, True]


async def test_validators_take_turns_and_get_most_of_them():
    async with Node(0) as node, AsyncExitStack() as stack:
        for index in (7, 1, 2):
            await (await join(stack, node, identity(index))).send(frame(b"") * 5_000)
        await until(lambda: all(len(each.messages) > 100 for each in node._connections.values()))
        assert all(len(each.messages) < 2_000 for each in node._connections.values())
        senders = [(await node.receive())[0] for _ in range(90)]
        assert [senders.count(PUBLIC[index]) for index in (7, 1, 2)] == [10, 40, 40]


async def test_a_cancelled_send_closes_the_connection():
    async with Node(0) as node, AsyncExitStack() as stack:
        await join(stack, node, identity(7))
        with anyio.move_on_after(0.05):
            while True:
                await node.send(PUBLIC[7], bytes(LIMIT))
        await node.send(PUBLIC[7], bytes(LIMIT))  # on an open connection, this would wait forever
        await until(lambda: not node.peers())


def test_a_key_file_can_be_read_by_its_name(tmp_path):
    write_private_key(tmp_path / "key", KEYS[0])
    assert read_private_key(str(tmp_path / "key")).public_key == PUBLIC[0]


# --- The check for users' transports ---------------------------------------------------------------------------------


async def test_the_default_transport_passes_the_check():
    seeds = []

    @asynccontextmanager
    async def open_transport(key, keys):
        place = {"storage": MemoryStorage(), "directory": "", "report": print}
        async with TlsTransport(
            key, NETWORK, listen="127.0.0.1:0", seeds=seeds[:1], max_message_bytes=LIMIT, **place
        ) as new:
            new.set_validators(keys)
            seeds.append(new.address)
            yield new

    await check_transport(open_transport)


class Flawed:
    """A transport in memory, with at most one flaw."""

    def __init__(self, key, nodes, flaw):
        self.key, self.nodes, self.flaw, self.lock = key, nodes, flaw, anyio.Lock()
        self.writer, self.reader = anyio.create_memory_object_stream(4)

    def peers(self):
        return [key for key in self.nodes if key != self.key or self.flaw == "lists itself"]

    async def send(self, peer, data):
        if peer not in self.nodes and self.flaw == "waits for a peer":
            await anyio.sleep_forever()
        async with self.lock if self.flaw == "one lock" else anyio.Lock():
            sender = peer if self.flaw == "wrong sender" else self.key
            await self.nodes[peer].writer.send((sender, data[: 1 << 20] if self.flaw == "truncates" else data))

    async def receive(self):
        return await self.reader.receive()


@pytest.mark.parametrize(
    ("flaw", "problem"),
    [
        (None, None),
        ("lists itself", r"peers\(\) does not list exactly"),
        ("wrong sender", "the sender's public key"),
        ("truncates", "not sent to it as one message"),
        ("one lock", "while another peer does not read: a message"),
        ("waits for a peer", "send must drop"),
        ("raises at a departure", "receive raised EndOfStream"),
    ],
)
def test_the_check_names_the_flaw_of_a_transport(flaw, problem):
    nodes = {}

    @asynccontextmanager
    async def open_transport(key, keys):
        node = nodes[key.public_key] = Flawed(key.public_key, nodes, flaw)
        with node.writer, node.reader:
            yield node
        del nodes[node.key]
        for other in nodes.values() if flaw == "raises at a departure" else ():
            other.writer.close()

    with pytest.raises(AssertionError, match=problem) if flaw else nullcontext():
        anyio.run(
            check_transport, open_transport, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)}
        )


async def test_a_seed_that_forwards_to_a_validator_does_not_keep_its_link():
    async def forward(near):
        async def pipe(source, sink):
            with suppress(*CONNECTION_ERRORS):
                while True:
                    await sink.send(await source.receive())
            pipes.cancel_scope.cancel()

        upstream = await anyio.connect_tcp(*split_address(far.address))
        async with near, upstream, anyio.create_task_group() as pipes:
            pipes.start_soon(pipe, near, upstream)
            pipes.start_soon(pipe, upstream, near)

    low, high = sorted((0, 1), key=PUBLIC.__getitem__)
    listener = await anyio.create_tcp_listener(local_host="127.0.0.1")
    seed = SimpleNamespace(address=f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}")
    async with listener, Node(high) as far, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, forward)
        async with Node(low, seed, listen=None) as node:
            await until(lambda: any(each.host == far.address for each in node._connections.values()))
            direct = node._connections[PUBLIC[high]]
            await until(lambda: seed.address not in node._dialled)
            node._dialled.add(seed.address)
            with anyio.fail_after(20):
                await node._dial(seed.address, seed.address)
            assert node._connections[PUBLIC[high]] is direct
        tasks.cancel_scope.cancel()
