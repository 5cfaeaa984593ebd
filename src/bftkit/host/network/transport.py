"""The `Transport` protocol between a node and its network, and the counters of a link."""

from collections.abc import Mapping, Sequence
from typing import Final, Protocol

import msgspec
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskStatus

from bftkit.core.channel import BULK
from bftkit.protocol.wire.framing import Frame

PRIORITIES: Final = BULK + 1
"""Number of priorities, from `priority_channel.CONTROL` to `BULK`."""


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
    """Messages dropped because the outbox was full, or with its backlog after that."""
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
    """The node, as a transport sees it."""

    def on_frames(self, peer: str, frames: list[Frame]) -> None:
        """Handle frames, in the order in which the peer sent them; the event loop may call this outside any task.

        Call `Transport.pause_reading` to slow down this peer and no other. Raise `WireError` to end the connection to
        the peer; `Transport.run` raises any other error.
        """
        ...

    def on_peer_up(self, peer: str) -> None:
        """Handle that a peer is connected; earlier messages to it are lost."""
        ...

    def on_peer_down(self, peer: str, reason: str) -> None:
        """Handle that a peer is disconnected; this follows every `on_peer_up`."""
        ...

    def on_refused(self, address: str, reason: str) -> None:
        """Handle that either side has refused a connection with a remote address."""
        ...


class Transport(Protocol):
    """Sends messages to the other members without confirmation.

    A message arrives completely or not at all. Messages of one priority to one peer arrive in order.
    """

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append whole frames to the peer's outbox without waiting; return False if they were dropped.

        The buffers must not change later. The frames are written by the next `flush`.
        """
        ...

    def flush(self) -> None:
        """Write all queued messages, in one write per peer; the node calls this once per turn.

        Links without a new message cost nothing.
        """
        ...

    def pause_reading(self, peer: str) -> None:
        """Pass on no frames of a peer until `resume_reading`, or until it has a new connection.

        This may be repeated, and called from `on_frames`. It does nothing for a peer that is not connected.
        """
        ...

    def resume_reading(self, peer: str) -> None:
        """End the pause of a peer, if there is one; its frames come later, never within this call."""
        ...

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; calls `task_status.started()` once peers can connect."""
        ...

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Apply a change of the group: `members` maps the names of all members and learners to their public keys.

        Peers that are removed, or have a new key, are disconnected at once.
        """
        ...

    def statistics(self) -> dict[str, LinkStatistics]:
        """Return the counters of each link, by peer."""
        ...
