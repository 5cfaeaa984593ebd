"""The default transport: whom a node dials, which connections it keeps, and what it gossips."""

import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final, Self

import anyio
from anyio.abc import SocketAttribute, SocketListener, SocketStream
from anyio.lowlevel import checkpoint

from bftkit.chain.event_loop import finish_in_thread
from bftkit.chain.forks import close_in_children, forget
from bftkit.chain.network.address_book import (
    RECORD,
    AddressBook,
    NodeRecord,
    is_wildcard,
    read_records,
    split_address,
    write_records,
)
from bftkit.chain.network.connection import MESSAGE, Connection, Inbox
from bftkit.chain.network.handshake import Identity, Session
from bftkit.chain.network.socket_stream import DirectStream
from bftkit.chain.network.tls_stream import CONNECTION_ERRORS
from bftkit.chain.storage.atomic_write import join
from bftkit.chain.storage.interface import Storage
from bftkit.core.statement import PrivateKey
from bftkit.errors import ConfigurationError, HandshakeRefused, MalformedMessage, StorageError, WireError

BOOK_FILE: Final = "addresses"
"""Name of the file with the address book."""

MAX_HANDSHAKES: Final = 128
"""Maximum number of inbound handshakes in progress."""

MAX_OTHERS: Final = 64
"""Maximum number of connected peers that are not validators."""

OUTBOUND_VALIDATORS: Final = 3
"""Number of validators that a full node dials. Keys without power cost nothing, so they never take these places."""

OUTBOUND_OTHERS: Final = 2
"""Number of other full nodes that a full node dials."""

TICK_S: Final = 1.0
"""Interval of heartbeats, in seconds."""

HANDSHAKE_TIMEOUT_S: Final = 10.0
"""Time limit for opening a socket, and then for the handshake, in seconds."""

MIN_BACKOFF_S: Final = 0.05
MAX_BACKOFF_S: Final = 5.0

_HANDSHAKE_BYTES: Final = 1 << 20  # the last read of a handshake may include the peer's first messages
_PAUSE_S: Final = 0.002  # after work that a stranger can cause, to bound its share of the CPU
_REPAIR_TICKS: Final = 5
_SAVE_INTERVAL_S: Final = 2.0
_SAMPLED_OTHERS: Final = 8

_Target = bytes | str
"""What a node dials: a key in its address book, or the address of a seed."""


class TlsTransport(anyio.AsyncContextManagerMixin):
    """A `Transport` over TLS 1.3 that finds its peers through seeds, and runs inside ``async with``.

    Args:
        key: The node's long-term key. It signs once, in a worker thread, when the transport starts.
        network: The hash of the genesis. Peers with another hash are refused.
        listen: The "host:port" to listen on, in which port 0 selects a free port. With None, the node only dials.
        advertise: The "host:port" that other nodes dial. The default is the address that the node listens on.
        seeds: The addresses of some nodes. One that is reachable is enough.
        max_message_bytes: The size of the largest message that this node receives.
        storage: The storage for the address book.
        directory: An existing directory in the storage.
        report: Is called with a code and a sentence for each problem. It must limit the rate of its log lines.

    Raises:
        ConfigurationError: An address is invalid, or, on entry, the node cannot listen.
    """

    def __init__(  # noqa: PLR0913
        self,
        key: PrivateKey,
        network: bytes,
        *,
        listen: str | None,
        advertise: str | None = None,
        seeds: Sequence[str] = (),
        max_message_bytes: int,
        storage: Storage,
        directory: str,
        report: Callable[[str, str], None],
    ) -> None:
        for address in (*seeds, *([advertise] if advertise else [])):
            host, port = split_address(address)
            if is_wildcard(host) or not port:
                raise ConfigurationError(f"no node can dial {address}: name a specific host and port")
        if listen and is_wildcard(split_address(listen)[0]) and not advertise:
            raise ConfigurationError(f"{listen} stands for all interfaces: set advertise to what other nodes dial")
        if advertise and not listen:
            raise ConfigurationError("a node that advertises an address must also listen")
        self.address: str | None = advertise or None
        """The advertised address, or None if the node does not listen. It is known once the transport has started."""
        self._key, self._network, self._listen, self._report = key, network, listen, report
        self._storage, self._path = storage, join(directory, BOOK_FILE)
        self._seeds: dict[str, bytes | None] = dict.fromkeys(seeds)
        """The key that has last answered at each seed."""
        self._book = AddressBook()
        self._is_saved = False
        self._news: set[bytes] = set()
        """The validators whose records all peers have yet to be sent."""
        self._inbox = Inbox(max_message_bytes)
        self._connections: dict[bytes, Connection] = {}
        """At most one connection for each key, oldest first."""
        self._handshakes: dict[anyio.CancelScope, str] = {}
        """The remote host of each inbound handshake, oldest first."""
        self._dialled: set[_Target] = set()
        """The targets that have a task, from the dial until the end of the connection."""
        self._backoff: dict[_Target, tuple[float, float]] = {}
        """When a target may be dialled again, and its last delay."""
        self._changed = anyio.Event()
        self._gossip_turn = anyio.Lock()
        self._needs_all_validators = False

    def set_max_message_bytes(self, size: int) -> None:
        """Change the size of the largest message that this node receives."""
        self._inbox.max_message_bytes = size

    def set_needs_all_validators(self, *, is_needed: bool) -> None:
        """Let a full node dial all validators: to outweigh a liar's snapshot, or to get a quorum's answers."""
        if self._needs_all_validators and not is_needed and self._key.public_key not in self._book.validators:
            dialled = [key for key, each in self._connections.items() if each.session.is_outbound and each.is_validator]
            for key in random.sample(dialled, max(0, len(dialled) - OUTBOUND_VALIDATORS)):
                self._connections.pop(key).close()  # a validator has few places for full nodes
        self._needs_all_validators = is_needed
        self._changed.set()

    def set_validators(self, keys: Sequence[bytes]) -> None:
        """Name the nodes that form the mesh and take precedence. It may be called before the transport starts.

        Args:
            keys: The public keys of the current validators and of the next epoch's.
        """
        validators = frozenset(keys)
        if validators == self._book.validators:
            return
        self._news |= validators - self._book.validators
        self._book.validators = validators
        for connection in self._connections.values():
            connection.is_validator = connection.key in validators
        for connection in self._connections.values():
            if connection.is_validator:
                self._inbox.release(connection)
                self._learn(connection.session.record)  # strangers may have displaced it while the key had no power
        self._evict_others(MAX_OTHERS)
        self._changed.set()

    def peers(self) -> list[bytes]:
        """List the connected peers.

        Returns:
            Their public keys.
        """
        return list(self._connections)

    async def send(self, peer: bytes, data: bytes, /) -> None:
        """Send one message, or drop it if the peer is not connected. Cancellation closes the peer's connection.

        Args:
            peer: The receiver's public key.
            data: The message. Only the receiver's limit applies, because an old block may exceed this node's.
        """
        if (connection := self._connections.get(peer)) is not None:
            await connection.send(MESSAGE, data)

    def try_send(self, peer: bytes, data: bytes, /) -> bool:
        """Send or drop a short message without waiting, or return False if `send` is needed."""
        connection = self._connections.get(peer)
        return connection is None or connection.try_send(data)

    async def receive(self) -> tuple[bytes, bytes]:
        """Wait for the next message. Peers take turns, and validators get most turns.

        Returns:
            The sender's authenticated public key, and the message.
        """
        return await self._inbox.receive()

    # --- Lifetime ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def __asynccontextmanager__(self) -> AsyncIterator[Self]:
        async with AsyncExitStack() as stack:
            listeners = await self._open_listeners(self._listen, stack) if self._listen else []
            serial = await self._load()
            create = partial(Identity, self._key, self._network, self.address or "", serial)
            self._identity = await finish_in_thread(create)
            stack.push_async_callback(self._save)
            try:
                async with anyio.create_task_group() as self._tasks:
                    for listener in listeners:
                        self._tasks.start_soon(self._accept, listener)
                    self._tasks.start_soon(self._maintain)
                    self._tasks.start_soon(self._keep_saved)
                    yield self
                    self._tasks.cancel_scope.cancel()
            except BaseExceptionGroup as group:
                first, *others = group.exceptions
                if others:
                    raise
                raise first from first.__cause__

    async def _open_listeners(self, address: str, stack: AsyncExitStack) -> list[SocketListener]:
        host, port = split_address(address)
        try:
            opened = await anyio.create_tcp_listener(local_host=None if host == "*" else host, local_port=port)
        except (OSError, UnicodeError) as error:
            raise ConfigurationError(f"cannot listen on {address}: {error}") from error
        listeners = [listener for listener in opened.listeners if isinstance(listener, SocketListener)]
        for listener in listeners:
            stack.callback(forget, close_in_children(listener.extra(SocketAttribute.raw_socket).fileno()))
            stack.push_async_callback(anyio.aclose_forcefully, listener)
        self.address = self.address or f"{address.rpartition(':')[0]}:{listeners[0].extra(SocketAttribute.local_port)}"
        return listeners

    async def _load(self) -> int:
        """Fill the address book from its file, and return the serial for this run's record."""
        try:
            records = await finish_in_thread(read_records, self._storage, self._path, self._network)
        except (MalformedMessage, StorageError) as error:
            self._report("address-book", f"ignoring the address book {self._path}: {error}")
            records = []
        self._book.records = {record.key: record for record in records}
        previous = self._book.records.pop(self._key.public_key, None)
        return max(time.time_ns() // 1_000, previous.serial + 1 if previous else 0)

    async def _keep_saved(self) -> None:
        while True:
            await self._save()
            await anyio.sleep(_SAVE_INTERVAL_S)

    async def _save(self) -> None:
        if self._is_saved:
            return
        self._is_saved, book = True, self._book
        records = [*book.select(are_validators=False), *book.select(are_validators=True), self._identity.record]
        try:
            await finish_in_thread(write_records, self._storage, self._path, records)
        except StorageError as error:
            self._is_saved = False
            self._report("address-book", f"cannot save the address book: {error}")

    async def _maintain(self) -> None:
        """Dial, gossip and count ticks."""
        next_tick, ticks = anyio.current_time() + TICK_S, 0
        announced: set[bytes] = set()  # in this tick, so that a validator cannot flood the network with its records
        while True:
            self._changed, now = anyio.Event(), anyio.current_time()
            connections, records = list(self._connections.values()), self._book.records
            if now >= next_tick:
                next_tick, ticks, announced = now + TICK_S, ticks + 1, set()
                for connection in connections:
                    connection.tick()
                if connections and ticks % _REPAIR_TICKS == 0:
                    random.choice(connections).announce(self._book.sample(_SAMPLED_OTHERS))
            due = (self._news - announced) & records.keys()
            self._news, announced = self._news & announced, announced | due
            for connection in connections:
                connection.announce(records[key] for key in due)
            self._backoff = {key: each for key, each in self._backoff.items() if key in records or key in self._seeds}
            for target in list(self._targets(now)):
                self._dialled.add(target)
                self._tasks.start_soon(
                    self._dial, target, target if isinstance(target, str) else records[target].address
                )
            wake_at = min([next_tick, *(at for at, _ in self._backoff.values() if at > now)])
            await anyio.sleep(MIN_BACKOFF_S / 2)
            with anyio.CancelScope(deadline=wake_at):
                await self._changed.wait()

    # --- Dialling ----------------------------------------------------------------------------------------------------

    def _targets(self, now: float) -> Iterator[_Target]:
        """Choose what to dial. Both validators of a pair dial, because one of them may be unreachable."""

        def is_due(target: _Target) -> bool:
            return target not in self._dialled and self._backoff.get(target, (now, 0))[0] <= now

        own, validators, connected = self._key.public_key, self._book.validators, self._connections
        direct = {key for key, connection in connected.items() if connection.session.is_direct}
        wanted = (len(validators), 0) if own in validators else (OUTBOUND_VALIDATORS, OUTBOUND_OTHERS)
        wanted = (len(validators), OUTBOUND_OTHERS) if self._needs_all_validators else wanted
        for are_validators, places in zip((True, False), wanted, strict=True):
            taken = sum(isinstance(key, bytes) and (key in validators) == are_validators for key in self._dialled)
            if taken < places:
                records = self._book.select(are_validators=are_validators)
                keys = [each.key for each in records if each.address and each.key not in direct and is_due(each.key)]
                yield from random.sample(keys, min(places - taken, len(keys)))
        # A seed that has answered is dialled again only while validators are missing, whose records it may have.
        lacks_validators = len(validators & connected.keys()) < min(wanted[0], len(validators - {own}))
        for seed, key in self._seeds.items():
            if is_due(seed) and (key is None or (lacks_validators and key != own and key not in connected)):
                yield seed

    async def _dial(self, target: _Target, address: str) -> None:
        started = anyio.current_time()
        try:
            with anyio.fail_after(HANDSHAKE_TIMEOUT_S):
                stream = await anyio.connect_tcp(*split_address(address))
        except Exception as error:  # a peer has chosen the address, and resolvers raise all kinds of errors
            if target in self._seeds or target in self._book.validators:
                self._report("peer-unreachable", f"cannot connect to {address}: {str(error) or 'timed out'}")
        else:
            await self._serve(stream, address, anyio.CancelScope(), target)
        now = anyio.current_time()
        last_s = self._backoff.get(target, (now, 0))[1] if now - started < 2 * HANDSHAKE_TIMEOUT_S else 0
        delay_s = min(max(2 * last_s, MIN_BACKOFF_S), MAX_BACKOFF_S)
        self._backoff[target] = now + delay_s * random.uniform(0.5, 1), delay_s
        self._dialled.remove(target)
        self._changed.set()

    # --- Connections -------------------------------------------------------------------------------------------------

    async def _accept(self, listener: SocketListener) -> None:
        while True:
            try:
                # A waiting `accept` of asyncio raises in the event loop if it is cancelled as a connection arrives.
                await anyio.wait_readable(listener.extra(SocketAttribute.raw_socket))
                stream = await listener.accept()
            except CONNECTION_ERRORS as error:
                self._report("accept-failed", f"cannot accept a connection: {error}")
                await anyio.sleep(MIN_BACKOFF_S)
                continue
            host = ""
            with suppress(OSError, LookupError, TypeError, AttributeError):  # the client has already left
                host = str(stream.extra(SocketAttribute.remote_address)[0])
            if len(self._handshakes) >= MAX_HANDSHAKES:
                # The oldest handshake of the busiest host ends, so a flood displaces its own connections.
                counts = Counter(self._handshakes.values())
                evicted = max(self._handshakes, key=lambda scope: counts[self._handshakes[scope]])
                del self._handshakes[evicted]
                evicted.cancel()
            self._handshakes[scope := anyio.CancelScope()] = host
            self._tasks.start_soon(self._serve, stream, host, scope, None)
            await anyio.sleep(_PAUSE_S)

    async def _serve(
        self, stream: SocketStream, host: str, handshake: anyio.CancelScope, target: _Target | None
    ) -> None:
        """Authenticate a socket, which is inbound if it has no target, and run its connection to the end."""
        socket: DirectStream | SocketStream = stream
        try:
            socket = DirectStream(stream, _HANDSHAKE_BYTES)
            handshake.deadline = anyio.current_time() + HANDSHAKE_TIMEOUT_S
            with handshake:
                if target is None:
                    session = await self._identity.accept(socket)
                else:
                    session = await self._identity.connect(socket, target if isinstance(target, bytes) else None, host)
            if handshake.cancelled_caught:
                raise TimeoutError("timed out")
            self._handshakes.pop(handshake, None)
            if self._is_expected(session.record, target):
                await self._run(Connection(session, host, self._inbox))
        except HandshakeRefused as refusal:
            self._report(refusal.key or "peer-refused", f"refused the peer at {host}: {refusal.reason}")
        except WireError as error:
            self._report("peer-malformed", f"closed the connection to {host}: {error}")
        except CONNECTION_ERRORS as error:
            if target in self._seeds or target in self._book.validators:
                self._report("peer-unreachable", f"the handshake with {host} has failed: {error!r}")
        finally:
            self._handshakes.pop(handshake, None)
            with anyio.CancelScope(shield=True), suppress(*CONNECTION_ERRORS):
                await socket.aclose()

    def _is_expected(self, record: NodeRecord, target: _Target | None) -> bool:
        """Check who has answered. The result is False for this node itself, because all nodes may share their seeds."""
        if record.key == self._key.public_key and record != self._identity.record:
            raise HandshakeRefused("it has this node's key; never run two nodes with one key", "own-key")
        if isinstance(target, str):
            self._seeds[target] = record.key
        return record.key != self._key.public_key

    async def _run(self, connection: Connection) -> None:
        key = connection.key
        if (rival := self._connections.get(key)) is not None:
            if self._rank(rival.session) > self._rank(connection.session):
                return
            self._connections.pop(key).close()
        connection.is_validator = key in self._book.validators
        if not connection.is_validator:
            self._evict_others(MAX_OTHERS - 1)
        self._connections[key] = connection
        self._learn(connection.session.record)
        connection.announce(self._book.sample(_SAMPLED_OTHERS))
        try:
            await connection.run(self._on_gossip)
        finally:
            connection.close()
            if self._connections.get(key) is connection:
                del self._connections[key]
                self._changed.set()

    def _rank(self, session: Session) -> tuple[int, bool, bool, int]:
        """Order a peer's connections as it does: by its run, a signed address, the lower key's dial, the later dial."""
        is_lower = self._key.public_key < session.record.key
        return session.record.serial, session.is_direct, session.is_outbound == is_lower, session.attempt

    def _evict_others(self, keep: int) -> None:
        """Close the newest inbound connections of the busiest hosts, so a flood spares established full nodes."""
        others = [each for each in reversed(self._connections.values()) if not each.is_validator]
        while len(others) > keep:
            counts = Counter(each.host for each in others)
            loads = [0 if each.session.is_outbound else counts[each.host] for each in others]
            self._connections.pop(others.pop(loads.index(max(loads))).key).close()

    # --- Gossip ------------------------------------------------------------------------------------------------------

    async def _on_gossip(self, connection: Connection, data: bytes) -> None:
        if data and self._book.is_new(record := RECORD.decode(data)):
            if not record.is_signed(self._network):
                raise MalformedMessage("it has sent a record with an invalid signature")
            self._learn(record)
        if connection.is_validator:
            await checkpoint()
        else:
            async with self._gossip_turn:
                await anyio.sleep(_PAUSE_S)

    def _learn(self, record: NodeRecord) -> None:
        """Store a verified record. A validator's record is passed on at once, and others only in samples."""
        if record.key != self._key.public_key and self._book.add(record):
            self._is_saved = False
            if record.key in self._backoff:  # a restarted node is dialled soon, but new records cause no storm of dials
                self._backoff[record.key] = min(self._backoff[record.key], (anyio.current_time() + TICK_S / 4, 0))
            if record.key in self._book.validators:
                self._news.add(record.key)
            self._changed.set()
