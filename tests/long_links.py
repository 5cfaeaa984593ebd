"""Count the message delays of calls: real nodes and clients on long links, in virtual time.

Only links and timers take time. Computation, threads and disks take none, so a count does not depend on the machine.
"""

import asyncio
import selectors
import socket
import sys
import time
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

import anyio
import anyio.lowlevel
import msgspec
import pytest
from anyio.abc import SocketAttribute, SocketListener, SocketStream

from bftkit import Client, Node, Replicated, Table, command, now, query
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.host.clock import SystemClock
from bftkit.host.config.addresses import address_hints
from bftkit.host.storage.memory import MemoryStorage
from bftkit.node.components import AuditParts, NodeComponents

T = TypeVar("T")

DELAY_S = 0.1
"""The one-way delay of every link, including those of clients."""
PROTOCOL_DELAYS = {"raft": 4, "pbft": 5, "hotstuff": 8}
"""The message delays that each protocol needs from a call to its result."""


class Bank(Replicated):
    """The application on the nodes."""

    accounts: Table[str, int]

    @command
    def deposit(self, name: str) -> int:
        self.accounts[name] = self.accounts.get(name, 0) + 1
        return self.accounts[name]

    @command
    def stamp(self, name: str) -> datetime:
        return now()

    @query
    def balance(self, name: str) -> int:
        return self.accounts.get(name, 0)


class _JumpingSelector(selectors.DefaultSelector):
    """Advances a clock instead of waiting."""

    now_s = 1_000.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(0)
        if not ready:
            assert timeout is not None, "all tasks wait forever"
            self.now_s += timeout
        return ready


class _LoopbackSocket(socket.socket):
    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", 0


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return connected sockets, which, unlike TCP, deliver data before `send` returns."""
    one, other = socket.socketpair()
    return _LoopbackSocket(fileno=one.detach()), other


class LongLinks:
    """A running cluster whose connections are socket pairs with a delay in between."""

    def __init__(self, directory: Path, delay_s: float) -> None:
        self.directory = directory
        self.delay_s = delay_s
        self.nodes: list[Node] = []
        self._stack = AsyncExitStack()
        self._storages = defaultdict[str, MemoryStorage](MemoryStorage)
        self._ports: dict[int, Callable[[socket.socket, tuple[str, int]], object]] = {}
        self._links: list[asyncio.Task[None]] = []
        self._client_ports: list[int] = []
        self._frozen: dict[int, asyncio.Event] = {}

    def client(self, **options: Any) -> Client:
        """Return a client that is not open yet."""
        return Client.open(self.directory, open_timeout_s=60, **options)

    def follower(self) -> Node:
        """Return a node that is not the leader."""
        return next(node for node in self.nodes if node.name != node.runtime.member.leadership.leader)

    @contextmanager
    def frozen_for_clients(self, *members: int) -> Iterator[None]:
        """Hold back all data between these members and their clients, without closing a connection."""
        thawed = asyncio.Event()
        self._frozen |= {self._client_ports[each]: thawed for each in members}
        try:
            yield
        finally:
            thawed.set()

    async def restart(self, name: str) -> None:
        """Stop a node, start it again, and wait until it is ready."""
        await next(node for node in self.nodes if node.name == name).close()
        self.nodes = [node for node in self.nodes if node.name != name]
        await (await self._start(name)).ready()

    async def _start(self, name: str) -> Node:
        adapt = partial(_in_memory, self._storages[name])
        self.nodes.append(await self._stack.enter_async_context(Node.open(self.directory / name, Bank(), adapt=adapt)))
        return self.nodes[-1]

    async def delays(self, client: Client | Node, method: Any, after_s: float = 0) -> float:
        """Wait, call a method of `Bank`, and return the message delays that the call took."""
        await anyio.sleep(after_s)
        began = anyio.current_time()
        await client.within(60).call(method, "eve")
        return round((anyio.current_time() - began) / self.delay_s, 2)

    async def in_sequence(self, client: Client | Node, method: Any, count: int, pause_s: float = 0) -> list[float]:
        """Return the delays of calls that each begin `pause_s` after the previous result."""
        return [await self.delays(client, method, pause_s) for _ in range(count)]

    async def at_rate(self, client: Client, method: Any, count: int, per_second: float) -> list[float]:
        """Return the delays of calls that begin at a fixed rate."""
        return await asyncio.gather(*(self.delays(client, method, index / per_second) for index in range(count)))

    async def _accept_all(self, listener: SocketListener, take: Any, refusals: object) -> None:
        port = listener.extra(SocketAttribute.local_port)
        self._ports[port] = take
        try:
            await anyio.sleep_forever()
        finally:
            del self._ports[port]

    async def _connect(self, host: str, port: int) -> SocketStream:
        if port not in self._ports:
            raise ConnectionRefusedError
        (dialled, near), (accepted, far) = _socket_pair(), _socket_pair()
        self._links.append(asyncio.create_task(self._link(near, far, port)))
        self._ports[port](accepted, (host, len(self._links)))
        with anyio.CancelScope(shield=True):
            return await SocketStream.from_socket(dialled)
        raise AssertionError("nothing cancels the shielded scope")

    async def _link(self, near: socket.socket, far: socket.socket, port: int) -> None:
        one, other = await asyncio.open_connection(sock=near), await asyncio.open_connection(sock=far)
        await asyncio.gather(self._forward(one[0], other[1], port), self._forward(other[0], one[1], port))

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        in_flight = deque[bytes]()  # timers with equal deadlines fire in any order

        def arrive() -> None:
            if not writer.is_closing():
                writer.write(in_flight.popleft())

        with suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                if port in self._frozen:
                    await self._frozen[port].wait()
                in_flight.append(data)
                asyncio.get_running_loop().call_later(self.delay_s, arrive)
        await asyncio.sleep(self.delay_s + 1e-6)
        writer.close()

    async def _run(self, names: list[str], scenario: Callable[["LongLinks"], Awaitable[T]]) -> T:
        try:
            async with self._stack:
                for name in names:
                    await self._start(name)
                with anyio.fail_after(1_000):
                    for node in self.nodes:
                        await node.ready()
                    result = await scenario(self)
        finally:
            await asyncio.gather(*self._links)
        return result


def _in_memory(storage: MemoryStorage, parts: NodeComponents) -> NodeComponents:
    return msgspec.structs.replace(
        parts, storage=storage, audit=AuditParts(), first_start=None, free_bytes=None, metrics_address=""
    )


async def _without_thread(function: Callable[..., T], *arguments: object, **options: object) -> T:
    await anyio.lowlevel.checkpoint()
    return function(*arguments)


def _replace_clocks(patch: pytest.MonkeyPatch, now_s: Callable[[], float]) -> None:
    def now_ns() -> int:
        return round(now_s() * 1e9)

    offset_ns = time.time_ns() - now_ns()
    patch.setattr(time, "monotonic_ns", now_ns)
    patch.setattr(time, "time_ns", lambda: offset_ns + now_ns())
    patch.setattr(SystemClock, "wall_time", lambda self: datetime.fromtimestamp(time.time_ns() / 1e9, UTC))
    for module in [module for name, module in sys.modules.items() if name.startswith("bftkit.")]:
        for name, clock in (("perf_counter", now_s), ("perf_counter_ns", now_ns), ("thread_time", now_s)):
            if name in vars(module):
                patch.setattr(module, name, clock)


def on_long_links(
    engine: str, scenario: Callable[[LongLinks], Awaitable[T]], *, delay_s: float = DELAY_S, **cluster: Any
) -> T:
    """Start a cluster, run a scenario, and return its result.

    `cluster` holds further fields of `NewCluster`.
    """
    selector = _JumpingSelector()

    class Loop(asyncio.SelectorEventLoop):
        def time(self) -> float:
            return selector.now_s

        async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
            return socket.getaddrinfo(*arguments, **options)

    with TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        net = LongLinks(Path(directory), delay_s)
        genesis = write_testnet(net.directory, NewCluster(engine=engine, base_port=0, **cluster))
        _replace_clocks(patch, lambda: selector.now_s)
        patch.setattr("anyio.to_thread.run_sync", _without_thread)
        patch.setattr("anyio.connect_tcp", net._connect)
        patch.setattr("bftkit.host.network.listener.accept_all", net._accept_all)
        names = [member.name for member in genesis.members]
        net._client_ports = [int(address_hints(genesis)[name][1].rpartition(":")[2]) for name in names]
        return anyio.run(net._run, names, scenario, backend_options={"loop_factory": lambda: Loop(selector)})
