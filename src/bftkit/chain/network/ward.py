"""A hidden node's side of the circuits. It opens sockets only to its sentries, and resolves no other name."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count
from socket import socket
from typing import Final, NamedTuple

import anyio

from bftkit.chain.network.connection import Connection
from bftkit.chain.network.handshake import KNOCK_BYTES, Way
from bftkit.chain.network.sentry_frames import FRAME, MAX_GUESTS, TICKET_PREFIX, Dial, Dialled, Guests, Offer, Visit
from bftkit.chain.network.sockets import connect, join_address
from bftkit.chain.network.tls_stream import SENTRY
from bftkit.chain.protocol.health.trouble import Trouble, TroubleCode

DIAL_TIMEOUT_S: Final = 30.0
"""How long a sentry may take to resolve a name and to reach one of its addresses, in seconds."""


class Ticket(NamedTuple):
    """The right to one circuit."""

    sentry: str
    """The sentry's address in the settings."""
    dialled: str
    """The IP address and the port at which it has answered. Its name may also stand for other machines."""
    secret: bytes

    async def redeem(self) -> socket:
        """Return a socket that leads to the peer, or raise `OSError`."""
        return await connect(self.dialled, (TICKET_PREFIX + self.secret).ljust(KNOCK_BYTES, b"\0"))


@dataclass
class _Request:
    """A dial that waits for its sentry."""

    answered: anyio.Event = field(default_factory=anyio.Event)
    answer: Dialled = field(default=Dialled(0, None, "the connection to that sentry is lost"))


@dataclass
class _Link:
    """A sentry that forwards for this node."""

    connection: Connection
    dialled: str
    guests: tuple[bytes, ...] = ()
    """What it was last told."""
    requests: dict[int, _Request] = field(default_factory=dict)


class Ward:
    """A node's sentries. A node that has none dials by itself.

    Args:
        sentries: The addresses at which this node dials them.
    """

    def __init__(self, sentries: Sequence[str]) -> None:
        self.sentries: Sequence[str] = sentries
        self._links: dict[str, _Link] = {}
        self._published: dict[str, str] = {}
        """The address that each sentry advertises. It is kept while the sentry is down."""
        self._refusing: dict[str, Connection] = {}
        """The connected sentries that do not list this node."""
        self._guests: tuple[bytes, ...] = ()
        self._numbers = count()

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys of the sentries that forward now."""
        return tuple(sorted(link.connection.key for link in self._links.values()))

    @property
    def published(self) -> tuple[str, ...]:
        """The addresses at which peers reach this node."""
        return tuple(sorted(set(self._published.values())))

    def review(self, connections: Mapping[bytes, Connection], guests: Collection[bytes]) -> None:
        """Forget the sentries that have gone, and tell the others whom this node admits, most important first."""
        self._guests = tuple(sorted([*guests][:MAX_GUESTS]))
        self._published = {sentry: each for sentry, each in self._published.items() if sentry in self.sentries}
        self._refusing = {sentry: each for sentry, each in self._refusing.items() if connections.get(each.key) is each}
        for sentry, link in list(self._links.items()):
            if connections.get(link.connection.key) is not link.connection:
                self._drop(sentry)
            elif link.guests != self._guests:
                link.guests = self._guests
                link.connection.send_control(SENTRY, FRAME.encode(Guests(self._guests)))

    def _drop(self, sentry: str) -> None:
        if link := self._links.pop(sentry, None):
            for request in link.requests.values():
                request.answered.set()

    def troubles(self, own: bytes) -> list[Trouble]:
        """List the sentries that are connected, but do not forward."""
        text = f"does not forward for this node; add {own.hex()} to its sentry_for"
        return [Trouble(TroubleCode.REFUSED, f"the sentry {sentry} {text}") for sentry in self._refusing]

    def on_frame(self, connection: Connection, frame: Offer | Visit | Dialled) -> Ticket | None:
        """Note what a sentry says, and return the ticket of a visit. No other peer is heard."""
        session = connection.session
        if session.way is not Way.TO_SENTRY or not session.is_outbound:
            return None
        sentry = session.sentry
        if isinstance(frame, Offer):
            self._on_offer(sentry, connection, is_listed=frame.is_listed)
        elif (link := self._links.get(sentry)) is not None:
            if isinstance(frame, Visit):
                return Ticket(sentry, link.dialled, frame.ticket)
            if request := link.requests.get(frame.number):
                request.answer = frame
                request.answered.set()
        return None

    def _on_offer(self, sentry: str, connection: Connection, *, is_listed: bool) -> None:
        self._drop(sentry)
        self._refusing.pop(sentry, None)
        if is_listed:
            self._links[sentry] = _Link(connection, join_address(*connection.stream.socket.getpeername()[:2]))
            self._published[sentry] = connection.session.record.address
        else:
            self._published.pop(sentry, None)
            self._refusing[sentry] = connection

    def way_for(self, attempt: int, addresses: Sequence[str]) -> tuple[str, str]:
        """Return the sentry, if any, and the address for a dial. Attempts differ in both, and reach all pairs."""
        sentries = list(self._links) or [""]
        shift = attempt // math.lcm(len(sentries), len(addresses))
        return sentries[attempt % len(sentries)], addresses[(attempt + shift) % len(addresses)]

    async def connect(self, sentry: str, address: str, key: bytes) -> socket:
        """Return a socket that leads through a sentry to an address, or raise `OSError`."""
        if (link := self._links.get(sentry)) is None:
            raise OSError("no sentry is connected")
        number = next(self._numbers)
        request = link.requests[number] = _Request()
        try:
            link.connection.send_control(SENTRY, FRAME.encode(Dial(number, address, key or None)))
            with anyio.fail_after(DIAL_TIMEOUT_S):
                await request.answered.wait()
        finally:
            del link.requests[number]
        if request.answer.ticket is None:
            raise OSError(f"{request.answer.problem} (through the sentry {sentry})")
        return await Ticket(sentry, link.dialled, request.answer.ticket).redeem()
