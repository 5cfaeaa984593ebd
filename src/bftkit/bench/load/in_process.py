"""Run a cluster inside the load generator's process, without sockets, TLS or disk.

This measures what the Python code itself costs per command. Real clients see other figures.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import cycle
from typing import Any, Self

import msgspec

from bftkit.bench.load.tally import APPLICATION
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import NotReady
from bftkit.node.cluster import Cluster
from bftkit.node.components import NodeComponents
from bftkit.node.load_application import load_application

TIMEOUT_S = 3600.0
"""For every request. No message is lost in one process, so a request never needs to be repeated."""


class InMemory(msgspec.Struct, frozen=True):
    """The cluster to run."""

    engine: str
    replicas: int
    application: str = APPLICATION
    genesis_arguments: bytes = b""
    """In MessagePack: this plan travels as JSON, which lacks some of their types."""


class InProcessClient:
    """Offers the load generator the methods of a `Client`, and calls the nodes in turn."""

    def __init__(self, cluster: Cluster) -> None:
        self._nodes = cluster.nodes
        self._turns = cycle(cluster.nodes)

    @property
    def admin(self) -> Self:
        """The object itself, which also reads the nodes' status."""
        return self

    @property
    def names(self) -> tuple[str, ...]:
        """The members' names, by index."""
        return tuple(node.name for node in self._nodes)

    async def submit(self, command: bytes) -> object:
        """Have a command executed."""
        return await next(self._turns).submit(command, timeout=TIMEOUT_S)

    async def submit_many(self, commands: Sequence[bytes], *, timeout: float = TIMEOUT_S) -> object:
        """Have commands executed, in order."""
        return await next(self._turns).submit_many(commands, timeout=timeout)

    async def resubmit(self, command_id: Any) -> object:
        """Raise NotReady: without lost messages, an unknown outcome means that the node has failed."""
        raise NotReady(f"the outcome of command {command_id} is unknown, so its node must have failed")

    async def status(self, *, timeout: float = TIMEOUT_S) -> list[NodeStatus]:
        """Return the status of each node."""
        return [await node.status() for node in self._nodes]

    async def query(self, request: bytes, *, timeout: float = TIMEOUT_S) -> bytes:
        """Return the result of a linearizable query."""
        return await self._nodes[0].query(request, timeout=timeout)


@asynccontextmanager
async def in_process_client(plan: InMemory) -> AsyncIterator[InProcessClient]:
    """Run a cluster and yield a client for it."""

    def adapt(parts: NodeComponents) -> NodeComponents:
        return msgspec.structs.replace(parts, may_block=True)  # As in a process of its own.

    make = partial(load_application, plan.application)
    arguments = msgspec.msgpack.decode(plan.genesis_arguments) if plan.genesis_arguments else None
    cluster = Cluster.in_memory(plan.replicas, make, engine=plan.engine, adapt=adapt, genesis_arguments=arguments)
    async with cluster:
        yield InProcessClient(cluster)
