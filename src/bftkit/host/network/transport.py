"""The `Transport` interface between a node and its network, and per-peer connection statistics."""

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

import msgspec
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskStatus

from bftkit.core.channel import BULK
from bftkit.protocol.wire.framing import Frame

PRIORITIES: Final = BULK + 1
"""Number of priorities, from `channel.CONTROL` to `BULK`."""


class LinkStatistics(msgspec.Struct, kw_only=True):
    """Cumulative connection statistics for one peer, used in status reports and metrics.

    A *message* is the data passed to one `send` call, which may consist of several related frames.
    """

    connected: bool = False
    """Whether the peer is connected now."""
    connects: int = 0
    """Number of connections established to the peer so far."""
    messages_sent: int = 0
    """Number of messages sent to the peer."""
    bytes_sent: int = 0
    """Number of bytes sent to the peer."""
    writes: int = 0
    """Number of socket writes.

    The ratio of bytes to writes shows how well messages are coalesced.
    """
    frames_received: int = 0
    """Number of complete frames received from the peer."""
    bytes_received: int = 0
    """Number of bytes received from the peer."""
    dropped_unconnected: int = 0
    """Messages dropped because the peer was not connected."""
    dropped_full: int = 0
    """Messages rejected by a full outbox, or discarded as stale after an overflow."""
    dropped_bulk: int = 0
    """Bulk messages evicted from the outbox to make room for higher-priority messages."""
    dropped_unsent: int = 0
    """Messages that were in the outbox when the connection ended."""
    outbox_messages: int = 0
    """Number of messages currently in the outbox."""
    outbox_bytes: int = 0
    """Number of bytes currently in the outbox."""
    last_reason: str = ""
    """Why the last connection ended or failed."""
    refused: bool = False
    """Whether the last outbound connection attempt was refused by either side.

    If true, `last_reason` holds the reason.
    """


class PeerHandler(Protocol):
    """The callbacks through which a transport notifies its node."""

    def on_frames(self, peer: str, frames: list[Frame]) -> None:
        """Handle frames in the order in which the peer sent them.

        The event loop may call this method outside any task.

        Call `Transport.pause_reading` to slow down this peer and no other. Raise `WireError` to end the connection to
        the peer; `Transport.run` raises any other error.

        Args:
            peer: The peer's name.
            frames: The complete frames from one read.
        """
        ...

    def on_peer_up(self, peer: str) -> None:
        """Handle a new connection to a peer.

        Messages sent to the peer earlier may be lost.

        Args:
            peer: The peer's name.
        """
        ...

    def on_peer_down(self, peer: str, reason: str) -> None:
        """Handle a peer's disconnection.

        This method is called once for every call to `on_peer_up`.

        Args:
            peer: The peer's name.
            reason: Why the connection ended.
        """
        ...

    def on_refused(self, address: str, reason: str) -> None:
        """Handle a connection that either side refused.

        Args:
            address: The remote address.
            reason: Why the connection was refused.
        """
        ...


class Transport(Protocol):
    """Sends messages to the other members without acknowledgements.

    A message arrives completely or not at all. Messages of one priority to one peer arrive in order.
    """

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append whole frames to the peer's outbox without waiting.

        The buffers must not change later. The frames are written by the next `flush`.

        Args:
            peer: The peer's name.
            priority: From `CONTROL` (most urgent) to `BULK`.
            buffers: The encoded frames.

        Returns:
            True if the frames were queued, False if they were dropped.
        """
        ...

    def flush(self) -> None:
        """Write all queued messages, in one write per peer.

        The node calls this method after each round of input processing. Peers without queued messages add no overhead.
        """
        ...

    def pause_reading(self, peer: str) -> None:
        """Stop delivering a peer's frames until `resume_reading` is called or the peer reconnects.

        This method is idempotent and may be called from `on_frames`. It does nothing if the peer is not connected.

        Args:
            peer: The peer's name.
        """
        ...

    def resume_reading(self, peer: str) -> None:
        """Resume delivering a peer's frames, if paused.

        Frames are never delivered during this call.

        Args:
            peer: The peer's name.
        """
        ...

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Run the transport until cancelled.

        The transport calls `task_status.started()` once peers can connect.

        Args:
            handler: Receives frames and connection events.
            task_status: Supplied by `TaskGroup.start`.
        """
        ...

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Apply a reconfiguration.

        Peers that are removed, or have a new key, are disconnected immediately.

        Args:
            members: The public keys of all members and learners, by name.
        """
        ...

    def statistics(self) -> dict[str, LinkStatistics]:
        """Report traffic and connection state.

        Returns:
            The connection statistics, by peer name.
        """
        ...
