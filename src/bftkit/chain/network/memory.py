"""A network between validators that run in one event loop."""

from collections.abc import Iterable
from contextlib import suppress

import anyio
from anyio.streams.memory import MemoryObjectSendStream

INBOX_MESSAGES = 4_096
"""Number of messages that may wait for one node before their senders must wait."""

_Inboxes = dict[bytes, MemoryObjectSendStream[tuple[bytes, bytes]]]


class MemoryTransport:
    """A `Transport` to all other nodes of a `MemoryNetwork`."""

    def __init__(self, key: bytes, inboxes: _Inboxes) -> None:
        self._key = key
        self._inboxes = inboxes
        inboxes[key], self._inbox = anyio.create_memory_object_stream[tuple[bytes, bytes]](INBOX_MESSAGES)

    def peers(self) -> Iterable[bytes]:
        """List the other nodes."""
        return [key for key in self._inboxes if key != self._key]

    async def send(self, peer: bytes, data: bytes) -> None:
        """Send a message, which is lost if the peer has left."""
        if inbox := self._inboxes.get(peer):
            with suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
                await inbox.send((self._key, data))

    async def receive(self) -> tuple[bytes, bytes]:
        """Wait for a message, and return it after its sender's key."""
        return await self._inbox.receive()

    def close(self) -> None:
        """Leave the network."""
        self._inboxes.pop(self._key).close()
        self._inbox.close()


class MemoryNetwork:
    """Connects validators in one event loop without sockets, for tests."""

    def __init__(self) -> None:
        self._inboxes: _Inboxes = {}

    def connect(self, public_key: bytes) -> MemoryTransport:
        """Add a node to the network.

        Args:
            public_key: The node's key.

        Returns:
            The node's `Transport`. Call its `close` method when the node has stopped.
        """
        return MemoryTransport(public_key, self._inboxes)
