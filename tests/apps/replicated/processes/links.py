"""A TCP proxy in front of each node, which partitions, delays and breaks the connections between the nodes."""

from collections.abc import Collection
from contextlib import suppress
from functools import partial

import anyio
from anyio.abc import SocketStream, TaskGroup

from tests.apps.replicated.processes.nodes import Nodes

_CLOSED = anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError, OSError

Link = tuple[int, int]
"""A sender and a receiver."""


class Links:
    """The proxies at the addresses that the nodes advertise."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self.cut: Collection[Link] = ()
        """The links on which bytes wait, as they do while a network drops packets. Neither end gets an error."""
        self.torn: set[Link] = set()
        """The links that deliver half of their next read, and then close the connection."""
        self.delay_s = 0.0
        self.held = 0
        """The number of reads that have waited on a cut link."""

    async def start(self, tasks: TaskGroup) -> None:
        for index in self._nodes.all:
            port = self._nodes.ports[2 * self._nodes.layout.size + index]
            tasks.start_soon(
                self._serve, await anyio.create_tcp_listener(local_host="127.0.0.1", local_port=port), index
            )

    async def _serve(self, listener, index: int) -> None:
        async with listener:
            await listener.serve(partial(self._forward, index))

    async def _forward(self, target: int, near: SocketStream) -> None:
        with suppress(*_CLOSED):
            async with near, await anyio.connect_tcp("127.0.0.1", self._nodes.ports[target]) as far:
                (dialer,) = await near.receive(1)
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(self._pump, (dialer, target), near, far, tasks.cancel_scope)
                    tasks.start_soon(self._pump, (target, dialer), far, near, tasks.cancel_scope)

    async def _pump(self, link: Link, source: SocketStream, sink: SocketStream, scope: anyio.CancelScope) -> None:
        with suppress(*_CLOSED):
            async for data in source:
                await anyio.sleep(self.delay_s)
                self.held += link in self.cut
                while link in self.cut:
                    await anyio.sleep(0.05)
                if link in self.torn:
                    self.torn.remove(link)
                    await sink.send(data[: len(data) // 2 + 1])
                    break
                await sink.send(data)
        scope.cancel()
