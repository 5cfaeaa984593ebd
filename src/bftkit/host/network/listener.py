"""Accept connections on a port, limit pending handshakes, and record connection failures."""

import errno
import logging
import socket
from collections import Counter, OrderedDict, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from operator import attrgetter
from typing import Any, Final, NamedTuple

import anyio
import msgspec
from anyio.abc import SocketAttribute, SocketListener, SocketStream, TaskGroup

from bftkit.errors import ConfigurationError, HandshakeRefused, TemporaryProblem
from bftkit.host.clock import Clock, SystemClock
from bftkit.host.config.hosts import for_resolver
from bftkit.host.embedding.forks import close_in_children, forget
from bftkit.host.log_lines import log_event
from bftkit.host.network.authenticator import ADDRESSES_KEPT, HANDSHAKE_BYTES, Authenticator, NoHandshake
from bftkit.host.network.claim import CLAIM_WITHIN_BYTES, NO_ROOM_ALERT, Claim, claim_in
from bftkit.host.network.connection import FramedConnection, NetworkTuning, loss_reason
from bftkit.host.network.quotas import SHARE, TimeQuota
from bftkit.host.network.ticket import HandshakeTicket
from bftkit.host.platform import HAS_DEFERRED_ACCEPT

_LOGGER = logging.getLogger("bftkit.node")

ADDRESS_POLL_S: Final = 0.5
"""Seconds between attempts to bind an address that is not yet assigned to this machine."""
REFUSALS_KEPT: Final = 64
"""Maximum number of distinct refusals to keep."""
FAILURE_PAUSE_MS: Final = 250
"""Delay charged to an address per failed handshake.

Eight such delays must fit in half the handshake timeout.
"""
FREE_FAILURES: Final = 20
"""Burst of failed handshakes that an address is allowed before its connections are delayed."""
SUSPECT_MS: Final = 10_000
"""How long an address stays deprioritized after its accumulated delay has elapsed."""
ATTEMPT_PAUSE_MS: Final = 50
"""Milliseconds charged to the rate limit of a connection's `Rank` on admission.

The charge is refunded if the connection authenticates.
"""
FREE_ATTEMPTS: Final = 128
"""Burst size of the rate limit for each `Rank`, in connections.

The value exceeds the number of handshake slots.
"""
HANDSHAKE_S: Final = 0.0025
"""Estimated cost of a successful handshake, which limits another organization to 100 handshakes per second."""
REFUSED_CLAIM_MS: Final = 600_000
"""How long a refused role claim is remembered, unless a connection with the same claim authenticates."""
REFUSED_CLAIMS_KEPT: Final = 4_096
"""Maximum number of refused role claims that are remembered per port."""
TICKET_SLOTS: Final = 2
"""Maximum number of pending handshakes that one ticket adds to the limits of its holder's address."""
ROUND_CONNECTIONS: Final = 128
"""Maximum number of connections accepted per round while handshakes are failing."""
ROUND_PAUSE_S: Final = 0.02
"""Seconds between accept rounds.

The pause is short enough to drain Linux's backlog of 4,096 connections in under a second.
"""
_THIS_MACHINE: Final = frozenset({"127.0.0.1", "::1", "::ffff:127.0.0.1"})
_ACCEPT_PAUSE_S: Final = 0.1
_LAST_PORT: Final = 65_535


OnRefused = Callable[[str, str], None]
"""Callback that receives the remote address and the reason when either side refuses a handshake."""


class AddressMissing(TemporaryProblem):
    """Raised when a listen address does not resolve or is not assigned to this machine."""


class ConnectionRefusal(msgspec.Struct):
    """A record of a failed inbound or outbound connection attempt."""

    address: str
    """The remote host, or the address that was dialled."""
    reason: str
    """Why the connection failed."""
    count: int = 1
    """Number of identical failures."""


class Refusals:
    """Recent connection failures, kept for status reports and logs.

    Identical failures share one entry.
    """

    def __init__(self) -> None:
        self._kept: OrderedDict[tuple[str, str], ConnectionRefusal] = OrderedDict()
        self.total: int = 0
        """Total number of failures."""

    def note(self, address: str, reason: str) -> None:
        """Record a failure."""
        self.total += 1
        refusal = self._kept.get((address, reason))
        if refusal is not None:
            refusal.count += 1
            self._kept.move_to_end((address, reason))
            return
        self._kept[address, reason] = ConnectionRefusal(address, reason)
        if len(self._kept) > REFUSALS_KEPT:
            self._kept.popitem(last=False)

    def latest(self) -> list[ConnectionRefusal]:
        """Return the recorded failures, oldest first."""
        return list(self._kept.values())


class Rank(NamedTuple):
    """The priority of an unauthenticated connection.

    A higher rank takes precedence.
    """

    is_known: bool
    """Whether the remote address belongs to a member or has authenticated before."""
    is_promising: bool
    """Whether the connection had sent data when accepted, and its address has no recent failures."""


class HandshakeSlot(NamedTuple):
    """A reservation for one pending handshake."""

    host: str
    rank: Rank
    turn: int
    """Monotonic time, in milliseconds, at which the handshake may begin."""
    scope: anyio.CancelScope
    """The cancel scope that is cancelled when the connection is evicted."""
    authority: bytes
    """The authority that last authenticated from the address, if any."""


class UnauthenticatedConnections:
    """A pool of slots for pending handshakes, limited in total, per rank and per address.

    Each rank has a rate limit for connections that fail to authenticate. This bounds the work regardless of the number
    of addresses, and a flood exhausts only its own rank's limit. Known addresses have separate limits for each
    authority, and the authority with the most slots gives way to the others.

    Each failed handshake adds to a delay that new connections from the same address must wait out. Refusing them
    instead would lock out correct members and clients at that address, because an attacker retries faster. A waiting
    connection keeps its slot, so the number of slots bounds the delay.
    """

    def __init__(
        self, tuning: NetworkTuning, clock: Clock | None = None, exempt: frozenset[str] = _THIS_MACHINE
    ) -> None:
        """Create a pool.

        The per-address limit does not apply to `exempt` addresses.
        """
        self._tuning = tuning
        self._exempt = exempt
        self._clock = clock or SystemClock()
        self._slots: list[HandshakeSlot] = []
        self._paid_at: OrderedDict[str, int] = OrderedDict()
        """The time at which each address's accumulated delay elapses.

        The address that failed least recently comes first.
        """
        self._rank_paid_at = Counter[tuple[Rank, bytes]]()
        """The time at which the rate limit for each `Rank` and authority is fully replenished."""

    def __len__(self) -> int:
        return len(self._slots)

    def admit(
        self,
        host: str,
        *,
        is_known: bool = False,
        has_sent: bool = False,
        authority: bytes = b"",
        is_foreign: bool = False,
    ) -> HandshakeSlot:
        """Reserve a handshake slot for a new connection.

        The caller must `release` the slot. `is_foreign` is true if `authority` belongs to another organization.

        If the pool is full, the oldest connection of the lowest rank is evicted. A connection of equal rank is evicted
        only after `unauthenticated_grace_ms`. An attacker therefore cannot lock out members by holding connections
        open. A connection that is not delayed may also evict the last delayed connection.

        Raises:
            HandshakeRefused: No slot is available, or the rank's rate limit is exceeded.
        """
        now = self._clock.now_ms()
        rank = Rank(is_known, has_sent and not self.has_failed(host))
        if self._rank_paid_at[rank, authority] - now >= FREE_ATTEMPTS * ATTEMPT_PAUSE_MS:
            raise HandshakeRefused("too many connections recently failed to authenticate")
        hosts = [slot.host for slot in self._slots]
        # All nodes and clients on one machine share a loopback address.
        if host not in self._exempt and hosts.count(host) >= self._tuning.max_unauthenticated_per_address:
            raise HandshakeRefused("too many unauthenticated connections from this address")
        # Known addresses outrank new ones, so an organization that held every slot would lock out all new addresses.
        held = sum(slot.authority == authority for slot in self._slots) if is_foreign else 0
        if held >= SHARE * self._tuning.max_unauthenticated:
            raise HandshakeRefused("too many unauthenticated connections from the addresses of this authority")
        turn = max(now, self._paid_at.get(host, now) - FREE_FAILURES * FAILURE_PAUSE_MS)
        if len(self._slots) >= self._tuning.max_unauthenticated:
            self._make_room(now, rank, authority, must_wait=turn > now)
        self._rank_paid_at[rank, authority] = max(now, self._rank_paid_at[rank, authority]) + ATTEMPT_PAUSE_MS
        self._slots.append(slot := HandshakeSlot(host, rank, turn, anyio.CancelScope(), authority))
        return slot

    def has_failed(self, host: str) -> bool:
        """Return whether handshakes from an address have failed recently."""
        return host in self._paid_at and self._clock.now_ms() < self._paid_at[host] + SUSPECT_MS

    def _make_room(self, now: int, rank: Rank, authority: bytes, *, must_wait: bool) -> None:
        # The grace period starts after the delay; otherwise a flood would evict every waiting connection.
        leaving = min(self._slots, key=attrgetter("rank", "turn"))
        slots = Counter(slot.authority for slot in self._slots)
        ((busiest, most),) = slots.most_common(1)
        if rank.is_known and leaving.rank.is_known and most > slots[authority] + 1:
            leaving = min((slot for slot in self._slots if slot.authority == busiest), key=attrgetter("rank", "turn"))
        elif (leaving.rank, leaving.turn) > (rank, now - self._tuning.unauthenticated_grace_ms):
            leaving = max(self._slots, key=attrgetter("turn"))
            if must_wait or leaving.turn <= now or leaving.rank > rank:
                raise HandshakeRefused("too many unauthenticated connections")
        # The cancelled task will call `release` later, but its slot is needed now.
        leaving.scope.cancel()
        self._slots.remove(leaving)

    async def wait_for_turn(self, slot: HandshakeSlot) -> None:
        """Wait until a connection's handshake may begin.

        Raises:
            HandshakeRefused: The required delay exceeds half the handshake timeout.
        """
        wait_ms, longest_ms = slot.turn - self._clock.now_ms(), self._tuning.handshake_timeout_ms // 2
        if wait_ms > 0:
            # Wait even before refusing, or the other side would retry immediately.
            await anyio.sleep(min(wait_ms, longest_ms) / 1_000)
        if wait_ms > longest_ms:
            raise HandshakeRefused("too many failed handshakes from this address")

    def charge(self, host: str) -> None:
        """Increase an address's delay after a failed handshake."""
        now = self._clock.now_ms()
        self._paid_at[host] = max(now, self._paid_at.pop(host, now)) + FAILURE_PAUSE_MS
        if len(self._paid_at) > ADDRESSES_KEPT:
            self._paid_at.popitem(last=False)

    def release(self, slot: HandshakeSlot, *, is_authenticated: bool = False) -> None:
        """Free the slot of a connection that is authenticated or closed."""
        if slot in self._slots:
            self._slots.remove(slot)
        if is_authenticated:
            self._rank_paid_at[slot.rank, slot.authority] -= ATTEMPT_PAUSE_MS
        elif slot.rank.is_promising and not self.has_failed(slot.host):
            # The connection was reset before it was read. Unless charged, one address could exhaust its rank's limit.
            self.charge(slot.host)


class HandshakePools:
    """Assigns incoming connections to one of three handshake pools, based on the role that they claim.

    Each pool has its own slots and rate limits.

    Operators, workers and repeatedly failing workers may share an address, so operators and workers each have their own
    pool. Connections with no claim or a previously refused claim use the common pool. An attacker can claim any role,
    and so can consume at most the limits of all three pools.

    A fourth pool is for connections with a ticket, which an outsider cannot create.
    """

    def __init__(self, tuning: NetworkTuning, clock: Clock) -> None:
        self.common: UnauthenticatedConnections = UnauthenticatedConnections(tuning, clock)
        """The pool for connections without a usable role claim, including all connections to the peer port."""
        self._operators = UnauthenticatedConnections(tuning, clock)
        # If a fleet of workers could take every slot, it would evict its own handshakes and be penalized for them.
        self._workers = UnauthenticatedConnections(tuning, clock, exempt=frozenset())
        for_tickets = msgspec.structs.replace(tuning, max_unauthenticated_per_address=TICKET_SLOTS)
        self.ticketed: UnauthenticatedConnections = UnauthenticatedConnections(for_tickets, clock)
        """The pool for connections with a ticket, in which the ticket takes the place of the address."""
        self._clock = clock
        self._refused_until: OrderedDict[tuple[str, Claim], int] = OrderedDict()
        """Expiry time of each refused role claim, oldest first.

        The key includes the address, so that an attacker who copies a claim cannot harm other hosts.
        """

    def choose(self, host: str, claim: Claim | None) -> UnauthenticatedConnections:
        """Return the pool for a new connection."""
        now = self._clock.now_ms()
        if claim is None or now < self._refused_until.get((host, claim), now):
            return self.common
        return self._operators if claim.is_operator else self._workers

    def reserve(
        self,
        host: str,
        claim: Claim | None,
        sent: bytes,
        *,
        known_hosts: Mapping[str, bytes],
        ticket_in: Callable[[bytes], HandshakeTicket | None],
        is_foreign: Callable[[bytes], bool] = lambda authority: False,
    ) -> tuple[UnauthenticatedConnections, HandshakeSlot]:
        """Reserve a slot for a connection's address or for its ticket, or raise `HandshakeRefused`.

        The ticket comes first if the address is new or has failed, because a flood could evict or delay such a slot.
        """
        pool, is_known, authority = self.choose(host, claim), host in known_hosts, known_hosts.get(host, b"")
        by_address = partial(
            pool.admit,
            host,
            is_known=is_known,
            has_sent=bool(sent),
            authority=authority,
            is_foreign=is_foreign(authority),
        )
        if is_known and not pool.has_failed(host):
            with suppress(HandshakeRefused):
                return pool, by_address()
        if (ticket := ticket_in(sent)) is not None:
            issuer = ticket.authority
            with suppress(HandshakeRefused):
                return self.ticketed, self.ticketed.admit(
                    ticket.account, is_known=True, has_sent=True, authority=issuer, is_foreign=is_foreign(issuer)
                )
        return pool, by_address()

    def on_refused(self, host: str, claim: Claim | None) -> None:
        """Record that a handshake with this role claim was refused.

        Timeouts and lost connections do not count as refusals.
        """
        if claim is not None:
            self._refused_until.pop((host, claim), None)
            self._refused_until[host, claim] = self._clock.now_ms() + REFUSED_CLAIM_MS
            if len(self._refused_until) > REFUSED_CLAIMS_KEPT:
                self._refused_until.popitem(last=False)

    def on_authenticated(self, host: str, claim: Claim | None) -> None:
        """Clear the refusal of a role claim, so that connections with this claim use their role's pool again."""
        if claim is not None:
            self._refused_until.pop((host, claim), None)


class _Arrival(NamedTuple):
    """An accepted connection that holds a handshake slot."""

    accepted: socket.socket
    address: tuple[str, int]
    claim: Claim | None
    pool: UnauthenticatedConnections
    slot: HandshakeSlot


class Listener:
    """Listens on one port and serves each authenticated connection in a separate task."""

    def __init__(
        self, listen_address: str, endpoint: Authenticator, refusals: Refusals, *, reads_claims: bool = False
    ) -> None:
        """Create a listener for a "host:port" address.

        Port 0 selects a free port, and the host "*" selects all interfaces.

        Set `reads_claims` on the client port; see `HandshakePools`.
        """
        self._reads_claims = reads_claims
        self._listen_address = listen_address
        self._endpoint = endpoint
        self._refusals = refusals
        self._pools = HandshakePools(endpoint.tuning, endpoint.clock)
        self._quotas = defaultdict[bytes, TimeQuota](partial(TimeQuota, endpoint.clock))
        """The time for other organizations' handshakes, by the authority of the address. New addresses share one."""
        self._port = AsyncExitStack()
        self._listeners: Sequence[SocketListener] = ()
        self.address: str = listen_address
        """The listening address, which includes the actual port once bound."""

    async def open(self) -> None:
        """Start listening.

        If the host name or address is not available yet, `run` keeps retrying.

        Raises:
            ConfigurationError: The address cannot be used for another reason.
        """
        try:
            await self._bind()
        except AddressMissing as error:
            self._refusals.note(self._listen_address, str(error))
            text = (
                f"{error}; the node keeps trying. If the machine has moved, correct `address`; behind NAT, set `listen`"
            )
            log_event(_LOGGER, logging.WARNING, self._endpoint.hello().name, "waits_for_address", text)

    @property
    def is_open(self) -> bool:
        """Whether the port is bound and listening."""
        return bool(self._listeners)

    async def _bind(self) -> None:
        self._listeners = await self._port.enter_async_context(listening(self._listen_address))
        self.address = _address_text(self._listeners[0].extra(SocketAttribute.local_address))

    async def run(self, serve: Callable[[FramedConnection], Awaitable[None]], on_refused: OnRefused) -> None:
        """Accept connections until cancelled.

        `serve` takes ownership of each connection, and returns when the connection closes.
        """
        try:
            while not self.is_open:
                await anyio.sleep(ADDRESS_POLL_S)
                with suppress(AddressMissing):
                    await self._bind()
                    name = self._endpoint.hello().name
                    log_event(_LOGGER, logging.INFO, name, "listening", f"listening on {self.address}")
            async with anyio.create_task_group() as tasks:
                take = partial(self._admit, tasks, partial(self._authenticate, serve, on_refused))
                for listener in self._listeners:
                    tasks.start_soon(accept_all, listener, take, self._refusals)
        finally:
            await self._port.aclose()

    async def run_on_duplicates(self, serve: Callable[[FramedConnection], Awaitable[None]]) -> None:
        """Accept connections on duplicates of the listening sockets until cancelled.

        Another thread calls this method while the thread that executes `run` is blocked.
        """
        twin = Listener(self._listen_address, self._endpoint, Refusals(), reads_claims=self._reads_claims)
        for listener in self._listeners:
            duplicate = await SocketListener.from_socket(listener.extra(SocketAttribute.raw_socket).dup())
            twin._listeners = (*twin._listeners, await twin._port.enter_async_context(duplicate))
        if twin.is_open:
            await twin.run(serve, lambda address, reason: None)

    def _admit(
        self,
        tasks: TaskGroup,
        authenticate: Callable[[_Arrival], Coroutine[Any, Any, None]],
        accepted: socket.socket,
        address: tuple[str, int],
    ) -> None:
        """Start a connection's handshake, or reject the connection cheaply, before creating a task or stream."""
        host, sent, endpoint = address[0], first_bytes(accepted), self._endpoint
        claim = claim_in(sent) if self._reads_claims else None
        try:
            pool, slot = self._pools.reserve(
                host,
                claim,
                sent,
                known_hosts=endpoint.known_hosts,
                ticket_in=endpoint.ticket_in,
                is_foreign=self._has_quota,
            )
        except HandshakeRefused as refusal:
            self._refusals.note(host, str(refusal))
            if claim is not None:
                send_last(accepted, NO_ROOM_ALERT)
            accepted.close()
        else:
            tasks.start_soon(authenticate, _Arrival(accepted, address, claim, pool, slot))

    def _has_quota(self, authority: bytes) -> bool:
        return self._reads_claims and self._endpoint.is_foreign(authority)

    async def _authenticate(
        self,
        serve: Callable[[FramedConnection], Awaitable[None]],
        on_refused: OnRefused,
        arrival: _Arrival,
    ) -> None:
        accepted, remote, claim, pool, slot = arrival
        host, address = remote[0], _address_text(remote)
        charge = partial(pool.charge, slot.host)
        stream = connection = None
        try:
            with slot.scope:
                await pool.wait_for_turn(slot)
                if delay_s := self._quotas[slot.authority].delay_s:
                    await anyio.sleep(delay_s)
                stream = await stream_of(accepted)
                connection = await self._endpoint.authenticate(stream, address, initiator=False, on_failed=charge)
            # `admit` has cancelled the scope for a newer connection, and the scope does not pass on its own
            # cancellation.
            if connection is None:
                self._refusals.note(host, "evicted before authenticating, to make room for another")
        except HandshakeRefused as refusal:
            self._refusals.note(host, str(refusal))
            if not isinstance(refusal, NoHandshake):
                on_refused(host, str(refusal))
                # Without a stream, the address was refused for earlier failures, not because of this claim.
                if stream is not None:
                    self._pools.on_refused(host, claim)
        finally:
            pool.release(slot, is_authenticated=connection is not None)
            if stream is None:
                accepted.close()
        if connection is not None:
            self._pools.on_authenticated(host, claim)
            grant = connection.peer.grant
            if grant is not None and self._has_quota(grant.authority.encode()):
                self._quotas[slot.authority].charge(HANDSHAKE_S)
            await serve(connection)


@asynccontextmanager
async def listening(address: str) -> AsyncIterator[Sequence[SocketListener]]:
    """Listen on a "host:port" address while the context is open.

    The host "*" selects all interfaces. The sockets are closed in forked children.

    Raises:
        AddressMissing: The host name does not resolve, or the address is not assigned to this machine.
        ConfigurationError: The address cannot be used for another reason.
    """
    host, port = host_and_port(address)
    try:
        multi = await anyio.create_tcp_listener(local_host=None if host == "*" else host, local_port=port)
    except OSError as error:
        is_missing = isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL
        kind = AddressMissing if is_missing else TemporaryProblem
        raise kind(f"cannot listen on {address}: {error.strerror or error}") from error
    except UnicodeError as error:
        raise ConfigurationError(f"cannot listen on {address}: invalid host name") from error
    listeners = [listener for listener in multi.listeners if isinstance(listener, SocketListener)]
    files = [close_in_children(listener.extra(SocketAttribute.raw_socket).fileno()) for listener in listeners]
    try:
        if HAS_DEFERRED_ACCEPT:
            # Linux then holds a connection back until its first bytes have arrived, for about a second at most.
            for listener in listeners:
                listener.extra(SocketAttribute.raw_socket).setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
        yield listeners
    finally:
        # Without the shield, cancellation would interrupt the first `await` and leave the other ports open.
        with anyio.CancelScope(shield=True):
            for listener in listeners:
                await listener.aclose()
        for file in files:
            forget(file)


async def accept_all(
    listener: SocketListener,
    take: Callable[[socket.socket, tuple[str, int]], object],
    refusals: Refusals,
    at_once: int = 1,
) -> None:
    """Accept connections until cancelled, and pass each socket and its address to `take`.

    `take` is responsible for closing the socket.

    While handshakes are failing, connections are accepted in rounds. The delay between rounds bounds CPU time, and the
    round size keeps the kernel's backlog short so that members are not stuck behind a flood. Otherwise connections are
    accepted `at_once` at a time, so that handshakes finish and free their slots during a burst of clients.

    Errors do not end the loop: the client may have closed its connection already, or the process may be out of file
    descriptors. They are added to `refusals`.
    """
    # Bypass anyio's `accept`, which takes several event loop iterations and wraps every connection in a stream.
    port = socket.socket(fileno=listener.extra(SocketAttribute.raw_socket).fileno())
    try:
        port.setblocking(False)
        failures = refusals.total
        while True:
            await anyio.wait_readable(port)
            are_failing, failures = refusals.total > failures, refusals.total
            await anyio.sleep(ROUND_PAUSE_S if are_failing else 0)
            try:
                for _ in range(ROUND_CONNECTIONS if are_failing else at_once):
                    take(*port.accept())
            except (BlockingIOError, ConnectionAbortedError):
                pass  # the queue is empty, or one client has left
            except OSError as error:
                refusals.note(_address_text(port.getsockname()), f"cannot accept: {error.strerror}")
                # The connection stays in the backlog, so the loop would spin without a delay.
                await anyio.sleep(_ACCEPT_PAUSE_S)
    finally:
        port.detach()  # the listener closes the descriptor


def first_bytes(accepted: socket.socket) -> bytes:
    """Return the beginning of what a new connection has sent so far, without consuming it."""
    try:
        return accepted.recv(CLAIM_WITHIN_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return b""


def send_last(accepted: socket.socket, data: bytes) -> None:
    """Send a few bytes, without waiting, on a new connection that the caller is about to close."""
    with suppress(OSError):  # the client has left, or has sent nothing
        # Closing with unread bytes would reset the connection, and the data might be lost.
        accepted.recv(HANDSHAKE_BYTES, socket.MSG_DONTWAIT)
        accepted.send(data, socket.MSG_DONTWAIT)


async def stream_of(accepted: socket.socket) -> SocketStream:
    """Wrap an accepted socket in a stream that takes ownership of it.

    Raises:
        NoHandshake: The other side has reset the connection.
    """
    try:
        if accepted.family != socket.AF_UNIX:
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # A cancellation would leave open whether the event loop or the caller has to close the socket.
        with anyio.CancelScope(shield=True):
            stream = await SocketStream.from_socket(accepted)
    except (OSError, ValueError) as error:
        accepted.close()
        raise NoHandshake(f"{loss_reason(error)} during the handshake") from error
    return stream


def host_and_port(address: str) -> tuple[str, int]:
    """Split a "host:port" address into its host and port.

    An IPv6 host is written in brackets.

    Raises:
        ConfigurationError: The address is malformed.
    """
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > _LAST_PORT:
        raise ConfigurationError(f"invalid address {address!r}: expected host:port, such as 127.0.0.1:7000")
    return for_resolver(host), int(port)


def _address_text(address: object) -> str:
    """Format the address of a socket as "host:port"."""
    if not isinstance(address, tuple) or len(address) < 2:
        return str(address)
    host, port = address[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
