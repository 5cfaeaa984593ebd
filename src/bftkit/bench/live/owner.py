"""Serve the live page for this process's child nodes, and execute the viewer's actions."""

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
    """A `ClusterOwner` that controls local node processes.

    The caller remains responsible for stopping the processes.
    """

    def __init__(self, cluster: Path, nodes: list[NodeProcess]) -> None:
        """Take control of `nodes`, using the operator keys in the directory `cluster`.

        The list is not copied, so the caller may remove nodes later.
        """
        self.killed: set[str] = set()
        self._cluster = cluster
        self._nodes = nodes

    @property
    def members(self) -> dict[str, NodeProcess]:
        """The node processes, by member name."""
        return {node.name: node for node in self._nodes}

    async def stop(self, member: str) -> None:
        """Kill `member` and wait for its process to exit.

        Raises:
            Rejected: The member is already stopped.
        """
        if member in self.killed:
            raise Rejected(f"{member} is already stopped")
        node = self.members[member]
        self.killed.add(member)
        node.signal(signal.SIGKILL)
        while member in self.killed and not node.wait(0):
            await anyio.sleep(POLL_S)

    async def start(self, member: str) -> None:
        """Restart a killed member.

        Raises:
            Rejected: The member is already running.
        """
        node = self.members[member]
        if node.is_running or member not in self.killed:
            raise Rejected(f"{member} is already running")
        # A fork would inherit the running event loop, and the sockets of the gateway.
        node.start(may_fork=False)
        self.killed.remove(member)

    async def change_engine(self, engine: str, *, allow_downgrade: bool) -> None:
        """Hot-swap the engine without waiting for killed members.

        Errors from `Operator.swap` propagate.
        """
        request = SwapRequest(engine=engine, allow_downgrade=allow_downgrade, allow_missing=bool(self.killed))
        async with Operator.open(self._cluster) as operator:
            await operator.swap(request)

    def on_view(self) -> Tour | None:
        """Return None, because this owner has no guided tour."""
        return None


@asynccontextmanager
async def serving_page(cluster: Path, owner: ClusterOwner, port: int) -> AsyncIterator[str]:
    """Serve the gateway on loopback and yield the page's URL, including a token with all rights.

    The token is in the URL fragment, which browsers do not send to servers. Errors from `Client.open` and `serving`
    propagate.
    """
    tokens = Tokens.of_client(cluster)
    token = tokens.lend("page", Right)
    client = Client.open(cluster, sessions=0)
    gateway = app(client, tokens=tokens, owner=owner)
    async with client, serving(gateway, f"127.0.0.1:{port}") as url:
        yield f"{url}/#token={token}"
