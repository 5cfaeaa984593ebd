"""A sentry's side of the circuits: it forwards for the keys that its operator lists.

Each sender pays for its own bytes, and a circuit's sockets count for the ward's peer. Only a key that the ward admits
gets a circuit, and at most two new ones a second. So neither strangers nor Byzantine validators can crowd a ward out.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from socket import socket
from typing import Final, NamedTuple

import anyio
from anyio import CancelScope
from anyio.abc import TaskGroup

from bftkit.chain.network.budget import Budget, KnockNumber, SocketQuota
from bftkit.chain.network.circuit import Circuit
from bftkit.chain.network.connection import Connection
from bftkit.chain.network.handshake import HANDSHAKE_TIMEOUT_S, Identity, Knock, Way, ward_label
from bftkit.chain.network.roster import Roster
from bftkit.chain.network.sentry_frames import FRAME, TICKET_BYTES, Dial, Dialled, Guests, SentryFrame, Visit
from bftkit.chain.network.sockets import connect, owned
from bftkit.chain.network.tls_stream import SENTRY
from bftkit.core.bounds import MAX_NAME, clipped
from bftkit.core.ids import MAX_MEMBERS

MAX_DIALS: Final = 2 * MAX_MEMBERS
"""Maximum number of a ward's dials that wait for a name server or an address."""


@dataclass
class _Ward:
    """A listed key that is connected to this node as to its sentry."""

    connection: Connection
    guests: dict[bytes, Budget] = field(default_factory=dict)
    """The keys that it admits, each with the places for its visits."""

    def tell(self, frame: SentryFrame) -> None:
        self.connection.send_control(SENTRY, FRAME.encode(frame))


class _Waiting(NamedTuple):
    """A peer's socket for which its ward has not come yet."""

    resources: ExitStack
    arrived: anyio.Event
    sockets: list[socket]


class Sentry:
    """The wards of a node, and their circuits.

    Args:
        roster: Has the listed keys and the budgets.
        quota: Counts the sockets.
    """

    def __init__(self, roster: Roster, quota: SocketQuota) -> None:
        self._roster = roster
        self._quota = quota
        self._wards: dict[str, _Ward] = {}
        """The wards, by the label in their guests' knocks."""
        self._dials: Counter[bytes] = Counter()
        self._waiting: dict[bytes, _Waiting] = {}
        self._scopes: dict[CancelScope, bytes] = {}
        """The ward of each circuit, from its first socket on."""
        self._circuits: set[Circuit] = set()

    def start(self, tasks: TaskGroup, shortcuts: Mapping[str, str]) -> None:
        """Begin to work. `shortcuts` maps the node's own address to a local one, for wards that dial each other."""
        self._tasks = tasks
        self._shortcuts = shortcuts

    def review(self, connections: Mapping[bytes, Connection]) -> None:
        """Take up the wards that have connected, and stop forwarding for a key that is no longer listed."""
        listed = self._roster.wards
        before, self._wards = self._wards, {}
        for key in listed & connections.keys():
            connection, label = connections[key], ward_label(key)
            if connection.session.way is Way.TO_SENTRY and not connection.session.is_outbound:
                is_same = label in before and before[label].connection is connection
                self._wards[label] = before[label] if is_same else _Ward(connection)
        for scope, key in self._scopes.items():
            if key not in listed:
                scope.cancel()

    def tick(self) -> None:
        """End the circuits that are idle."""
        for circuit in self._circuits:
            circuit.tick()

    def on_frame(self, connection: Connection, frame: Guests | Dial) -> None:
        """Do what a ward asks for. A key that has just been struck off the list may still ask."""
        ward = self._wards.get(ward_label(connection.key))
        if ward is None or ward.connection is not connection:
            return
        if isinstance(frame, Guests):
            ward.guests = {key: ward.guests.get(key) or Budget(0, 1) for key in frame.keys}
            self._roster.guests[connection.key] = frame.keys
        elif self._dials[connection.key] < MAX_DIALS:
            self._dials[connection.key] += 1
            self._tasks.start_soon(self._dial, ward, frame)
        else:
            ward.tell(Dialled(frame.number, None, "the sentry has too many dials under way"))

    def on_visit(self, client: socket, knock: Knock, data: bytes, identity: Identity) -> bool:
        """Pass a knock for a ward on and return True, or return False to have the socket closed.

        Raises:
            HandshakeRefused: The knock is forged.
        """
        ward = self._wards.get(knock.address)
        if ward is None or (guest := ward.guests.get(knock.record.key)) is None:
            return False
        identity.check(knock, server=ward.connection.key)
        # An old knock may be a copy, so strangers pay for it. Its key may also have to hear of a newer record.
        is_new = guest.note_knock(KnockNumber(knock.record.serial, knock.attempt), group=True)
        if (place := guest.take_place(group=is_new)) is None:
            return False
        budget = self._roster.budget_of(knock.record.key) if is_new else self._roster.strangers
        self._tasks.start_soon(self._visit, ward, client, data, budget, place)
        return True

    def on_ticket(self, client: socket, data: bytes) -> bool:
        """Join a ward's socket to the one that waits for it and return True, or return False for an unknown ticket."""
        if (waiting := self._waiting.pop(data[:TICKET_BYTES], None)) is None:
            return False
        waiting.resources.enter_context(owned(client))
        waiting.sockets.append(client)
        waiting.arrived.set()
        return True

    async def _visit(self, ward: _Ward, client: socket, knock: bytes, budget: Budget, place: CancelScope) -> None:
        # Both ends report a lost connection themselves.
        with suppress(OSError), owned(client), self._counted(ward, budget):
            await self._forward(ward, client, budget, partial(Visit, knock=knock), place)

    async def _dial(self, ward: _Ward, dial: Dial) -> None:
        budget = self._roster.budgets.get(dial.key or b"") or Budget(0, 0, self._roster.lender)
        with suppress(OSError), ExitStack() as stack:
            try:
                stack.enter_context(self._counted(ward, budget))
                client = await connect(self._shortcuts.get(dial.address, dial.address))
            except OSError as error:
                ward.tell(Dialled(dial.number, None, clipped(str(error), MAX_NAME)))
                return
            finally:
                self._dials -= Counter([ward.connection.key])
            stack.enter_context(owned(client))
            await self._forward(ward, client, budget, partial(Dialled, dial.number), CancelScope())

    @contextmanager
    def _counted(self, ward: _Ward, budget: Budget) -> Iterator[None]:
        """Count the two sockets of a circuit, and end the block if they lose their places or their ward its listing."""
        with CancelScope() as first, CancelScope() as second:
            self._scopes[first] = ward.connection.key
            try:
                with self._quota.place(first, budget), self._quota.place(second, budget):
                    yield
            finally:
                del self._scopes[first]

    async def _forward(
        self, ward: _Ward, peer: socket, budget: Budget, notice: Callable[[bytes], SentryFrame], place: CancelScope
    ) -> None:
        """Give a ward the ticket for a peer's socket, and run the circuit if the ward comes while `place` lasts."""
        ticket = os.urandom(TICKET_BYTES)
        with ExitStack() as resources:
            waiting = self._waiting[ticket] = _Waiting(resources, anyio.Event(), [])
            try:
                ward.tell(notice(ticket))
                with place, anyio.move_on_after(HANDSHAKE_TIMEOUT_S):
                    await waiting.arrived.wait()
            finally:
                self._waiting.pop(ticket, None)
            if waiting.sockets:
                circuit = Circuit(waiting.sockets[0], self._roster.budget_of(ward.connection.key), peer, budget)
                self._circuits.add(circuit)
                resources.callback(self._circuits.remove, circuit)
                await circuit.run()
