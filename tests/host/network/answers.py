"""The status of whole groups."""

from __future__ import annotations

from typing import Protocol

from bftkit.client.status.node_status import NodeStatus, SilentNode


class Asker(Protocol):
    """Asks all members: `client.admin`, or an operator."""

    async def status(self) -> list[NodeStatus | SilentNode]: ...


async def status_of_all(asker: Asker) -> list[NodeStatus]:
    """Return the status of every member, or nothing while one does not answer."""
    told = await asker.status()
    whole = [one for one in told if isinstance(one, NodeStatus)]
    return whole if len(whole) == len(told) else []
