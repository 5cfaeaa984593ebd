"""Serve the live page for node processes that are children of this one, and carry out what its viewer asks."""

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio

from bftkit.admin.operator import Operator
from bftkit.admin.processes.cluster import NodeProcess
from bftkit.client.client import Client
from bftkit.client.reconfigure import SwapRequest
from bftkit.errors import Rejected
from bftkit.web import ClusterOwner, Right, Tokens, Tour, app, serving

POLL_S = 0.01


class ProcessOwner:
    """The `ClusterOwner` of some node processes. Its caller stops them at the end."""

    def __init__(self, cluster: Path, nodes: list[NodeProcess]) -> None:
        """`cluster` has the operator's keys. The caller may remove nodes from the list later."""
        self.killed: set[str] = set()
        self._cluster = cluster
        self._nodes = nodes

    @property
    def members(self) -> dict[str, NodeProcess]:
        """The processes, by name."""
        return {node.name: node for node in self._nodes}

    async def stop(self, member: str) -> None:
        """Kill a member, and wait for its end; raise Rejected if it is stopped already."""
        if member in self.killed:
            raise Rejected(f"{member} is stopped already")
        node = self.members[member]
        self.killed.add(member)
        node.signal(signal.SIGKILL)
        while member in self.killed and not node.wait(0):
            await anyio.sleep(POLL_S)

    async def start(self, member: str) -> None:
        """Start a member again; raise Rejected if it runs."""
        node = self.members[member]
        if node.is_running or member not in self.killed:
            raise Rejected(f"{member} is running already")
        # A fork would inherit the running event loop, and the sockets of the gateway.
        node.start(may_fork=False)
        self.killed.remove(member)

    async def change_engine(self, engine: str, *, allow_downgrade: bool, group: int | None = None) -> None:
        """Change the engine, without waiting for members that were killed; raises as `Operator.swap`."""
        request = SwapRequest(engine=engine, allow_downgrade=allow_downgrade, allow_missing=bool(self.killed))
        async with Operator.open(self._cluster, group=group) as operator:
            await operator.swap(request)

    def on_view(self) -> Tour | None:
        """Return None: there is no demonstration."""
        return None


@asynccontextmanager
async def serving_page(cluster: Path, owner: ClusterOwner, port: int) -> AsyncIterator[str]:
    """Serve the gateway on loopback, and yield the page's address, with a token that has all rights.

    The token stands in the fragment, which a browser sends to no server. Raises as `Client.open` and `serving`.
    """
    tokens = Tokens.of_client(cluster)
    token = tokens.lend("page", Right)
    client = Client.open(cluster, sessions=0)
    gateway = app(client, tokens=tokens, owner=owner)
    async with client, serving(gateway, f"127.0.0.1:{port}") as url:
        yield f"{url}/#token={token}"
