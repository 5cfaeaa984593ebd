"""Accept connections on a port, limit those that are not authenticated yet, and record why others were refused."""

import errno
import ipaddress
import logging
import socket
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import anyio
import msgspec
from anyio.abc import SocketAttribute, SocketListener, SocketStream

from bftkit.clock import Clock, SystemClock
from bftkit.embedding.forks import close_in_children, forget
from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.network.authenticator import Authenticator, NoHandshake
from bftkit.network.connection import FramedConnection, NetworkTuning, close_stream
from bftkit.observability.log_lines import log_event

_LOGGER = logging.getLogger("bftkit.node")

ADDRESS_POLL_S: Final = 0.5
"""Pause before a port is opened again whose address this machine does not have yet."""
REFUSALS_KEPT: Final = 64
"""Number of different refusals that are kept."""
FAILURE_PAUSE_MS: Final = 250
"""Debt of an address for a failed handshake. The eight that may wait must fit into half of their timeout."""
FREE_FAILURES: Final = 20
"""Number of handshakes from one address that may fail at once before its connections wait."""
ADDRESSES_KEPT: Final = 1_024
"""Number of addresses whose failed handshakes are counted."""
_ACCEPT_PAUSE_S: Final = 0.1
_LAST_PORT: Final = 65_535


OnRefused = Callable[[str, str], None]
"""Called with the address and the reason when either side has refused the other."""


class AddressMissing(ConfigurationError):
    """A port cannot be opened, because its host name does not resolve or this machine does not have its address."""


class ConnectionRefusal(msgspec.Struct):
    """A failure to connect, in either direction."""

    address: str
    """The remote host, or the address that was dialled."""
    reason: str
    """Why it failed."""
    count: int = 1
    """Number of equal failures."""


class Refusals:
    """The latest failures to connect, for the status and the log; equal ones are counted together."""

    def __init__(self) -> None:
        self._kept: OrderedDict[tuple[str, str], ConnectionRefusal] = OrderedDict()
        self.total: int = 0
        """Number of all failures so far."""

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
        """Return the kept failures, the latest last."""
        return list(self._kept.values())


class UnauthenticatedConnections:
    """The connections of one port that are not authenticated yet: limited in total and for each remote address.

    Failed handshakes put their address in debt, and a new connection waits until the debt before it is paid.
    To refuse it would lock out correct members and clients at that address, because a flood tries again sooner.
    A waiting connection keeps its place, so the number of places limits the debt.
    """

    def __init__(self, tuning: NetworkTuning, clock: Clock | None = None) -> None:
        self._tuning = tuning
        self._clock = clock or SystemClock()
        self._scopes: dict[anyio.CancelScope, tuple[str, int]] = {}
        """The address of each connection, and when its handshake may begin."""
        self._paid_at: OrderedDict[str, int] = OrderedDict()
        """When the failures of each address are paid for; the address that has failed last comes last."""

    def __len__(self) -> int:
        return len(self._scopes)

    def admit(self, host: str) -> anyio.CancelScope:
        """Return the cancel scope for the authentication of a new connection.

        If there are too many connections, the oldest one is cancelled, provided that it had `unauthenticated_grace_ms`
        to authenticate. So an attacker that holds many connections open cannot lock out the members. A connection
        that need not wait may also take the place of the last one that waits.

        Raises:
            HandshakeRefused: there is no room.
        """
        hosts = [other for other, _ in self._scopes.values()]
        # All nodes and clients on one machine share a loopback address.
        if not _is_loopback(host) and hosts.count(host) >= self._tuning.max_unauthenticated_per_address:
            raise HandshakeRefused("too many unauthenticated connections from this address")
        now = self._clock.now_ms()
        turn = max(now, self._paid_at.get(host, now) - FREE_FAILURES * FAILURE_PAUSE_MS)
        if len(self._scopes) >= self._tuning.max_unauthenticated:
            self._make_room(now, must_wait=turn > now)
        scope = anyio.CancelScope()
        self._scopes[scope] = host, turn
        return scope

    def _make_room(self, now: int, *, must_wait: bool) -> None:
        turns = {scope: turn for scope, (_, turn) in self._scopes.items()}
        # The grace period begins with the turn, or a flood would push out each connection while it waits.
        leaving = min(turns, key=turns.__getitem__)
        if now - turns[leaving] < self._tuning.unauthenticated_grace_ms:
            leaving = max(turns, key=turns.__getitem__)
            if must_wait or turns[leaving] <= now:
                raise HandshakeRefused("too many unauthenticated connections")
        # The cancelled task will call `release` later, but its place is needed now.
        leaving.cancel()
        del self._scopes[leaving]

    async def wait_for_turn(self, scope: anyio.CancelScope) -> None:
        """Wait until the handshake of a connection may begin; call this directly after `admit`.

        Raises:
            HandshakeRefused: the turn would come so late that the other side might have given up.
        """
        wait_ms, longest_ms = self._scopes[scope][1] - self._clock.now_ms(), self._tuning.handshake_timeout_ms // 2
        if wait_ms > 0:
            # Also before a refusal, or the other side would be back at once.
            await anyio.sleep(min(wait_ms, longest_ms) / 1_000)
        if wait_ms > longest_ms:
            raise HandshakeRefused("too many failed handshakes from this address")

    def charge(self, host: str) -> None:
        """Add a failed handshake to the debt of an address."""
        now = self._clock.now_ms()
        self._paid_at[host] = max(now, self._paid_at.pop(host, now)) + FAILURE_PAUSE_MS
        if len(self._paid_at) > ADDRESSES_KEPT:
            self._paid_at.popitem(last=False)

    def release(self, scope: anyio.CancelScope) -> None:
        """Free the place of a connection that is authenticated or closed."""
        self._scopes.pop(scope, None)


class Listener:
    """Listens on one port, and passes each authenticated connection to a function, in a task of its own."""

    def __init__(self, listen_address: str, endpoint: Authenticator, refusals: Refusals) -> None:
        """Prepare to listen at "host:port"; with port 0 the system chooses one, host "*" means all interfaces."""
        self._listen_address = listen_address
        self._endpoint = endpoint
        self._refusals = refusals
        self._unauthenticated = UnauthenticatedConnections(endpoint.tuning, endpoint.clock)
        self._port = AsyncExitStack()
        self._listeners: Sequence[SocketListener] = ()
        self.address: str = listen_address
        """The listening address; with the real port once it listens."""

    async def open(self) -> None:
        """Start to listen; if this machine does not have the name or the address yet, `run` waits for it.

        Raises:
            ConfigurationError: the address cannot be used for another reason.
        """
        try:
            await self._bind()
        except AddressMissing as error:
            self._note(str(error))
            text = (
                f"{error}; the node keeps trying. If the machine has moved, correct `address`; behind NAT, set `listen`"
            )
            log_event(_LOGGER, logging.WARNING, self._endpoint.hello().name, "waits_for_address", text)

    @property
    def is_open(self) -> bool:
        """Return whether the port listens."""
        return bool(self._listeners)

    async def _bind(self) -> None:
        self._listeners = await self._port.enter_async_context(listening(self._listen_address))
        self.address = _address_text(self._listeners[0].extra(SocketAttribute.local_address))

    async def run(self, serve: Callable[[FramedConnection], Awaitable[None]], on_refused: OnRefused) -> None:
        """Accept until cancelled, then stop to listen; `serve` owns the connection and returns when it has ended."""
        try:
            while not self.is_open:
                await anyio.sleep(ADDRESS_POLL_S)
                with suppress(AddressMissing):
                    await self._bind()
                    name = self._endpoint.hello().name
                    log_event(_LOGGER, logging.INFO, name, "listening", f"listens at {self.address}")
            async with anyio.create_task_group() as tasks:
                for listener in self._listeners:
                    tasks.start_soon(accept_all, listener, partial(self._authenticate, serve, on_refused), self._note)
        finally:
            await self._port.aclose()

    async def run_on_duplicates(self, serve: Callable[[FramedConnection], Awaitable[None]]) -> None:
        """Accept on duplicates of the sockets until cancelled: for another thread, while that of `run` is blocked."""
        twin = Listener(self._listen_address, self._endpoint, Refusals())
        for listener in self._listeners:
            duplicate = await SocketListener.from_socket(listener.extra(SocketAttribute.raw_socket).dup())
            twin._listeners = (*twin._listeners, await twin._port.enter_async_context(duplicate))
        if twin.is_open:
            await twin.run(serve, lambda address, reason: None)

    def _note(self, problem: str) -> None:
        self._refusals.note(self._listen_address, problem)

    async def _authenticate(
        self, serve: Callable[[FramedConnection], Awaitable[None]], on_refused: OnRefused, stream: SocketStream
    ) -> None:
        address = _remote_address(stream)
        host = host_and_port(address)[0]
        charge = partial(self._unauthenticated.charge, host)
        connection: FramedConnection | None = None
        try:
            with self._unauthenticated.admit(host) as scope:
                try:
                    await self._unauthenticated.wait_for_turn(scope)
                    connection = await self._endpoint.authenticate(stream, address, initiator=False, on_failed=charge)
                finally:
                    self._unauthenticated.release(scope)
            # `admit` has cancelled the scope for a newer connection, and the scope does not pass on its own
            # cancellation.
            if connection is None:
                self._refusals.note(host, "closed unauthenticated, to make room for another")
        except HandshakeRefused as refusal:
            self._refusals.note(host, str(refusal))
            if not isinstance(refusal, NoHandshake):
                on_refused(host, str(refusal))
        finally:
            # Also after a cancellation while it waited for its turn.
            if connection is None:
                await close_stream(stream)
        if connection is not None:
            await serve(connection)


@asynccontextmanager
async def listening(address: str) -> AsyncIterator[Sequence[SocketListener]]:
    """Listen at "host:port", with host "*" on all interfaces; forked children close the port.

    Raises:
        ConfigurationError: the address cannot be used; an `AddressMissing` if that may change by itself.
    """
    host, port = host_and_port(address)
    try:
        multi = await anyio.create_tcp_listener(local_host=None if host == "*" else host, local_port=port)
    except OSError as error:
        is_missing = isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL
        kind = AddressMissing if is_missing else ConfigurationError
        raise kind(f"cannot listen at {address}: {error.strerror or error}") from error
    except UnicodeError as error:
        raise ConfigurationError(f"cannot listen at {address}: this is no host name") from error
    listeners = [listener for listener in multi.listeners if isinstance(listener, SocketListener)]
    files = [close_in_children(listener.extra(SocketAttribute.raw_socket).fileno()) for listener in listeners]
    try:
        yield listeners
    finally:
        # Where this task is cancelled, the first `await` would raise without the shield, and leave other ports open.
        with anyio.CancelScope(shield=True):
            for listener in listeners:
                await listener.aclose()
        for file in files:
            forget(file)


async def accept_all(
    listener: SocketListener,
    serve: Callable[[SocketStream], Coroutine[Any, Any, None]],
    note: Callable[[str], None] = lambda problem: None,
) -> None:
    """Accept connections until cancelled, and serve each in a task of its own.

    Errors do not end the loop: the client may have closed its connection already, or the process may be out of file
    descriptors. `note` is called with a description of each.
    """
    async with anyio.create_task_group() as tasks:
        while True:
            try:
                stream = await accept(listener)
            except (OSError, anyio.BrokenResourceError) as error:
                cause = error if isinstance(error, OSError) else error.__cause__
                note(f"cannot accept: {getattr(cause, 'strerror', cause)}")
                # ECONNABORTED concerns only one connection, whose client has left. Other errors last: the connection
                # stays in the system's queue, and without a pause the loop would try again without end.
                aborted = isinstance(cause, OSError) and cause.errno == errno.ECONNABORTED
                await anyio.sleep(0 if aborted else _ACCEPT_PAUSE_S)
                continue
            tasks.start_soon(serve, stream)


async def accept(listener: SocketListener) -> SocketStream:
    """Accept one connection; cancellation leaves pending connections in the system's queue.

    A cancelled `sock_accept` of asyncio may lose a connection that it has accepted, and logs an `InvalidStateError`
    (CPython issue 153761, fixed in the latest versions only). Waiting for the socket to become readable avoids that.
    """
    await anyio.wait_readable(listener.extra(SocketAttribute.raw_socket))
    return await listener.accept()


def host_and_port(address: str) -> tuple[str, int]:
    """Split "host:port" (an IPv6 host is in brackets); raises `ConfigurationError` if it has another form."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > _LAST_PORT:
        raise ConfigurationError(f"{address!r} is not host:port")
    return host.strip("[]"), int(port)


def _address_text(address: object) -> str:
    """Format the address of a socket as "host:port"."""
    if not isinstance(address, tuple) or len(address) < 2:
        return str(address)
    host, port = address[:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _remote_address(stream: SocketStream) -> str:
    """Return the remote address of a stream; "?:0" if the other side has closed it already."""
    try:
        return _address_text(stream.extra(SocketAttribute.remote_address))
    except (OSError, AttributeError, anyio.TypedAttributeLookupError):
        return "?:0"  # uvloop drops the socket object of a closed connection.


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False
