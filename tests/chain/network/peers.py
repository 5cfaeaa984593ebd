"""Transports for tests, and peers that are driven by hand."""

import socket
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import anyio
from anyio.abc import SocketAttribute

from bftkit import SigningKey
from bftkit.addresses import split_address
from bftkit.chain.network.address_book import BOOK_FILE, read_records
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.handshake import Identity
from bftkit.chain.network.tls import TlsTransport
from bftkit.chain.network.tls_stream import HANDSHAKE, TlsStream
from bftkit.chain.storage.memory import MemoryStorage

NETWORK = b"n" * 32
KEYS = [SigningKey(bytes([index]) * 32) for index in range(1, 13)]
PUBLIC = [key.public_key for key in KEYS]


class Node(TlsTransport):
    def __init__(self, index, *seeds, validators=4, allowed=(), network=NETWORK, storage=None, **more):
        self.reports = {}
        config = SimpleNamespace(genesis=SimpleNamespace(hash=network), listen="127.0.0.1:0", advertise=None)
        config.seeds, config.allowed_peers = [seed.address for seed in seeds], [PUBLIC[each] for each in allowed]
        vars(config).update({"public": False, "sentries": [], "sentry_for": [], "former_validator_s": 0} | more)
        super().__init__(KEYS[index], config, storage or MemoryStorage(), "", self.reports.__setitem__)
        self.config = config
        self.set_validators(equal(PUBLIC[:validators]))

    def edit(self, **settings):
        vars(self.config).update(settings)
        self.configure(self.config)


def saved_records(storage):
    """Return the records that a stopped node has left in its address book, its own first."""
    return read_records(storage, BOOK_FILE, NETWORK)


def equal(keys):
    return dict.fromkeys(keys, 1)


PATIENCE_S = 120
"""Ends only a test that hangs. A stranger pays by the wall clock, so its handshake may be slow on a busy machine."""


async def until(condition):
    with anyio.move_on_after(PATIENCE_S):
        while not condition():
            await anyio.sleep(0.005)
    assert condition()


def is_mesh(nodes):
    return all(set(node.peers()) >= set(PUBLIC[: len(nodes)]) - {PUBLIC[index]} for index, node in enumerate(nodes))


def identity(index=None, serial=1, address="", network=NETWORK):
    return Identity(SigningKey.generate() if index is None else KEYS[index], network, address, serial)


def at(address):
    return SimpleNamespace(address=address)


def dial(stack, node, data=b""):
    """Open a socket, and send some bytes."""
    client = stack.enter_context(socket.create_connection(split_address(node.address)))
    client.sendall(data)
    client.setblocking(False)
    return client


async def join(stack, node, who) -> TlsStream:
    """Connect by hand, and return the stream."""
    session = None
    with anyio.move_on_after(20), suppress(ConnectionError):
        session = await who.connect(dial(stack, node), Budget(1, 0), node.address)
    assert session is not None
    session.stream.write(HANDSHAKE, b"")
    return session.stream


async def is_answered(client) -> bool:
    """Return whether a byte arrives before the end of a connection."""
    await anyio.wait_readable(client)
    with suppress(ConnectionError):
        return bool(client.recv(1))
    return False


async def rest_of(client) -> bytes:
    """Return all bytes up to the end of a connection."""
    received = b""
    with anyio.move_on_after(20) as limit, suppress(ConnectionError):
        while True:
            await anyio.wait_readable(client)
            if not (data := client.recv(65_536)):
                break
            received += data
    assert not limit.cancelled_caught
    return received


@asynccontextmanager
async def forwarder(choose):
    """Run a proxy that passes each connection to the node that `choose` returns."""

    async def pipe(source, sink, scope):
        with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
            async for data in source:
                await sink.send(data)
        scope.cancel()

    async def forward(near):
        async with near:
            try:
                far = await anyio.connect_tcp(*split_address((await choose()).address))
            except OSError:  # that node has stopped, so the caller's connection is closed, as by a real proxy
                return
            async with far, anyio.create_task_group() as pipes:
                pipes.start_soon(pipe, near, far, pipes.cancel_scope)
                pipes.start_soon(pipe, far, near, pipes.cancel_scope)

    async def serve():
        while True:
            await anyio.wait_readable(listener.extra(SocketAttribute.raw_socket))
            tasks.start_soon(forward, await listener.accept())

    listener = (await anyio.create_tcp_listener(local_host="127.0.0.1")).listeners[0]
    async with listener, anyio.create_task_group() as tasks:
        tasks.start_soon(serve)
        yield at(f"127.0.0.1:{listener.extra(SocketAttribute.local_port)}")
        tasks.cancel_scope.cancel()
