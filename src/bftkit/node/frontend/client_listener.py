"""The port that clients and operators connect to.

Each connection has its own bounded outbox.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from time import perf_counter, thread_time
from typing import Final, Protocol

import anyio
import msgspec
from anyio import TASK_STATUS_IGNORED
from anyio.abc import TaskStatus

from bftkit.app.execution.requests import Reason
from bftkit.client.admin_messages import ADMIN_REQUESTS, AdminRequest, AdminResponse
from bftkit.core.authority import Grant
from bftkit.core.channel import CLIENTS
from bftkit.core.fair_share import Usage, authority_of
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.config.node_schema import MAX_CLIENTS
from bftkit.host.network.addresses.exchange import AddressExchange
from bftkit.host.network.authenticator import Authenticator, HelloFactory
from bftkit.host.network.connection import FramedConnection, NetworkTuning
from bftkit.host.network.credentials import CredentialFiles
from bftkit.host.network.listener import Listener, OnRefused, Refusals, host_and_port
from bftkit.host.network.quotas import OWN_SHARE, SHARE, InputQuota, blocked_s
from bftkit.node.monitoring.client_costs import PERIOD_MS, ClientCosts
from bftkit.node.safety.data_dir import client_limit
from bftkit.protocol.wire.framing import Frame, FrameType, message_header
from bftkit.protocol.wire.handshake import REVOKED, PeerIdentity, peer_trust_problem, revocation_problem
from bftkit.protocol.wire.permissions import ALLOWED, SenderRole, denial
from bftkit.protocol.wire.pieces import PIECE_PAYLOAD_BYTES, pieces_of

CLIENT_ROLES: Final = frozenset({"client", "admin", "observer"})
"""Certificate roles that may connect to the client port."""
MAX_OPERATOR_CONNECTIONS: Final = 64
"""Maximum number of connections per operator.

Operator connections do not count towards the client limit. All operators together may have twice as many.
"""
MAX_OBSERVER_CONNECTIONS: Final = 4
"""Maximum number of connections per observer.

Several are allowed because an observer may reconnect before its old connection has closed.
"""
CLIENT_BACKLOG_BYTES: Final = 16 * 1024 * 1024
"""Outbox size at which the node stops reading a client's requests."""
CLIENT_UNREAD_BYTES: Final = 64 * 1024 * 1024
"""Outbox size at which the node drops replies to a client.

The client retries the requests whose replies were dropped.
"""
CLIENT_OUTBOX_BYTES: Final = 1024 * 1024 * 1024
"""Default capacity of a client's outbox, and the limit for the outboxes of all clients together.

The capacity exceeds `CLIENT_UNREAD_BYTES` plus the largest possible reply.
"""
UNREAD_STEP_BYTES: Final = 256 * 1024
"""Growth of one outbox after which the total size of all outboxes is checked."""
EXPIRY_CHECK_S: Final = 10.0
"""Interval at which connections with expired certificates are closed."""

_SENDER_ROLES: Final = {
    "client": SenderRole.CLIENT,
    "admin": SenderRole.OPERATOR,
    "observer": SenderRole.OBSERVER,
    "peer": SenderRole.MEMBER,
}


class ClientConnection:
    """A connection from a client or operator.

    Instances are compared by identity because one client may have several connections.
    """

    __slots__ = (
        "__weakref__",
        "_connection",
        "_on_backlog",
        "address",
        "authority",
        "costs",
        "grant",
        "holder",
        "name",
        "peer",
        "public_key",
        "quota",
        "role",
        "sender_role",
    )

    def __init__(
        self,
        connection: FramedConnection,
        on_backlog: Callable[[], None] = lambda: None,
        costs: ClientCosts | None = None,
        quota: InputQuota | None = None,
        *,
        is_foreign: bool = False,
    ) -> None:
        """Wrap a connection.

        `on_backlog` is called whenever its outbox has grown by `UNREAD_STEP_BYTES`. `is_foreign` is true if another
        organization than the node's has issued its certificate.
        """
        self._connection = connection
        self._on_backlog = on_backlog
        self.costs: ClientCosts = costs or ClientCosts()
        self.quota: InputQuota = quota or InputQuota(SystemClock())
        """The quota of the client's party. It limits the input only if it was passed to the constructor."""
        if quota is not None:
            connection.use_quota(quota, self.charge)
        self.role: str = connection.peer.role
        """The role of the remote side.

        The role is "client", "admin" or "observer" for incoming connections, and "peer" for a member that an observer
        has dialled.
        """
        self.name: str = connection.peer.name
        """The name in the client's certificate.

        Without TLS, the name is unverified.
        """
        self.authority: str = "" if connection.peer.grant is None else connection.peer.grant.authority
        """The authority that issued the client's certificate, or an empty string without TLS."""
        self.holder: bytes = connection.peer.holder.encode()
        """The client's name including its authority, which the member uses to identify the client."""
        self.grant: Grant | None = connection.peer.grant
        """The grant in the certificate, or None on an insecure port."""
        self.sender_role: SenderRole = _SENDER_ROLES[self.role]
        """The role used for authorization.

        Without TLS, a client gets read-only access because its claimed role cannot be verified.
        """
        if self.role == "client" and (connection.peer.is_reader or self.grant is None):
            self.sender_role = SenderRole.READER
        elif self.role == "admin" and is_foreign:
            self.sender_role = SenderRole.FOREIGN_OPERATOR
        self.peer: PeerIdentity = connection.peer
        """The authenticated identity, including the grant."""
        self.public_key: bytes = connection.peer.public_key
        """The public key that the client authenticated with."""
        self.address: str = connection.address
        """The client's network address, for log lines."""

    @property
    def reason(self) -> str | None:
        """The reason why the connection was closed, or None if it is still open."""
        return self._connection.reason

    @property
    def unread_bytes(self) -> int:
        """The size of the replies in the outbox."""
        return self._connection.outbox.waiting_bytes

    @property
    def is_backlogged(self) -> bool:
        """Whether the client has so many unread replies that the node applies backpressure."""
        return self._connection.outbox.waiting_bytes >= CLIENT_BACKLOG_BYTES

    def charge(self, cpu_s: float, elapsed_s: float) -> None:
        """Charge a piece of work to the client's quota, and add its CPU time to the client's costs."""
        self.quota.time.charge(blocked_s(cpu_s, elapsed_s))
        self.costs.current[self.holder].seconds += cpu_s

    def meter(self, work: Callable[[], None]) -> None:
        """Call `work`, and charge its time to the client."""
        began_cpu, began = thread_time(), perf_counter()
        work()
        self.charge(thread_time() - began_cpu, perf_counter() - began)

    def authorized_requests(self, frames: Iterable[Frame]) -> Iterator[AdminRequest]:
        """Decode ADMIN frames and yield the requests that this connection's role may send.

        Unauthorized requests are answered with a refusal.

        Raises:
            MalformedMessage: A frame does not hold a request.
        """
        for frame in frames:
            request = ADMIN_REQUESTS.decode(frame.payload)
            if (asked := (self.sender_role, type(request.operation).__name__)) in ALLOWED:
                yield request
            else:
                self.costs.current[self.holder].refusals += 1
                refusal = AdminResponse(request.id, refusal=Reason.invalid(denial(*asked)))
                self.send([reply_frame(FrameType.ADMIN_REPLY, refusal)])

    async def wait_for_reader(self) -> None:
        """Wait until the client's unread replies fall below the backlog limit.

        The connection is closed if the client reads nothing for `write_timeout_ms`.
        """
        await self._connection.wait_until_below(CLIENT_BACKLOG_BYTES)

    def send(self, buffers: Sequence[bytes | memoryview]) -> bool:
        """Queue replies without blocking.

        Each buffer holds one complete message with its header and must not be modified afterwards.

        Returns:
            False if any reply was dropped because the outbox is too full, and True otherwise.
        """
        connection = self._connection
        unread, size = connection.outbox.waiting_bytes, sum(map(len, buffers))
        if unread < CLIENT_UNREAD_BYTES and size <= PIECE_PAYLOAD_BYTES:
            is_queued = connection.send(buffers, CLIENTS) or self._give_up()
        else:
            is_queued = all(self.unread_bytes < CLIENT_UNREAD_BYTES and self.notify(each) for each in buffers)
        if unread % UNREAD_STEP_BYTES + size >= UNREAD_STEP_BYTES:
            self._on_backlog()
        return is_queued

    def notify(self, message: bytes | memoryview) -> bool:
        """Queue a message regardless of the client's backlog.

        Returns:
            True if the message was queued, or False if the connection is closed.
        """
        # Queue each piece separately, so that the event loop can do other work between writes.
        return all(self._connection.send(piece, CLIENTS) for piece in pieces_of(message)) or self._give_up()

    def notify_while_blocked(self, message: bytes) -> None:
        """Write a short message from another thread (see `FramedConnection.send_while_blocked`)."""
        self._connection.send_while_blocked(message)

    def _give_up(self) -> bool:
        self._connection.close("the client is reading replies too slowly", tell=True)
        return False

    def pause_reading(self) -> None:
        """Stop delivering frames from this connection until `resume_reading` is called.

        Pausing a connection that is already paused has no effect.
        """
        self._connection.pause_reading()

    def resume_reading(self) -> None:
        """Resume delivering frames if paused.

        No frames are delivered during this call.
        """
        self._connection.resume_reading()

    def close(self, reason: str, key: str = "") -> None:
        """Send the client a reason and close the connection.

        Any frames that have not been sent yet are discarded.
        """
        self._connection.close(reason, tell=True, key=key)


class ClientHandler(Protocol):
    """The interface that receives connection events and frames from the client listener."""

    def take_frames(self, connection: ClientConnection, frames: list[Frame], /) -> None:
        """Handle frames in the order in which the client sent them.

        The event loop may call this method outside any task. If the method raises `WireError`, the listener closes the
        connection. Any other error propagates from `ClientListener.run`.
        """
        ...

    def connect(self, connection: ClientConnection, /) -> None:
        """Handle a new, authenticated connection."""
        ...

    def disconnect(self, connection: ClientConnection, /) -> None:
        """Handle a closed connection.

        This method is called exactly once for each call to `connect`.
        """
        ...


class ClientListener:
    """Accepts connections from clients and operators."""

    def __init__(
        self,
        hello: HelloFactory,
        listen_address: str,
        members: Mapping[str, bytes],
        *,
        credentials: CredentialFiles | None,
        addresses: AddressExchange | None = None,
        tuning: NetworkTuning | None = None,
        max_connections: int = MAX_CLIENTS,
        clock: Clock | None = None,
    ) -> None:
        """Initialize a listener for a "host:port" address.

        `hello` identifies this replica in handshakes.

        Without `credentials`, TLS is disabled and client names are not verified; this is meant for tests and the
        `insecure` setting. New clients receive the address records in `addresses`.
        """
        self.refusals: Refusals = Refusals()
        """The most recently refused connections."""
        self.connections: list[ClientConnection] = []
        """The open connections."""
        tuning = tuning or NetworkTuning(outbox_bytes=CLIENT_OUTBOX_BYTES)
        self._revoked: frozenset[bytes] = frozenset()
        self._endpoint = Authenticator(
            lambda: msgspec.structs.replace(hello(), revoked=self._revoked),
            members,
            credentials=credentials,
            accepted_roles=CLIENT_ROLES,
            tuning=tuning,
            clock=clock,
        )
        self._listener = Listener(listen_address, self._endpoint, self.refusals, reads_claims=True)
        self._addresses = addresses
        self._max_connections = client_limit(max_connections)
        self._limit = "runtime.max_clients" if self._max_connections == max_connections else "the limit of open files"
        self._counted: dict[ClientConnection, None] = {}
        """The connections that count towards the limits, oldest first."""
        self._usage = {role: Usage() for role in CLIENT_ROLES}
        self._quotas: dict[bytes, InputQuota] = {}
        """The quota of each party: another organization, a client of the own one, or all clients without TLS."""
        self.costs: ClientCosts = ClientCosts()
        self._announcements: dict[int, bytes] = {}

    @property
    def address(self) -> str:
        """The listening address as "host:port".

        Port 0 is replaced by the assigned port once the socket is bound.
        """
        return self._listener.address

    @property
    def is_open(self) -> bool:
        """Whether the port is listening.

        This is false until the configured host name or address becomes available.
        """
        return self._listener.is_open

    @property
    def listener(self) -> Listener:
        """The underlying network listener."""
        return self._listener

    async def run(
        self,
        handler: ClientHandler,
        on_refused: OnRefused,
        observers: ClientHandler | None = None,
        *,
        task_status: TaskStatus[None] = TASK_STATUS_IGNORED,
    ) -> None:
        """Accept and serve connections until cancelled.

        The task reports that it has started once clients can connect. Connections from observers go to the `observers`
        handler, or are refused if that handler is None.

        Raises:
            ConfigurationError: The address is in use.
        """
        await self._listener.open()
        task_status.started()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._close_expired)
            tasks.start_soon(self._rank_clients)
            await self._listener.run(partial(self._serve, handler, observers, on_refused), on_refused)

    async def _close_expired(self) -> None:
        """Keep closing the connections whose grants have expired, because an expired grant cannot be revoked."""
        while True:
            await anyio.sleep(EXPIRY_CHECK_S)
            now_ms = 1_000 * SystemClock().wall_time().timestamp()  # the clock of the TLS handshake
            for client in self.connections:
                if client.grant is not None and client.grant.expires_ms < now_ms:
                    client.close(f"the certificate of {client.grant.holder} has expired")

    async def _rank_clients(self) -> None:
        while True:
            await anyio.sleep(PERIOD_MS / 1_000)
            if self.costs.current:
                self.costs.end_period(self._endpoint.hello().name, self._endpoint.clock.now_ms())

    def broadcast(self, news: AdminResponse) -> None:
        """Send an unsolicited notification, such as a new epoch, to all connections except observers."""
        frame = reply_frame(FrameType.ADMIN_REPLY, news)
        for connection in self.connections:
            if connection.role != "observer":
                connection.notify(frame)

    def broadcast_while_blocked(self, news: AdminResponse) -> None:
        """Like `broadcast`, but from another thread (see `FramedConnection.send_while_blocked`)."""
        frame = reply_frame(FrameType.ADMIN_REPLY, news)
        for connection in self.connections:
            if connection.role != "observer":
                connection.notify_while_blocked(frame)

    def announce(self, news: AdminResponse) -> None:
        """Broadcast a notification to current and future clients.

        New clients receive the notification until a later announcement with the same ID replaces it.
        """
        self._announcements[news.id] = reply_frame(FrameType.ADMIN_REPLY, news)
        self.broadcast(news)

    def close_untrusted(self) -> None:
        """Close the connections whose certificates come from a key that the current epoch does not list."""
        local = self._endpoint.hello()
        for client in self.connections:
            if problem := peer_trust_problem(local, client.peer):
                client.close(problem)

    def use_credentials(self, credentials: CredentialFiles) -> None:
        """Use renewed certificates for new connections."""
        self._endpoint.use_credentials(credentials)

    def use_revoked(self, revoked: frozenset[bytes]) -> None:
        """Refuse the grants with these digests, and close their connections."""
        added, self._revoked = revoked - self._revoked, revoked
        for client in self.connections:
            if problem := revocation_problem(added, client.grant):
                client.close(problem, REVOKED)

    async def _serve(
        self,
        handler: ClientHandler,
        observers: ClientHandler | None,
        on_refused: OnRefused,
        connection: FramedConnection,
    ) -> None:
        party = b"" if connection.peer.grant is None else connection.peer.holder.encode()
        if is_foreign := self._endpoint.is_foreign(authority_of(party)):
            party = authority_of(party)
        if party not in self._quotas:
            self._quotas[party] = InputQuota(SystemClock(), SHARE if is_foreign else OWN_SHARE)
        client = ClientConnection(
            connection, self._limit_unread, self.costs, self._quotas[party], is_foreign=is_foreign
        )
        # The grant may have become invalid during the handshake.
        fault = revocation_problem(self._revoked, client.grant)
        if is_observer := client.role == "observer":
            handler, fault = (
                (handler, "this node does not serve observers") if observers is None else (observers, fault)
            )
        fault = fault or peer_trust_problem(self._endpoint.hello(), client.peer) or self._make_room(client)
        if fault is not None:
            host = host_and_port(connection.address)[0]
            self.refusals.note(host, fault)
            self.costs.current[client.holder].refusals += 1
            on_refused(host, fault)
            # `run` only sends the reason now, and closes the stream.
            connection.close(fault, tell=True)
            await connection.run()
            return
        if self._addresses is not None and not is_observer:
            self._addresses.greet(connection)
        self.connections.append(client)
        self.costs.note_key(client.public_key, client.holder)
        self._counted[client] = None
        self._usage[client.role].add(client.holder)
        handler.connect(client)
        if self._announcements and not is_observer:
            client.send(list(self._announcements.values()))
        try:
            await connection.run(partial(handler.take_frames, client))
        finally:
            self.connections.remove(client)
            if connection.has_misbehaved:
                self.costs.current[client.holder].refusals += 1
            self._uncount(client)
            handler.disconnect(client)

    def _uncount(self, client: ClientConnection) -> None:
        if client in self._counted:
            del self._counted[client]
            self._usage[client.role].add(client.holder, -1)

    def _limit_unread(self) -> None:
        """Close connections of the busiest authority's busiest holder while the outboxes exceed their total limit."""
        unread = {each: size for each in self._counted if (size := each.unread_bytes)}
        usage = Usage()
        for client, size in unread.items():
            usage.add(client.holder, size)
        while usage.total > CLIENT_OUTBOX_BYTES:
            holder = usage.busiest()
            slowest = max((each for each in unread if each.holder == holder), key=unread.__getitem__)
            usage.add(slowest.holder, -unread.pop(slowest))
            slowest.close("the client is reading replies too slowly")
            self.costs.current[slowest.holder].refusals += 1
            self._uncount(slowest)

    def _make_room(self, client: ClientConnection) -> str | None:
        """Enforce the connection limits for a new client.

        If the port is full, a busier holder loses its newest connection to make room (see `Usage.displaced_by`).

        Returns:
            The reason for refusing `client`, or None if the client is accepted.
        """
        usage, most = self._usage[client.role], self._max_connections
        problem = f"more than {most} clients, the maximum set by {self._limit}"
        if client.role != "client":
            limit = MAX_OPERATOR_CONNECTIONS if client.role == "admin" else MAX_OBSERVER_CONNECTIONS
            if usage.by_holder[client.holder] >= limit:
                return f"{client.name} has reached its limit of {limit} connections"
            if client.role == "observer":  # `GossipServer` limits their total
                return None
            most, problem = 2 * limit, f"more than {2 * limit} connections of operators"
        if usage.total < most:
            return None
        if (holder := usage.displaced_by(client.holder)) is None:
            return problem
        newest = next(each for each in reversed(self._counted) if (each.role, each.holder) == (client.role, holder))
        newest.close(problem)
        self.costs.current[holder].refusals += 1
        self._uncount(newest)
        return None


def reply_frame(kind: FrameType, message: msgspec.Struct) -> bytes:
    """Encode a client-bound message and prepend the message header."""
    payload = msgspec.msgpack.encode(message)
    return message_header(kind, len(payload)) + payload
