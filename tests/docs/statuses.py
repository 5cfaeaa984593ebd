"""Wait for what the members of a page's cluster report."""

from collections.abc import Callable
from pathlib import Path

import anyio

from bftkit import Client
from bftkit.client.status.node_status import NodeStatus


def wait_until(net: Path, is_so: Callable[[NodeStatus, NodeStatus], object]) -> NodeStatus:
    """Wait for a condition on the statuses of the first and the last member; return that of the last."""

    async def ask() -> NodeStatus:
        async with Client.open(net, sessions=0) as client:
            while True:
                first, *_, last = await client.admin.status()
                if isinstance(first, NodeStatus) and isinstance(last, NodeStatus) and is_so(first, last):
                    return last
                await anyio.sleep(0.1)

    return anyio.run(ask)
