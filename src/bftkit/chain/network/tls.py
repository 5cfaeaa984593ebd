"""The default transport: it accepts and dials, and keeps one connection to each peer.

`Roster` says whom the node admits, `Dials` when it dials, and `AddressBook` where. Only a public node completes a
handshake with a stranger. A node relays no messages, but a `Sentry` forwards the sockets of a hidden node, its `Ward`.

A node whose own record is refused signs a newer one, which takes the long-term key. It does not do so while a second
node runs with that key, or the two would displace each other forever.
"""

import random
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from socket import socket
from typing import Final, NamedTuple, Self

import anyio
from anyio import CancelScope

from bftkit.chain.config.settings import ValidatorConfig
from bftkit.chain.event_loop import Signal, finish_in_thread
from bftkit.chain.formats.validator_set import short
from bftkit.chain.key_calls import wait_for_key
from bftkit.chain.network.address_book import RECORD, ROUTES_CODEC, AddressBook, NodeRecord, Replacement, Routes
from bftkit.chain.network.budget import Budget, Group, KnockNumber, SocketQuota
from bftkit.chain.network.connection import WINDOW_BYTES, Connection, Inbox
from bftkit.chain.network.dials import Dials, Target
from bftkit.chain.network.endpoint import check_addresses, local_address, open_port
from bftkit.chain.network.handshake import (
    HANDSHAKE_TIMEOUT_S,
    SENTRY_LABEL,
    Identity,
    Knock,
    Replaced,
    Session,
    Way,
    decode_knock,
    label_of,
    ward_label,
)
from bftkit.chain.network.lag import Patience
from bftkit.chain.network.listener import accept_knocks
from bftkit.chain.network.roster import Roster
from bftkit.chain.network.sentry import Sentry
from bftkit.chain.network.sentry_frames import FRAME, TICKET_PREFIX, Dial, Guests, SentryFrame, Visit
from bftkit.chain.network.sockets import connect, owned
from bftkit.chain.network.tls_stream import HANDSHAKE, MESSAGE, ROUTES, SENTRY, WANTED
from bftkit.chain.network.ward import Ticket, Ward
from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode
from bftkit.chain.storage.interface import Storage
from bftkit.core.ids import LARGEST_NUMBER
from bftkit.core.statement import PrivateKey
from bftkit.errors import (
    ConfigurationError,
    HandshakeRefused,
    KeyUnavailable,
    MalformedMessage,
    WireError,
    single_error,
)
from bftkit.platform import open_file_limits, raise_open_file_limit
from bftkit.signatures import SigningKey

MAX_STRANGERS: Final = 128
"""Maximum number of strangers' sockets in each of three stages: before the knock, in the handshake, and connected.

Each stage also gets at most an eighth of the process's limit on open files. The oldest socket gives way, because
idle strangers would otherwise keep out every new node.
"""

OPEN_FILES: Final = 8_192
"""The soft limit on open files that the transport asks for. Half of it is enough for all peers.

Each current, coming and former validator can hold a connection, a dial and two handshakes. Those sockets get at most
half of the actual limit, because a node stops if it cannot open a file in its data directory.
"""

TICK_S: Final = 1.0
"""Interval of heartbeats, in seconds."""

DIAL_INTERVAL_S: Final = 0.05
"""Interval at which a node that lacks a connection looks for a dial that is due, in seconds."""

KEY_RETRY_S: Final = 0.1
"""The first delay before a key that has failed is asked again, in seconds. It doubles, up to a tick."""

ALONE_TICKS: Final = 5
"""Number of ticks after its start from which a node takes missing connections for a problem."""

TWIN_SENTRY_TICKS: Final = 5
"""Number of ticks after which a sentry that answers at two addresses is used at the other one."""

_SEED_HINT: Final = "; if the validators have changed while this node was down, add a current validator to seeds"

_Report = Callable[[str, str], None]


class _Hints(NamedTuple):
    """How to speak of a target."""

    name: str
    refusal: str
    """What it means if the target closes the connection."""
    advice: str = ""


class TlsTransport(anyio.AsyncContextManagerMixin):
    """A `Transport` over TLS 1.3 that finds the validators through seeds, and runs inside ``async with``.

    It raises the process's soft limit on open files to 8,192, as far as the hard limit allows.

    Args:
        key: The node's long-term key. It signs a record in a worker thread, at the start and if peers know a newer one.
            The transport starts without waiting for any other key than a `SigningKey`, and connects when that key has
            signed.
        config: The genesis, and the settings of the port. Peers with another genesis are refused.
        storage: The storage for the records of the admitted keys.
        directory: An existing directory in the storage.
        report: Is called with a code and a sentence for each problem. It must limit the rate of its log lines.

    Raises:
        ConfigurationError: An address is invalid, or, on entry, the node cannot listen.
    """

    def __init__(
        self, key: PrivateKey, config: ValidatorConfig, storage: Storage, directory: str, report: _Report
    ) -> None:
        check_addresses(config)
        self.address: str | None = config.advertise or None
        """The advertised address, or None if the node does not listen. It is known once the transport has started."""
        self._key = key
        self._own = key.public_key
        self._network = config.genesis.hash
        self._listen = config.listen
        self._is_public = config.public
        self._report = report
        self._ticks = 0
        self._seeds: dict[str, bytes | None] = {}
        """The key of the other node that has last answered at each seed and each sentry."""
        self._book = AddressBook(storage, directory, self._network, report)
        self._has_connected = False
        """Whether a peer has admitted this run."""
        self._is_renewing = False
        with suppress(OSError, ValueError):  # a sandbox may forbid it
            raise_open_file_limit(OPEN_FILES)
        open_files, _ = open_file_limits()
        self._roster = Roster(self._own, min(MAX_STRANGERS, open_files // 8))
        self._sockets = SocketQuota(open_files // 2)
        self._sentry = Sentry(self._roster, self._sockets)
        self._ward = Ward(config.sentries)
        self._connections: dict[bytes, Connection] = {}
        """At most one connection for each key, in the order of `peers`."""
        self._dials = Dials()
        self._patience = Patience()
        self._targets_changed = Signal()
        self.is_online: bool = False
        """Whether the key has signed this run's record. Until then, the transport neither dials nor accepts."""
        self._key_trouble: Trouble | None = None
        self._batch: dict[Connection, list[bytes]] | None = None
        self.inbox: Inbox = Inbox()
        """The received messages. A validator takes them from here, which saves the task that `receive` needs."""
        self.configure(config)

    def set_validators(self, powers: Mapping[bytes, int], age_s: float = 0) -> None:
        """Name the nodes that this node admits and dials. It may be called before the transport starts.

        Args:
            powers: The power of each current validator, and 0 for each key that is expected to get power.
            age_s: How long ago the chain has made this change, which a node that catches up sees late.
        """
        is_appointed = self._own in powers and self._own not in self._roster.validators
        self._roster.set_validators(powers, self._ticks, max(0, int(time.time() - max(0, age_s))))
        if is_appointed:
            self._dials.reset()  # the validators that have refused this node now admit it
        self._review()

    def configure(self, config: ValidatorConfig) -> None:
        """Take the settings that change without a restart, and disconnect the peers that then have no place.

        Raises:
            ConfigurationError: An address is invalid, or the node would begin or cease to hide.
        """
        check_addresses(config)
        if bool(config.sentries) != bool(self._ward.sentries):
            raise ConfigurationError("a node needs a restart to get its first sentry, or to give up its last one")
        self._ward.sentries = tuple(config.sentries)
        self._seeds = {address: self._seeds.get(address) for address in (*config.sentries, *config.seeds)}
        roster = self._roster
        roster.allowed = frozenset(config.allowed_peers)
        roster.wards = frozenset(config.sentry_for)
        roster.seeds = frozenset(self._seeds)
        roster.former_s = config.former_validator_s
        self._review()

    def peers(self) -> list[bytes]:
        """List the connected peers: those that this node has dialled, other known peers, and strangers by age."""
        return list(self._connections)

    def addresses(self) -> dict[bytes, str]:
        """Return the address in each connected peer's record."""
        return {key: connection.session.record.address for key, connection in self._connections.items()}

    def strangers(self) -> list[bytes]:
        """List the connected peers that are not known."""
        return [key for key in self._connections if not self._roster.is_known(key)]

    def sentries(self) -> tuple[bytes, ...]:
        """List the connected sentries that forward for this node."""
        return self._ward.keys

    def troubles(self) -> list[Trouble]:
        """List the needed validators, seeds and sentries at which the last dials have failed."""
        if not self.is_online:
            return [] if self._key_trouble is None else [self._key_trouble]
        return self._dials.troubles(self._targets(), self._ticks)

    async def send(self, peer: bytes, data: bytes, /) -> None:
        """Send one message, or drop it if the peer is not connected."""
        if (connection := self._connections.get(peer)) is not None:
            await connection.send(data)

    def try_send(self, peer: bytes, data: bytes, /) -> bool:
        """Send or drop a short message without waiting, or return False if `send` is needed."""
        if (connection := self._connections.get(peer)) is None:
            return True
        if len(data) > WINDOW_BYTES or connection.stream.unsent:
            return False
        if self._batch is None:
            return connection.try_send(MESSAGE, data)
        self._batch.setdefault(connection, []).append(data)
        if sum(map(len, self._batch[connection])) > WINDOW_BYTES:
            connection.try_send(MESSAGE, *self._batch.pop(connection))
        return True

    @contextmanager
    def batch(self) -> Iterator[None]:
        """Join what `try_send` takes for each peer into one write at the end of the block, which must not wait."""
        batch = self._batch = {}
        try:
            yield
        finally:
            self._batch = None
            for connection, messages in batch.items():
                connection.try_send(MESSAGE, *messages)

    async def receive(self) -> tuple[bytes, bytes]:
        """Wait for the next message, and return it after its sender's authenticated key. No peer is preferred."""
        return await self.inbox.receive()

    def charge(self, peer: bytes, seconds: float) -> None:
        """Charge the CPU time of work that a peer has caused to its budget."""
        self._roster.budget_of(peer).spend(seconds)

    async def wait_for_credit(self, peer: bytes) -> None:
        """Wait until the budget of a peer allows more work for it."""
        await self._roster.budget_of(peer).wait()

    # --- Lifetime ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def __asynccontextmanager__(self) -> AsyncIterator[Self]:
        with ExitStack() as stack, single_error():
            listener = None
            if self._listen:
                listener, self.address = await open_port(self._listen, self.address)
                stack.enter_context(owned(listener))
            least_serial, former = await self._book.load(self._own)
            self._roster.former = former | self._roster.former
            self._review()
            identify = self._identify(self.address or "", least_serial)
            identity = await finish_in_thread(identify) if type(self._key) is SigningKey else None
            async with anyio.create_task_group() as self._tasks:
                if identity is None:
                    self._tasks.start_soon(self._start_when_signed, identify, listener)
                else:
                    self._start(identity, listener)
                yield self
                self._tasks.cancel_scope.cancel()

    def _identify(self, address: str, least_serial: int) -> Callable[[], Identity]:
        """Return the function that makes new credentials, and blocks until the key has signed them."""
        serial = max(time.time_ns() // 1_000, least_serial)
        return partial(Identity, self._key, self._network, address, serial, self._replacement_of)

    async def _start_when_signed(self, identify: Callable[[], Identity], listener: socket | None) -> None:
        self._start(await self._signed(identify), listener)

    async def _signed(self, identify: Callable[[], Identity]) -> Identity:
        delay_s = KEY_RETRY_S
        while True:
            try:
                return await wait_for_key(identify)
            except KeyUnavailable as error:
                text = f"{error}; this node needs one signature before it can connect to its peers"
                self._key_trouble = Trouble(TroubleCode.CANNOT_SIGN, text)
                self._report("key-failed", text)
            await anyio.sleep(min(delay_s, TICK_S))
            delay_s = min(2 * delay_s, TICK_S)

    def _start(self, identity: Identity, listener: socket | None) -> None:
        self._identity = identity
        self.is_online = True
        if listener is not None:
            self._sentry.start(self._tasks, {identity.record.address: local_address(listener)})
            self._tasks.start_soon(accept_knocks, listener, self._roster.strangers, self._on_knock, self._report)
        self._tasks.start_soon(self._maintain)
        self._tasks.start_soon(self._keep_saved)

    async def _keep_saved(self) -> None:
        while True:
            try:
                await anyio.sleep(TICK_S)
            finally:  # also when the transport stops
                await self._book.save(self._identity.record, self._roster.former)

    async def _maintain(self) -> None:
        """Count ticks, and dial."""
        next_tick = anyio.current_time() + TICK_S
        while True:
            now = anyio.current_time()
            if now >= next_tick:
                next_tick = now + TICK_S
                self._tick()
            targets = list(self._targets())
            for target in targets:
                if (delay_s := self._dials.claim(target, now)) is not None:
                    addresses = [target] if isinstance(target, str) else self._addresses_of(target)
                    sentry, address = self._ward.way_for(self._dials.next_attempt(target), addresses)
                    self._tasks.start_soon(self._dial, target, sentry, address, delay_s)
            if not targets:
                with anyio.move_on_after(next_tick - now):
                    await self._targets_changed.wait()
            await anyio.sleep(max(0, min(DIAL_INTERVAL_S, next_tick - anyio.current_time())))

    def _tick(self) -> None:
        self._ticks += 1
        self._review()
        if known := [each for key, each in self._connections.items() if self._roster.is_known(key)]:
            self._ask_for_records(random.choice(known))
        for connection in self._connections.values():
            connection.tick()
            self._leave_if_slow(connection)
        self._sentry.tick()

    def _leave_if_slow(self, connection: Connection) -> None:
        """Close a circuit that lags, if either end has another sentry."""
        key, lag_ticks = connection.key, connection.heartbeats.lag_ticks
        if self._patience.runs_out(key, lag_ticks, self._ticks) and self._has_other_way(connection):
            text = f"{short(key)} has not answered for {lag_ticks * TICK_S:.0f} s through a sentry, which may be slow"
            self._report("slow-circuit", f"{text}; connecting again")
            connection.close()

    def _has_other_way(self, connection: Connection) -> bool:
        has_sentries = len(self._ward.sentries) > 1 or len(self._book.addresses_of(connection.key)) > 1
        return has_sentries and connection.session.way is not Way.TO_SENTRY

    # --- Admission ---------------------------------------------------------------------------------------------------

    def _review(self) -> None:
        """Derive who is admitted and who is known, give each connection its budget, and close what has no place."""
        roster = self._roster
        for key, connection in list(self._connections.items()):
            session = connection.session
            is_struck_off = session.way is Way.TO_SENTRY and not session.is_outbound and key not in roster.wards
            if is_struck_off or session.sentry not in ("", *self._ward.sentries):
                self._connections.pop(key).close()
        dialled = {key for key, connection in self._connections.items() if connection.session.is_outbound}
        roster.review(self._ticks, time.time(), at_seeds=dialled.intersection(self._seeds.values()))
        order = sorted(self._connections, key=lambda key: (key not in dialled, not roster.is_known(key)))
        self._connections = {key: self._connections[key] for key in order}
        for key, connection in self._connections.items():
            connection.stream.budget = roster.budget_of(key)
            connection.window = roster.window_of(key)
            self._book.note(connection.session.record, self._ticks)
        self._book.keep_only(roster.admitted, self._ticks)
        self._dials.keep_only((self._book.records.keys() & roster.validators.keys()) | self._seeds.keys())
        places = roster.strangers.places if self._is_public else 0
        newest_first = self.strangers()[::-1]
        for key in newest_first[places:]:
            self._connections.pop(key).close()
        self._sentry.review(self._connections)
        self._review_sentries()
        self._targets_changed.notify()

    def _review_sentries(self) -> None:
        """Tell this node's sentries whom it admits, and its peers where those sentries are."""
        if not (self._ward.sentries and self.is_online):
            return
        self._ward.review(self._connections, self._roster.admitted)
        last = self._book.routes.get(self._own)
        addresses = self._ward.published
        if (last is None and not addresses) or (
            last and (last.record, last.addresses) == (self._identity.record, addresses)
        ):
            return
        routes = self._book.routes[self._own] = self._identity.routes(last.number + 1 if last else 0, addresses)
        for connection in self._connections.values():
            connection.try_send(ROUTES, ROUTES_CODEC.encode(routes))

    def _on_knock(self, client: socket, host: str, data: bytes) -> bool:
        """Start a handshake or a circuit and return True, or return False to have the socket closed without a reply."""
        if data.startswith(TICKET_PREFIX):
            return self._sentry.on_ticket(client, data.removeprefix(TICKET_PREFIX))
        with self._reporting(host), suppress(MalformedMessage):  # a port scanner is not worth a line
            knock = decode_knock(data)
            if knock.address.startswith(SENTRY_LABEL) and knock.address not in (SENTRY_LABEL, ward_label(self._own)):
                return self._sentry.on_visit(client, knock, data, self._identity)
            # Each of the key's seeds can pass on new knocks, so those for this node have a place of their own.
            is_for_this_node = knock.is_addressed or knock.address in (SENTRY_LABEL, label_of(self.address or ""))
            return self._admit(client, host, knock, group=is_for_this_node)
        return False

    def _admit(self, arrival: socket | Ticket, host: str, knock: Knock, group: Group) -> bool:
        """Start the handshake for a knock if it gets a place, and return whether it does."""
        for budget, place_group in self._payers_of(knock, group):
            if (place := budget.take_place(group=place_group)) is not None:
                self._tasks.start_soon(self._accept, arrival, host, knock.record, budget, place)
                return True
        return False

    def _payers_of(self, knock: Knock, group: Group) -> list[tuple[Budget, Group]]:
        """List the budgets in which a knock may take a place, best first, each with the group of that place.

        Raises:
            HandshakeRefused: The knock is forged, or this node's operator should hear of its refusal.
        """
        key = knock.record.key
        as_stranger: tuple[Budget, Group] = (self._roster.strangers, False)
        if knock.address == SENTRY_LABEL and key not in self._roster.wards:
            raise HandshakeRefused(f"it claims the key {key.hex()}, not in sentry_for", "unlisted-key")
        if key in self._roster.admitted:
            self._identity.check(knock, self._own)
            own = self._roster.budgets[key]
            number = KnockNumber(knock.record.serial, knock.attempt)
            if self._replacement_of(knock.record) is None and own.note_knock(number, group=group):
                return [(own, group), as_stranger]
            # A copied knock cannot take the key's own places. It may also be a late one, so it is not refused.
            return [as_stranger]
        if self._is_public:
            return [as_stranger]
        power = sum(self._roster.validators.get(each, 0) for each in (self._own, *self._connections))
        lacks_quorum = power <= 2 / 3 and self._ticks > ALONE_TICKS
        if knock.is_addressed and not lacks_quorum:  # every full node dials every validator, so that is normal
            return []
        hint = _SEED_HINT if lacks_quorum and self._own in self._roster.validators else ""
        raise HandshakeRefused(f"it claims the key {key.hex()}, not in allowed_peers{hint}", "unlisted-key")

    async def _accept(
        self, arrival: socket | Ticket, host: str, peer: NodeRecord, budget: Budget, place: CancelScope
    ) -> None:
        with self._reporting(host), place, ExitStack() as stack:
            try:
                sentry, client = (
                    (arrival.sentry, await arrival.redeem()) if isinstance(arrival, Ticket) else ("", arrival)
                )
                stack.enter_context(owned(client))
                stack.enter_context(self._sockets.place(place, budget))
                with anyio.fail_after(HANDSHAKE_TIMEOUT_S):
                    session = await self._identity.accept(client, budget, peer)
            finally:
                budget.handshakes.pop(place, None)
            await self._run(session._replace(sentry=sentry), place)

    # --- Dialling ----------------------------------------------------------------------------------------------------

    def _targets(self) -> Iterator[Target]:
        """List what is worth dialling. Both validators of a pair dial, because one of them may be unreachable."""
        connected = self._connections
        sentries = self._ward.sentries
        yield from (each for each in sentries if not self._ward.is_linked(each))
        if sentries and not self._ward.keys:
            return
        validators = self._roster.validators
        for key in validators:
            if (key not in connected or connected[key].session.way is Way.UNSIGNED) and self._addresses_of(key):
                yield key
        lacks_validators = self._own in validators and len(validators.keys() - connected) > 1
        own_addresses = (self.address, *sentries, *self._ward.published)
        for seed, answer in self._seeds.items():
            peer = connected.get(answer or b"")
            # Behind a load balancer, another node may answer each time, and may know the missing validators.
            may_hide_others = peer is not None and seed != peer.session.record.address
            if seed not in own_addresses and (peer is None or (lacks_validators and may_hide_others)):
                yield seed

    def _addresses_of(self, key: bytes) -> list[str]:
        """List where to dial a validator. A sentry does not dial its ward through itself."""
        is_ward = key in self._roster.wards
        return [each for each in self._book.addresses_of(key) if not (is_ward and each == self.address)]

    async def _dial(self, target: Target, sentry: str, address: str, delay_s: float) -> None:
        expected = target if isinstance(target, bytes) else b""
        # It is normal that a full node is refused by the validators that do not list it.
        is_alone = not self._connections and self._ticks > ALONE_TICKS
        is_needed = not expected or self._own in self._roster.validators or is_alone
        if (budget := self._roster.budgets.get(target)) is None:
            return  # the key has lost its admission since this task was started
        label = self._label(target, address)
        hints = self._hints(expected, address, label)

        def is_optional() -> bool:
            return not is_needed and self._own not in self._roster.validators  # it may get power during the dial

        with self._reporting(address, is_needed=is_needed), CancelScope() as scope, ExitStack() as stack:
            with (
                self._dials.running(target, scope, delay_s, is_optional),
                self._noting_failure(target, hints if is_needed else None),
            ):
                # Many seeds may be Byzantine, so their dials count for one budget.
                is_trusted = bool(expected) or label == SENTRY_LABEL
                stack.enter_context(self._sockets.place(scope, budget if is_trusted else self._roster.lender))
                if label == SENTRY_LABEL:
                    sentry, client = address, await connect(address)
                elif self._ward.sentries:
                    ticket = await self._ward.dial(sentry, address, expected)
                    sentry, client = ticket.sentry, await ticket.redeem()
                else:
                    client = await connect(address)
                stack.enter_context(owned(client))
                with anyio.fail_after(HANDSHAKE_TIMEOUT_S):
                    session = await self._identity.connect(client, budget, label, expected)
                if label == SENTRY_LABEL:
                    self._settle_twin_sentries(session.record, address)
            if session.record.key != self._own:  # all nodes may share their seeds
                if isinstance(target, str) and target in self._seeds:
                    self._seeds[target] = session.record.key
                await self._run(session._replace(sentry=sentry), scope)

    def _label(self, target: Target, address: str) -> str:
        """Return what to tell a server that this node has dialled, from which both derive the connection's `Way`."""
        if target in self._ward.sentries:
            return SENTRY_LABEL
        if isinstance(target, str):
            # A sentry cannot know who pays at a seed, so a validator there is dialled again by its key.
            return "" if self._ward.sentries else address
        record = self._book.records.get(target)
        return ward_label(target) if record is not None and not record.address else address

    def _settle_twin_sentries(self, record: NodeRecord, address: str) -> None:
        """Choose between two addresses at which one sentry answers, or raise `HandshakeRefused` to keep the other.

        A hostile sentry can pass a dial on to a correct one, and so take its place. The address that the sentry has
        signed wins. Without one, they take turns, and the circuits of the correct one outlast its turn.
        """
        rival = self._connections.get(record.key)
        if rival is None or rival.session.way is not Way.TO_SENTRY or rival.session.record != record:
            return
        has_had_its_turn = rival.session.sentry != record.address and rival.age_ticks >= TWIN_SENTRY_TICKS
        if address != record.address and not has_had_its_turn:
            raise HandshakeRefused(f"the same node answers at the sentry {rival.session.sentry}", "twin-sentries")
        self._connections.pop(record.key).close()

    def _hints(self, key: bytes, address: str, label: str) -> _Hints:
        refusal = "does not admit this key, or has another genesis"
        if label == SENTRY_LABEL:
            return _Hints(
                f"the sentry {address}",
                "does not have this key in sentry_for, or has another genesis",
                f"; run `bftkit config allow HOME {self._own.hex()} --as-sentry` there",
            )
        if key and label != address:
            return _Hints(f"the sentry {address} of {short(key)}", "has lost that node, or that node refuses this key")
        advice = f"; ask its operator to add {self._own.hex()} to allowed_peers"
        if self._own in self._roster.validators:
            advice += "; if all validators refuse this one, they have probably removed it while it was down"
        return _Hints(f"the address {address} of {short(key)}" if key else f"the seed {address}", refusal, advice)

    @contextmanager
    def _noting_failure(self, target: Target, needed: _Hints | None) -> Iterator[None]:
        """Keep why a needed dial has failed, until another succeeds, and report a refusal that has lasted."""
        try:
            yield
        except (OSError, WireError) as error:
            if needed:
                self._dials.note_failure(target, needed.name, needed.refusal, error, self._ticks)
                if self._dials.is_refused(target):
                    self._report("not-admitted", f"{needed.name} {needed.refusal}{needed.advice}")
            else:
                self._dials.forget_failure(target)
            raise
        self._dials.forget_failure(target)

    # --- Connections -------------------------------------------------------------------------------------------------

    @contextmanager
    def _reporting(self, host: str, *, is_needed: bool = False) -> Iterator[None]:
        """End the block at a fault of the peer. Report a lost connection only if this node needs the peer."""
        try:
            yield
        except Replaced as refusal:
            self._on_replaced(host, refusal.replacement)
        except HandshakeRefused as refusal:
            self._report(refusal.key or "peer-refused", f"refused the peer at {host}: {refusal.reason}")
        except WireError as error:
            self._report("peer-malformed", f"closed the connection to {host}: {error}")
        except OSError as error:
            # A peer that closes a connection may be stopping. The next dials show whether it is down or refuses.
            if is_needed and not isinstance(error, ConnectionResetError | BrokenPipeError):
                self._report("peer-unreachable", f"cannot connect to {host}: {str(error) or 'timed out'}")

    async def _run(self, session: Session, scope: CancelScope) -> None:
        """Run a connection to its end, unless the peer has a better one."""
        if self._replacement_of(session.record) is not None:
            return  # the newer record has arrived during the handshake
        connection = Connection(session, self.inbox, self._on_control)
        key = session.record.key
        if (rival := self._connections.get(key)) is not None:
            rank = self._rank(session)
            rival_rank = self._rank(rival.session)
            # Between equals, the client decides: it confirms a second connection only if it has lost the first.
            if rival_rank > rank or (rival_rank == rank and session.is_outbound):
                return
            self._connections.pop(key).close()
        if session.is_outbound:
            connection.try_send(HANDSHAKE, b"")
        self._connections[key] = connection
        self._has_connected = True
        try:
            with session.stream.budget:
                self._review()
                self._ask_for_records(connection)
            self._sockets.holders[scope] = session.stream.budget
            await connection.run()
        finally:
            connection.close()
            if self._has_other_way(connection):
                self._patience.note_end(key, connection.heartbeats.lag_ticks, self._ticks)
            self._targets_changed.notify()
            if self._connections.get(key) is connection:
                del self._connections[key]
                if session.way is Way.TO_SENTRY:
                    self._review()

    def _rank(self, session: Session) -> tuple[int, Way, bool]:
        """Order a peer's connections as the peer does: by its run, their ways, and the lower key's dial."""
        has_lower_key = self._own < session.record.key
        is_dialled_by_lower_key = session.is_outbound == has_lower_key
        return session.record.serial, session.way, is_dialled_by_lower_key

    # --- Records -----------------------------------------------------------------------------------------------------

    def _ask_for_records(self, connection: Connection) -> None:
        """Ask a peer for newer records of the validators. A connected one may be a thief with an old node key."""
        others = self._roster.validators.keys() - {self._own}
        for keys in (others - self._connections.keys(), others & self._connections.keys()):
            if keys:
                connection.try_send(WANTED, self._book.request_for(keys))

    def _on_control(self, connection: Connection, kind: int, data: bytes) -> None:
        if kind == WANTED:
            for answer, payloads in self._book.answer(data, shared=self._roster.located).items():
                connection.try_send(answer, *payloads)
        elif kind == SENTRY:
            self._on_sentry_frame(connection, FRAME.decode(data))
        elif kind == ROUTES:
            self._learn_routes(ROUTES_CODEC.decode(data))
        else:
            self._learn(RECORD.decode(data))

    def _on_sentry_frame(self, connection: Connection, frame: SentryFrame) -> None:
        if isinstance(frame, Guests | Dial):
            self._sentry.on_frame(connection, frame)
            if isinstance(frame, Guests) and connection.key in self._roster.wards:
                self._review()
        elif (ticket := self._ward.on_frame(connection, frame)) is not None and isinstance(frame, Visit):
            host = f"the sentry {ticket.sentry}"
            with self._reporting(host):
                self._admit(ticket, host, decode_knock(frame.knock), group=ticket.sentry)

    def _learn_routes(self, routes: Routes) -> None:
        """Store a validator's newest routes, or raise `MalformedMessage` for a forgery."""
        self._learn(routes.record)
        if routes.record.key in self._roster.located and self._book.are_news(routes):
            if not routes.is_signed(self._network):
                raise MalformedMessage("it has sent routes with an invalid signature")
            self._book.routes[routes.record.key] = routes
            self._targets_changed.notify()

    def _learn(self, record: NodeRecord) -> None:
        """Store a validator's newest record and disconnect its older one, or raise `MalformedMessage` for a forgery."""
        is_other_validator = record.key in self._roster.validators and record.key != self._own
        if not is_other_validator or not self._book.is_news(record):
            return
        if not record.is_signed(self._network):
            raise MalformedMessage("it has sent a record with an invalid signature")
        self._book.note(record, self._ticks)
        self._targets_changed.notify()
        if record.key in self._connections:
            self._connections.pop(record.key).close()

    def _replacement_of(self, record: NodeRecord) -> Replacement | None:
        return self._book.replacement_of(record, self._ticks)

    def _on_replaced(self, host: str, replacement: Replacement) -> None:
        """Sign a record that is newer than the one a peer has shown, unless a second node has displaced this one."""
        newer = replacement.record
        if self._is_renewing or not newer.replaces(self._identity.record):
            return
        if self._has_connected and replacement.is_running:
            place = f" at {newer.address}" if newer.address else ""
            text = f"the peer at {host} refuses this node, because another node{place} has started with the same key"
            self._report("own-key", f"{text}; stop one of them. This node connects again when the other has stopped")
        elif newer.serial + 1 >= LARGEST_NUMBER:
            self._report("own-key", f"{host} knows a record of this key that none can replace; rotate the key")
        else:
            self._report(
                "record-renewed",
                f"the peer at {host} knows a newer record of this key, so this node signs a new one; that is normal "
                "after a second node with the key has stopped, or if the data was lost and the clock set back",
            )
            self._is_renewing = True
            self._tasks.start_soon(self._renew, newer.serial + 1)

    async def _renew(self, least_serial: int) -> None:
        self._identity = await self._signed(self._identify(self._identity.record.address, least_serial))
        self._is_renewing = False
        while self._connections:  # the peers will refuse their node key
            _, connection = self._connections.popitem()
            connection.close()
