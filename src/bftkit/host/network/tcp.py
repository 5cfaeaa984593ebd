"""The TCP transport, which keeps one connection between each pair of replicas.

Connections use TLS unless it is disabled.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import anyio
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskGroup, TaskStatus

from bftkit.errors import BftkitError, HandshakeRefused
from bftkit.host.clock import Clock
from bftkit.host.network.addresses.exchange import AddressExchange
from bftkit.host.network.addresses.search import MemberSearch
from bftkit.host.network.authenticator import Authenticator, HelloFactory, NoHandshake
from bftkit.host.network.connection import FramedConnection, NetworkTuning
from bftkit.host.network.credentials import CredentialFiles
from bftkit.host.network.dialer import RedialDelays, keep_connected
from bftkit.host.network.listener import Listener, Refusals, host_and_port
from bftkit.host.network.transport import LinkStatistics, PeerHandler
from bftkit.protocol.wire.handshake import peer_trust_problem

_REPLACED = "replaced by a newer connection"
_STOPPED = "this side has stopped"
_REMOVED = "no longer a member"
_REKEYED = "the member has a new key"
_DUPLICATE = "both sides dialled; keeping the other connection"
_SAME_MOMENT_MS = 2_000
"""Window, in milliseconds, within which two connections between the same members count as simultaneous."""


class TcpTransport:
    """A `Transport` that keeps one TCP connection to every other member.

    Both members of a pair dial while disconnected, because only one of them may be able to reach the other. The member
    whose name sorts first has a head start, and its connection wins if both dial simultaneously. Otherwise a new
    connection replaces the old one: the peer restarted before this side noticed the disconnect.
    """

    def __init__(
        self,
        hello: HelloFactory,
        listen_address: str,
        addresses: AddressExchange,
        members: Mapping[str, bytes],
        *,
        credentials: CredentialFiles | None,
        tuning: NetworkTuning | None = None,
        redial: RedialDelays | None = None,
        clock: Clock | None = None,
    ) -> None:
        """Create a transport that will listen on a "host:port" address.

        `addresses` provides the peers' addresses, and `members` maps names to public keys. TLS is disabled if
        `credentials` is None, as in tests or with the `insecure` setting.
        """
        self.name: str = hello().name
        """Name of this member."""
        self.refusals: Refusals = Refusals()
        """Recent inbound and outbound connection failures."""
        self._endpoint = Authenticator(hello, members, credentials=credentials, tuning=tuning, clock=clock)
        self._listener = Listener(listen_address, self._endpoint, self.refusals)
        self._redial = redial or RedialDelays()
        self._addresses = addresses
        self._links = {name: _Link(name) for name in sorted(members) if name != self.name}
        self._unflushed: dict[FramedConnection, None] = {}
        """Connections with messages queued since the last flush."""
        addresses.change_members(members)
        self._handler: PeerHandler | None = None
        self._tasks: TaskGroup | None = None

    @property
    def address(self) -> str:
        """The listening address, "host:port", which includes the actual port once `run` has started."""
        return self._listener.address

    def send(self, peer: str, priority: int, buffers: Sequence[bytes | memoryview]) -> bool:
        """Append complete frames to the peer's outbox, and return whether they were accepted."""
        link = self._links.get(peer)
        if link is None:
            return False
        if link.connection is None:
            link.statistics.dropped_unconnected += 1
            return False
        self._unflushed[link.connection] = None
        return link.connection.outbox.push(priority, buffers)

    def flush(self) -> None:
        """Write all queued messages, in one write per peer."""
        for connection in self._unflushed:
            connection.flush()
        self._unflushed.clear()

    def pause_reading(self, peer: str) -> None:
        """Stop delivering a peer's frames until `resume_reading` is called or the peer reconnects."""
        if (link := self._links.get(peer)) is not None and link.connection is not None:
            link.connection.pause_reading()

    def resume_reading(self, peer: str) -> None:
        """Resume delivering a peer's frames, if paused."""
        if (link := self._links.get(peer)) is not None and link.connection is not None:
            link.connection.resume_reading()

    async def run(self, handler: PeerHandler, *, task_status: TaskStatus[None] = TASK_STATUS_IGNORED) -> None:
        """Listen and dial until cancelled.

        `task_status.started()` signals that peers can connect.

        Raises:
            ConfigurationError: The listening address cannot be used.
        """
        self._addresses.open()
        await self._listener.open()
        self._handler = handler
        try:
            async with anyio.create_task_group() as tasks:
                self._tasks = tasks
                tasks.start_soon(self._listener.run, self._serve_accepted, handler.on_refused)
                tasks.start_soon(self._addresses.run)
                for link in self._links.values():
                    self._start_dialling(link)
                task_status.started()
        finally:
            self._handler = self._tasks = None

    def statistics(self) -> dict[str, LinkStatistics]:
        """Return the connection statistics for each peer."""
        for link in self._links.values():
            outbox = link.connection.outbox if link.connection is not None else None
            link.statistics.outbox_bytes = outbox.waiting_bytes if outbox is not None else 0
            link.statistics.outbox_messages = outbox.waiting_messages if outbox is not None else 0
        return {name: link.statistics for name, link in self._links.items()}

    def change_members(self, members: Mapping[str, bytes]) -> None:
        """Apply a membership or key change.

        Peers that were removed or have a new key are disconnected immediately. So are peers that connected with a
        certificate from a removed authority key; they can reconnect with a renewed certificate.
        """
        before, self._endpoint.members = self._endpoint.members, members
        local = self._endpoint.hello()
        for name, link in list(self._links.items()):
            # With a new key, the old connection no longer proves the identity of the peer.
            if before.get(name) != members.get(name):
                link.end(reason := _REKEYED if name in members else _REMOVED)
                # Do not wait for `_serve` to end: the peer may reconnect while the final frames are being sent.
                self._take_down(link, link.connection, reason)
                del self._links[name]
            elif link.connection is not None and (problem := peer_trust_problem(local, link.connection.peer)):
                link.connection.close(problem, tell=True, finish=True)
                self._take_down(link, link.connection, problem)
        self._addresses.change_members(members)
        for name in sorted(members):
            if name != self.name and name not in self._links:
                self._links[name] = link = _Link(name)
                self._start_dialling(link)

    def use_credentials(self, credentials: CredentialFiles) -> None:
        """Use renewed certificates for new connections."""
        self._endpoint.use_credentials(credentials)

    # -- Parts ----------------------------------------------------------------------------------------------------

    async def _serve_accepted(self, connection: FramedConnection) -> None:
        name = connection.peer.name
        link = self._links.get(name)
        if link is None:
            await self._refuse(connection, f"{name!r} is not a peer of {self.name!r}")
        elif connection.peer.public_key != self._endpoint.members.get(name):
            # The members have changed since the handshake began.
            await self._refuse(connection, f"{name!r} has a new key")
        else:
            await self._serve(link, connection, is_preferred=name < self.name)

    async def _refuse(self, connection: FramedConnection, reason: str) -> None:
        self._note_refusal(host_and_port(connection.address)[0], reason)
        connection.close(reason, tell=True)
        await connection.run()

    def _note_refusal(self, address: str, reason: str) -> None:
        self.refusals.note(address, reason)
        if self._handler is not None:
            self._handler.on_refused(address, reason)

    def _start_dialling(self, link: "_Link") -> None:
        if self._tasks is not None:
            # Created here and not in the task, as the link may end before the task has started.
            link.dialling = anyio.CancelScope()
            self._tasks.start_soon(self._keep_dialled, link, link.dialling)

    async def _keep_dialled(self, link: "_Link", dialling: anyio.CancelScope) -> None:
        def on_failure(error: BftkitError | OSError) -> None:
            if not isinstance(error, HandshakeRefused):
                raise error  # This node is misconfigured, and dialling again would not help.

        with dialling:
            await keep_connected(
                partial(self._dial, link),
                partial(self._serve, link, is_preferred=self.name < link.name),
                on_failure,
                self._endpoint.clock,
                self._redial,
            )

    async def _dial(self, link: "_Link") -> FramedConnection:
        """Wait until a peer is disconnected, then dial the peer and return the new connection.

        Raises:
            HandshakeRefused: All of the peer's addresses failed.
        """
        while link.connection is not None or (self.name > link.name and not link.has_waited):
            if link.connection is not None:
                await link.down.wait()
            else:
                link.has_waited = True
                await anyio.sleep(self._redial.head_start_ms / 1_000)
        search = MemberSearch(self._endpoint, link.name, partial(self._candidates, link))
        try:
            connection = await search.run()
        except HandshakeRefused as error:
            # If the peer has dialled meanwhile, the failures have no consequence.
            if link.connection is None:
                self._note_failures(search.failures)
                link.statistics.last_reason = str(error)
                link.statistics.refused = not isinstance(error, NoHandshake)
            raise
        self._addresses.on_answered(link.name, connection.address)
        return connection

    def _candidates(self, link: "_Link") -> list[str]:
        key = self._endpoint.members.get(link.name)
        return [] if key is None or link.connection is not None else self._addresses.book.candidates(link.name, key)

    def _note_failures(self, failures: Mapping[str, BftkitError]) -> None:
        for address, error in failures.items():
            if isinstance(error, NoHandshake):
                self.refusals.note(address, str(error))
            else:
                self._note_refusal(address, str(error))

    async def _serve(self, link: "_Link", connection: FramedConnection, *, is_preferred: bool) -> None:
        """Deliver the peer's frames until the connection closes.

        `is_preferred` is true if the member whose name sorts first dialled the connection.
        """
        # A new epoch may have begun during the handshake.
        if problem := peer_trust_problem(self._endpoint.hello(), connection.peer):
            await self._refuse(connection, problem)
            return
        now = self._endpoint.clock.now_ms()
        if link.connection is not None and not is_preferred and now < link.preferred_until_ms:
            # If each side kept the connection that it got last, each might close the one that the other has kept.
            connection.close(_DUPLICATE, tell=True)
            await connection.run()
            return
        self._take_down(link, link.connection, _REPLACED)
        link.preferred_until_ms = now + _SAME_MOMENT_MS if is_preferred else now
        # The counters of a link cover all its connections.
        connection.outbox.statistics = link.statistics
        link.connection = connection
        self._addresses.greet(connection)
        self._mark_up(link)
        try:
            # The previous connection is closed, so the node gets the frames of a peer from one connection at a time.
            await connection.run(
                None if self._handler is None else partial(self._handler.on_frames, link.name),
                partial(self._addresses.on_records, link.name),
            )
        finally:
            self._take_down(link, connection, _STOPPED)

    def _mark_up(self, link: "_Link") -> None:
        link.down, link.has_waited = anyio.Event(), False
        link.statistics.connected, link.statistics.refused = True, False
        link.statistics.connects += 1
        if self._handler is not None:
            self._handler.on_peer_up(link.name)

    def _take_down(self, link: "_Link", connection: FramedConnection | None, reason: str) -> None:
        """Close a peer's current connection and notify the node.

        Nothing happens if `connection` has already been replaced.
        """
        if connection is None or link.connection is not connection:
            return
        connection.close(reason)
        link.connection = None
        link.down.set()
        link.statistics.connected = False
        link.statistics.last_reason = connection.reason or reason
        if self._handler is not None:
            self._handler.on_peer_down(link.name, link.statistics.last_reason)


class _Link:
    """The current connection and the traffic statistics for one peer."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.statistics = LinkStatistics()
        self.connection: FramedConnection | None = None
        self.down = anyio.Event()
        """Set when the current connection ends."""
        self.has_waited = False
        """Whether this node has already waited for the peer to dial first since the last connection."""
        self.preferred_until_ms = 0
        self.dialling: anyio.CancelScope | None = None

    def end(self, reason: str) -> None:
        """Stop dialling the peer and close the connection.

        Queued messages are sent first, because the peer may need them to finish the epoch.
        """
        if self.connection is not None:
            self.connection.close(reason, tell=True, finish=True)
        if self.dialling is not None:
            self.dialling.cancel()
