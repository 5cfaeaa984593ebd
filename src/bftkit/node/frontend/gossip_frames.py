"""Convert between frames and gossip payloads on the connections between observers and their sources."""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from bftkit.node.body_cache import BodyCache
from bftkit.node.frontend.client_listener import ClientConnection
from bftkit.protocol.wire.framing import Frame, FrameType, message_header
from bftkit.protocol.wire.pieces import PieceJoiner
from bftkit.replication.member.effects import Connection
from bftkit.replication.member.gossip.effects import CloseGossip, SendGossip
from bftkit.replication.member.gossip.messages import MAX_GOSSIP_BYTES


class GossipEnd(Protocol):
    """One side of the gossip protocol, which either serves observers or follows sources."""

    def receive(self, connection: Connection, payloads: Sequence[bytes | memoryview], /) -> None:
        """Queue encoded gossip messages for processing."""
        ...

    def disconnect(self, connection: Connection, /) -> None:
        """Discard the state kept for a closed connection."""
        ...


class GossipFrames:
    """The `ClientHandler` for connections between observers and their sources."""

    def __init__(self, end: GossipEnd, connect: Callable[[ClientConnection], None], wake: Callable[[], None]) -> None:
        """Initialize the handler.

        `connect` registers a new connection with `end`, and `wake` schedules the processing of queued messages.
        """
        self._end, self._connect, self._wake = end, connect, wake
        self._pieces: dict[ClientConnection, PieceJoiner] = {}

    def connect(self, connection: ClientConnection) -> None:
        """Handle a new, authenticated connection."""
        self._pieces[connection] = PieceJoiner()
        self._connect(connection)
        self._wake()

    def take_frames(self, connection: ClientConnection, frames: list[Frame]) -> None:
        """Reassemble gossip messages from received frames and queue the messages.

        Raises:
            WireError: A frame is malformed. The caller must close the connection.
        """
        if messages := self._pieces[connection].join(frames, MAX_GOSSIP_BYTES):
            self._end.receive(connection, [message.payload for message in messages])
            self._wake()

    def disconnect(self, connection: ClientConnection) -> None:
        """Handle a closed connection."""
        del self._pieces[connection]
        self._end.disconnect(connection)
        self._wake()


def gossip_performers(
    bodies: BodyCache, on_fault: Callable[[str, str], None]
) -> dict[type[Any], Callable[[Any], None]]:
    """Return the handlers for gossip effects.

    `on_fault` is called with a faulty peer's name and the reason.
    """

    def send(effect: Any) -> None:
        connection: ClientConnection = effect.connection
        if connection.is_backlogged:
            connection.close("the receiver is reading messages too slowly")
        elif connection.reason is None:
            payload = effect.payload(bodies.get)
            connection.send([message_header(FrameType.GOSSIP, len(payload)) + payload])

    def close(effect: Any) -> None:
        effect.connection.close(effect.reason)
        if effect.is_fault:
            on_fault(effect.connection.peer.holder, effect.reason)

    return {SendGossip: send, CloseGossip: close}
