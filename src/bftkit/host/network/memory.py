"""The in-process network: a transport for tests, demonstrations and clusters that run in one process."""

from collections.abc import Mapping, Sequence

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskGroup, TaskStatus

from bftkit.errors import ConfigurationError, WireError
from bftkit.host.network.outbox import OUTBOX_BYTES, OUTBOX_MESSAGES, Outbox
from bftkit.host.network.transport import LinkStatistics, PeerHandler
from bftkit.protocol.wire.framing import PEER_FRAMES, FrameDecoder

_STOPPED = "the other side stopped"


class MemoryNetwork:
    """An in-process network in which any pair of nodes can be disconnected.

    All calls must come from one event loop. Frames pass through the same outbox and the same decoder as on a socket.
    """

    def __init__(self, *, outbox_bytes: int = OUTBOX_BYTES, outbox_messages: int = OUTBOX_MESSAGES) -> None:
        self._outbox_limits = outbox_bytes, outbox_messages
        self._running: dict[str, MemoryTransport] = {}
        self._cut: set[frozenset[str]] = set()

    def transport(self, name: str) -> "MemoryTransport":
        """Create a transport for the node `name`.

        The transport is connected to the network while its `run` method is running.
        """
        return MemoryTransport(self, name)

    def disconnect(self, one: str, other: str) -> None:
        """Disconnect two nodes from each other, whether or not they are running.

        Messages in transit are lost.
        """
        self._cut.add(frozenset((one, other)))
        self._end(one, other, "the network is cut")

    def reconnect(self, one: str, other: str) -> None:
        """Restore the connection between two nodes."""
        self._cut.discard(frozenset((one, other)))
        self._begin(one, other)

    def isolate(self, name: str) -> None:
        """Disconnect the node `name` from all other running nodes."""
        for other in [other for other in self._running if other != name]:
            self.disconnect(name, other)

    def heal(self) -> None:
        """Reconnect all disconnected pairs of nodes."""
        pairs, self._cut = self._cut, set()
        # A set has no fixed order. Sorting restores the links in the same order in every run.
        for one, other in sorted(map(sorted, pairs)):
            self._begin(one, other)

    def _join(self, transport: "MemoryTransport") -> None:
        others = list(self._running)
        self._running[transport.name] = transport
        for other in others:
            self._begin(transport.name, other)

    def _leave(self, transport: "MemoryTransport") -> None:
        for other in list(self._running):
            if other != transport.name:
                self._end(transport.name, other, _STOPPED)
        del self._running[transport.name]

    def _begin(self, one: str, other: str) -> None:
        first, second = self._running.get(one), self._running.get(other)
        if first is None or second is None or frozenset((one, other)) in self._cut or other in first.peers:
            return
        # Open both directions first: a node may send from `on_peer_up`, and the other one may reply.
        first.attach(second, *self._outbox_limits)
        second.attach(first, *self._outbox_limits)
        first.mark_up(other)
        second.mark_up(one)

    def _end(self, one: str, other: str, reason: str) -> None:
        for end, peer in ((self._running.get(one), other), (self._running.get(other), one)):
            if end is not None:
                end.detach(peer, reason)


class MemoryTransport:
    """The `Transport` that connects one node to a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, name: str) -> None:
        self.name = name
        """Name of the node."""
        self.peers: dict[str, Outbox] = {}
        """The send queue to each connected peer."""
        self._network = network
        self._inward: dict[str, Outbox] = {}
        self._unflushed: dict[Outbox, None] = {}
        self._resumed: dict[str, anyio.Event] = {}
        """For each paused peer, the event that resumes reading."""
        self._statistics: dict[str, LinkStatistics] = {}
        self._handler: PeerHandler | None = None
        self._tasks: TaskGroup | None = None

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append complete frames to the peer's outbox, and return whether they were accepted."""
        outbox = self.peers.get(peer)
        if outbox is None:
            self._link(peer).dropped_unconnected += 1
            return False
        self._unflushed[outbox] = None
        return outbox.push(priority, buffers)

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Disconnect from nodes that are no longer members."""
        for peer in [peer for peer in self.peers if peer not in members]:
            self._network.disconnect(self.name, peer)

    def flush(self) -> None:
        """Deliver all queued messages."""
        for outbox in self._unflushed:
            outbox.wake()
        self._unflushed.clear()

    def pause_reading(self, peer: str) -> None:
        """Stop delivering a peer's frames until `resume_reading` is called or the peer reconnects."""
        if peer in self._inward and peer not in self._resumed:
            self._resumed[peer] = anyio.Event()

    def resume_reading(self, peer: str) -> None:
        """Resume delivering a peer's frames, if paused."""
        if peer in self._resumed:
            self._resumed.pop(peer).set()

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Join the network until cancelled."""
        if self.name in self._network._running:
            raise ConfigurationError(f"a node named {self.name!r} is already running")
        self._handler = handler
        try:
            async with anyio.create_task_group() as self._tasks:
                self._network._join(self)
                task_status.started()
                await anyio.sleep_forever()
        finally:
            if self._network._running.get(self.name) is self:
                self._network._leave(self)
            self._handler = self._tasks = None

    def statistics(self) -> dict[str, LinkStatistics]:
        """Return the connection statistics for each peer."""
        for peer, link in self._statistics.items():
            outbox = self.peers.get(peer)
            link.outbox_bytes = outbox.waiting_bytes if outbox else 0
            link.outbox_messages = outbox.waiting_messages if outbox else 0
        return {peer: self._statistics[peer] for peer in sorted(self._statistics)}

    def attach(self, other: "MemoryTransport", outbox_bytes: int, outbox_messages: int) -> None:
        """Open the one-way channel from this node to `other`.

        Only `MemoryNetwork` calls this method.
        """
        outbox = Outbox(outbox_bytes, outbox_messages, statistics=self._link(other.name))
        self.peers[other.name] = other._inward[self.name] = outbox
        if other._tasks is not None:
            other._tasks.start_soon(other._deliver, self.name, outbox)

    def mark_up(self, peer: str) -> None:
        """Notify the node that the connection to `peer` is open in both directions.

        Only `MemoryNetwork` calls this method.
        """
        link = self._link(peer)
        link.connected = True
        link.connects += 1
        if self._handler is not None:
            self._handler.on_peer_up(peer)

    def detach(self, peer: str, reason: str) -> None:
        """Close this node's end of the connection to `peer`.

        Only `MemoryNetwork` calls this method.
        """
        outward, inward = self.peers.pop(peer, None), self._inward.pop(peer, None)
        if inward is not None:
            inward.close()
        self.resume_reading(peer)
        if outward is None:
            return
        outward.close()
        link = self._link(peer)
        link.connected = False
        link.last_reason = reason
        if self._handler is not None:
            self._handler.on_peer_down(peer, reason)

    async def _deliver(self, peer: str, inward: Outbox) -> None:
        """Pass the peer's frames to this node's handler until the connection closes."""
        decoder = FrameDecoder(PEER_FRAMES)
        link, handler = self._link(peer), self._handler
        while handler is not None:
            await inward.wait()
            while peer in self._resumed and not inward.closed:
                await self._resumed[peer].wait()
            if inward.closed:
                return
            data = inward.take()
            try:
                frames = decoder.feed(data)
                link.frames_received += len(frames)
                link.bytes_received += len(data)
                handler.on_frames(peer, frames)
            except WireError as error:
                self._network._end(self.name, peer, f"{peer}: {error}")
                return

    def _link(self, peer: str) -> LinkStatistics:
        return self._statistics.setdefault(peer, LinkStatistics())
