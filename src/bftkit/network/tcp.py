"""The transport between replicas over TCP, with TLS unless it is switched off: one connection for each pair."""

from collections.abc import Mapping, Sequence
from functools import partial

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskGroup, TaskStatus

from bftkit.clock import Clock
from bftkit.errors import BftkitError, HandshakeRefused, WireError
from bftkit.network.authenticator import Authenticator, HelloFactory, NoHandshake
from bftkit.network.connection import FramedConnection, NetworkTuning
from bftkit.network.credentials import CredentialFiles
from bftkit.network.dialer import RedialDelays, dial, keep_connected
from bftkit.network.listener import Listener, Refusals, host_and_port
from bftkit.network.transport import LinkStatistics, PeerHandler

_REPLACED = "replaced by a newer connection"
_STOPPED = "this side has stopped"
_REMOVED = "no member any more"
_REKEYED = "it is known by a new key"


class TcpTransport:
    """Keeps one connection to each other member; a `Transport`.

    Of two members the one with the smaller name dials, and the other accepts. A second connection from the same peer
    replaces the first: the peer has restarted before this side noticed that the old connection was dead.
    """

    def __init__(
        self,
        hello: HelloFactory,
        listen_address: str,
        peers: Mapping[str, str],
        members: Mapping[str, bytes],
        *,
        credentials: CredentialFiles | None,
        tuning: NetworkTuning | None = None,
        redial: RedialDelays | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Prepare to listen at "host:port".

        `peers` maps the other members' names to their addresses, `members` all names to public keys. Without
        `credentials` there is no TLS: for tests, or on an explicit insecure setting.
        """
        self.name = hello().name
        """Name of this member."""
        self.refusals = Refusals()
        """Latest failures to connect, in both directions."""
        self._endpoint = Authenticator(hello, members, credentials=credentials, tuning=tuning, clock=clock)
        self._listener = Listener(listen_address, self._endpoint, self.refusals)
        self._redial = redial or RedialDelays()
        self._links: dict[str, _Link] = {
            name: _Link(name, address) for name, address in sorted(peers.items()) if name != self.name
        }
        self._handler: PeerHandler | None = None
        self._tasks: TaskGroup | None = None

    @property
    def address(self) -> str:
        """The listening address, "host:port"; with the real port once `run` has started."""
        return self._listener.address

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append whole frames to the peer's outbox; False if they were dropped."""
        link = self._links.get(peer)
        if link is None:
            return False
        if link.connection is None:
            link.statistics.dropped_unconnected += 1
            return False
        return link.connection.outbox.push(priority, buffers)

    def flush(self) -> None:
        """Write all queued messages, in one write per peer."""
        for link in self._links.values():
            if link.connection is not None:
                link.connection.flush()

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Listen and dial until cancelled; `task_status.started()` says that peers can connect.

        Raises:
            ConfigurationError: the listening address cannot be used.
        """
        await self._listener.open()
        self._handler = handler
        try:
            async with anyio.create_task_group() as tasks:
                self._tasks = tasks
                tasks.start_soon(self._listener.run, self._serve_accepted, handler.on_refused)
                for link in self._links.values():
                    self._start_dialling(link)
                task_status.started()
        finally:
            self._handler = self._tasks = None

    def statistics(self) -> dict[str, LinkStatistics]:
        """Return the counters of each link, by peer."""
        for link in self._links.values():
            outbox = link.connection.outbox if link.connection is not None else None
            link.statistics.outbox_bytes = outbox.waiting_bytes if outbox is not None else 0
            link.statistics.outbox_messages = outbox.waiting_messages if outbox is not None else 0
        return {name: link.statistics for name, link in self._links.items()}

    def change_members(self, peers: Mapping[str, str], members: Mapping[str, bytes]) -> None:
        """Apply a change of members, keys or addresses; removed members and old keys are disconnected at once."""
        before, self._endpoint.members = self._endpoint.members, members
        for name, link in list(self._links.items()):
            # With a new key, the old connection no longer proves the identity of the peer.
            if name not in peers or before.get(name) != members.get(name):
                link.end(reason := _REKEYED if name in peers else _REMOVED)
                # Not when `_serve` ends: the node may be slow to handle the last frames, and the peer may reconnect
                # before that.
                self._take_down(link, link.connection, reason)
                del self._links[name]
        for name, address in sorted(peers.items()):
            if name == self.name:
                continue
            if name in self._links:
                self._links[name].address = address
            else:
                self._links[name] = link = _Link(name, address)
                self._start_dialling(link)

    def use_credentials(self, credentials: CredentialFiles) -> None:
        """Use renewed certificates from the next connection on."""
        self._endpoint.use_credentials(credentials)

    # -- Parts ----------------------------------------------------------------------------------------------------

    async def _serve_accepted(self, connection: FramedConnection) -> None:
        name = connection.peer.name
        link = self._links.get(name)
        if link is None:
            await self._refuse(connection, f"{name!r} is not a peer of {self.name!r}")
        elif connection.peer.public_key != self._endpoint.members.get(name):
            # The members have changed since the handshake began.
            await self._refuse(connection, f"{name!r} is known by a new key")
        elif name > self.name:
            # If both sides dialled, each new connection would replace the other one, again and again.
            await self._refuse(connection, f"of {name!r} and {self.name!r} the smaller name dials")
        else:
            await self._serve(link, connection)

    async def _refuse(self, connection: FramedConnection, reason: str) -> None:
        self._note_refusal(host_and_port(connection.address)[0], reason)
        connection.close(reason, tell=True)
        await connection.run()

    def _note_refusal(self, address: str, reason: str) -> None:
        self.refusals.note(address, reason)
        if self._handler is not None:
            self._handler.on_refused(address, reason)

    def _start_dialling(self, link: "_Link") -> None:
        if self._tasks is not None and self.name < link.name:
            # Created here and not in the task, as the link may end before the task has started.
            link.dialling = anyio.CancelScope()
            self._tasks.start_soon(self._keep_dialled, link, link.dialling)

    async def _keep_dialled(self, link: "_Link", dialling: anyio.CancelScope) -> None:
        def on_failure(error: BftkitError | OSError) -> None:
            if not isinstance(error, HandshakeRefused):
                raise error  # This node is misconfigured, and dialling again would not help.
            if isinstance(error, NoHandshake):
                self.refusals.note(link.address, str(error))
            else:
                self._note_refusal(link.address, str(error))
            link.statistics.last_reason = str(error)
            link.statistics.refused = not isinstance(error, NoHandshake)

        with dialling:
            await keep_connected(
                lambda: dial(self._endpoint, link.address, link.name),
                partial(self._serve, link),
                on_failure,
                self._endpoint.clock,
                self._redial,
            )

    async def _serve(self, link: "_Link", connection: FramedConnection) -> None:
        """Pass the peer's frames to the node until the connection ends."""
        self._take_down(link, link.connection, _REPLACED)
        # The counters of a link cover all its connections.
        connection.outbox.statistics = link.statistics
        link.connection = connection
        self._mark_up(link)
        waiting = anyio.CancelScope()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._keep, connection, waiting)
                # Wait until the node has handled the last frames of the previous connection: it gets the frames of a
                # peer from one task at a time.
                with waiting:
                    await link.free.wait()
                # Only the newest connection of a link is still open, so at most one task continues from here.
                if connection.reason is None:
                    link.free = anyio.Event()
                    try:
                        await self._read(link.name, connection)
                    finally:
                        link.free.set()
        finally:
            connection.close(_STOPPED)
            self._take_down(link, connection, _STOPPED)

    async def _keep(self, connection: FramedConnection, waiting: anyio.CancelScope) -> None:
        """Run a connection, and cancel its wait for being read when it ends."""
        await connection.run()
        waiting.cancel()

    async def _read(self, name: str, connection: FramedConnection) -> None:
        handler = self._handler
        while handler is not None:
            try:
                frames = await connection.receive()
            except WireError:
                return
            try:
                await handler.on_frames(name, frames)
            except WireError as error:
                # The next `receive` raises, which ends the loop.
                connection.close(str(error), tell=True)

    def _mark_up(self, link: "_Link") -> None:
        link.statistics.connected, link.statistics.refused = True, False
        link.statistics.connects += 1
        if self._handler is not None:
            self._handler.on_peer_up(link.name)

    def _take_down(self, link: "_Link", connection: FramedConnection | None, reason: str) -> None:
        """Close the connection, and notify the node if it was the link's current one."""
        if connection is None or link.connection is not connection:
            return
        connection.close(reason)
        link.connection = None
        link.statistics.connected = False
        link.statistics.last_reason = connection.reason or reason
        if self._handler is not None:
            self._handler.on_peer_down(link.name, link.statistics.last_reason)


class _Link:
    """One peer: its address, its statistics and its current connection."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.statistics = LinkStatistics()
        self.connection: FramedConnection | None = None
        self.dialling: anyio.CancelScope | None = None
        self.free = anyio.Event()
        """Set while no connection is being read: the node has handled all frames of the previous one."""
        self.free.set()

    def end(self, reason: str) -> None:
        """Stop dialling, and close the connection after its queued messages: they may hold the end of the epoch."""
        if self.connection is not None:
            self.connection.close(reason, tell=True, finish=True)
        if self.dialling is not None:
            self.dialling.cancel()
