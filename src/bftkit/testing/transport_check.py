"""Test a `Transport` against what a validator expects of it."""

import os
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress

import anyio
from anyio.lowlevel import checkpoint

from bftkit.chain.network.transport import Transport
from bftkit.signatures import SigningKey

_POLL_S = 0.01
_RESEND_S = 1.0
_STALLED_S = 0.2
_FLOOD_MESSAGES = 256
_FLOOD_BYTES = 256 << 10


async def check_transport(
    open_transport: Callable[[SigningKey, Sequence[bytes]], AbstractAsyncContextManager[Transport]],
    *,
    max_message_bytes: int = 2 << 20,
    timeout: float = 20.0,
) -> None:
    """Check that a transport keeps the promises of `Transport`, with four nodes in this event loop.

    The check covers `peers`, the sender's key, exact bytes and message boundaries, a large message, concurrent sends, a
    peer that does not read, an unknown peer and a peer that leaves. It tolerates lost, repeated and reordered messages.
    It cannot forge your handshake, so test yourself that a peer without the private key is refused.

    Args:
        open_transport: Takes one node's key and the public keys of all four nodes, and returns an async context manager
            that yields the node's transport. The nodes are opened one after another, and must then connect to each
            other, so the function typically remembers the addresses of the earlier nodes.
        max_message_bytes: The size of the large message. A chain needs 2 MiB.
        timeout: The time limit for each step, in seconds.

    Raises:
        AssertionError: The transport has broken a promise, which the message names.
    """
    keys = [SigningKey.generate() for _ in range(4)]
    check = _Check([key.public_key for key in keys], timeout)
    try:
        async with AsyncExitStack() as stack:
            for key in keys[:3]:
                check.transports.append(await stack.enter_async_context(open_transport(key, check.keys)))
            # Node 2 never reads, and node 3 leaves.
            async with check.reading(0), check.reading(1):
                async with open_transport(keys[3], check.keys) as leaving:
                    check.transports.append(leaving)
                    async with check.reading(3):
                        await check.connections()
                        await check.messages(max_message_bytes)
                        await check.slow_peer(min(_FLOOD_BYTES, max_message_bytes))
                await check.absent_peers()
    except BaseExceptionGroup as group:
        failure: BaseException | None = group.subgroup(AssertionError)
        if failure is None:
            raise
        while isinstance(failure, BaseExceptionGroup):
            failure = failure.exceptions[0]
        raise failure from failure.__cause__


class _Check:
    """The steps of the check. Nodes are named by their index."""

    def __init__(self, keys: list[bytes], timeout_s: float) -> None:
        self.keys = keys
        self.transports: list[Transport] = []
        self._timeout_s = timeout_s
        self._step = "while the nodes connect"
        self._senders: dict[tuple[int, bytes], int] = {}
        """The sender of each message, by its receiver and content."""
        self._arrived: set[tuple[int, bytes]] = set()

    def _failure(self, problem: str) -> AssertionError:
        return AssertionError(f"{self._step}: {problem}")

    @asynccontextmanager
    async def reading(self, node: int) -> AsyncIterator[None]:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._read, node)
            yield
            tasks.cancel_scope.cancel()

    async def _read(self, node: int) -> None:
        while True:
            try:
                peer, data = await self.transports[node].receive()
            except Exception as error:
                raise self._failure(f"receive raised {error!r}, which would stop a validator") from error
            message = node, bytes(data)
            if message not in self._senders:
                raise self._failure(f"node {node} received {len(data):,} bytes that were not sent to it as one message")
            if type(peer) is not bytes or peer != self.keys[self._senders[message]]:
                raise self._failure(f"receive must return the sender's public key as bytes, not {peer!r:.100}")
            self._arrived.add(message)
            await checkpoint()

    async def _until(self, condition: Callable[[], bool], problem: str) -> None:
        with anyio.move_on_after(self._timeout_s):
            while not condition():
                await anyio.sleep(_POLL_S)
            return
        raise self._failure(f"{problem} after {self._timeout_s:g} s")

    async def _deliver(self, sender: int, receiver: int, messages: list[bytes]) -> None:
        """Send messages back to back, and repeat the lost ones until all have arrived."""
        self._senders.update({(receiver, data): sender for data in messages})
        cause = None
        with anyio.move_on_after(self._timeout_s):
            while missing := [data for data in messages if (receiver, data) not in self._arrived]:
                for data in missing:
                    try:
                        await self.transports[sender].send(self.keys[receiver], data)
                    except Exception as error:
                        cause = error
                with anyio.move_on_after(_RESEND_S):
                    while not all((receiver, data) in self._arrived for data in missing):
                        await anyio.sleep(_POLL_S)
            return
        raise self._failure(f"a message from node {sender} to node {receiver} did not arrive in time") from cause

    async def connections(self) -> None:
        def is_mesh() -> bool:
            listed = [sorted(transport.peers()) for transport in self.transports]
            return listed == [sorted(set(self.keys) - {key}) for key in self.keys]

        await self._until(is_mesh, "peers() does not list exactly the public keys of the three other nodes")

    async def messages(self, max_bytes: int) -> None:
        self._step = "with small messages"
        sizes = [size for size in (1, 2, 127, 128, 255, 256, 16_384, 65_535, 65_536) if size <= max_bytes]
        await self._deliver(0, 1, [bytes(range(256)), b"\r\n\0", *map(os.urandom, sizes)])
        self._step = f"with a message of {max_bytes:,} bytes"
        await self._deliver(1, 0, [os.urandom(max_bytes), os.urandom(16)])
        self._step = "with concurrent sends to different peers"
        async with anyio.create_task_group() as tasks:
            for sender, receiver in ((0, 1), (0, 3), (1, 0), (1, 3), (3, 0), (3, 1)):
                tasks.start_soon(self._deliver, sender, receiver, [os.urandom(size) for size in (16, sizes[-1]) * 8])

    async def slow_peer(self, size: int) -> None:
        self._step = "while another peer does not read"
        sent, data = 0, bytes(size)

        async def flood() -> None:
            nonlocal sent
            while sent < _FLOOD_MESSAGES:
                with suppress(Exception):
                    await self.transports[0].send(self.keys[2], data)
                sent += 1
                await checkpoint()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(flood)
            before = -1
            while before < sent:
                before = sent
                await anyio.sleep(_STALLED_S)
            await self._deliver(0, 1, [os.urandom(16)])
            await self._deliver(1, 0, [os.urandom(16)])
            tasks.cancel_scope.cancel()

    async def absent_peers(self) -> None:
        for step, key in (("after a peer has left", self.keys[3]), ("with an unknown peer", os.urandom(32))):
            self._step = step
            with anyio.move_on_after(self._timeout_s) as scope, suppress(Exception):
                await self.transports[0].send(key, os.urandom(16))
            if scope.cancelled_caught:
                raise self._failure("send must drop a message for a peer that is not connected, but it waits")
            await self._deliver(0, 1, [os.urandom(16)])
            await self._deliver(1, 0, [os.urandom(16)])
        self._step = "after a peer has left"
        await self._until(lambda: self.keys[3] not in self.transports[0].peers(), "peers() still lists it")
