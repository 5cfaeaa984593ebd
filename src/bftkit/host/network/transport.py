"""The `Transport` protocol between a node and its network, and the counters of a link."""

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
    """Counters of the link to one peer since the transport started, for status and metrics.

    A *message* is what one `send` was given: one frame, or several that belong together.
    """

    connected: bool = False
    """Whether the peer is connected now."""
    connects: int = 0
    """Number of connections so far."""
    messages_sent: int = 0
    """Messages written."""
    bytes_sent: int = 0
    """Bytes written."""
    writes: int = 0
    """Number of writes; bytes per write show how well messages are combined."""
    frames_received: int = 0
    """Complete frames received."""
    bytes_received: int = 0
    """Bytes received."""
    dropped_unconnected: int = 0
    """Messages dropped because the peer was not connected."""
    dropped_full: int = 0
    """Messages rejected by a full outbox, or discarded as stale after an overflow."""
    dropped_bulk: int = 0
    """Bulk messages removed from the outbox to make room for others."""
    dropped_unsent: int = 0
    """Messages that were in the outbox when the connection ended."""
    outbox_messages: int = 0
    """Messages in the outbox now."""
    outbox_bytes: int = 0
    """Bytes in the outbox now."""
    last_reason: str = ""
    """Why the last connection ended or failed."""
    refused: bool = False
    """Whether this side dialled, and one side refused the other; `last_reason` says why."""


class PeerHandler(Protocol):
    """The callbacks through which a transport notifies its node."""

    def on_frames(self, peer: str, frames: list[Frame]) -> None:
        """Handle frames, in the order in which the peer sent them; the event loop may call this outside any task.

        Call `Transport.pause_reading` to slow down this peer and no other. Raise `WireError` to end the connection to
        the peer; `Transport.run` raises any other error.

        Args:
            peer: The peer's name.
            frames: The complete frames from one read.
        """
        ...

    def on_peer_up(self, peer: str) -> None:
        """Handle a new connection to a peer; messages sent to the peer earlier may be lost.

        Args:
            peer: The peer's name.
        """
        ...

    def on_peer_down(self, peer: str, reason: str) -> None:
        """Handle a peer's disconnection; called once for every `on_peer_up`.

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
        """Write all queued messages, in one write per peer; the node calls this once per turn.

        Links without a new message cost nothing.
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
        """Resume delivering a peer's frames, if paused; frames are never delivered during this call.

        Args:
            peer: The peer's name.
        """
        ...

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; calls `task_status.started()` once peers can connect.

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
            Each link's counters, by peer name.
        """
        ...
