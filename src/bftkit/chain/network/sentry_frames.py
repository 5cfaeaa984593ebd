"""What a sentry and its *ward*, the node that hides behind it, tell each other on their own connection.

The ward has one further socket to the sentry for each of its peers, so a slow peer delays no other. The sentry keeps a
peer's socket under a secret *ticket*, until the ward comes with that ticket in place of a knock. From then on, it
copies bytes between the two sockets, which are a *circuit*. The ward and its peer speak TLS through it as on a socket.
"""

from typing import Annotated, Final

from msgspec import Meta

from bftkit.chain.network.address_book import Address
from bftkit.chain.network.handshake import KNOCK_BYTES
from bftkit.core.bounds import Name, Number, PublicKey, WireStruct
from bftkit.core.codec import Codec

MAX_GUESTS: Final = 4_096
"""Maximum number of keys that can reach a ward through its sentries."""

TICKET_BYTES: Final = 16

TICKET_PREFIX: Final = bytes(2)
"""What precedes a ticket on a socket. A knock has its length there."""

Secret = Annotated[bytes, Meta(min_length=TICKET_BYTES, max_length=TICKET_BYTES)]


class Guests(WireStruct, frozen=True, tag=1):
    """The ward names the keys that it admits. The sentry admits them too, and forwards for no other."""

    keys: Annotated[tuple[PublicKey, ...], Meta(max_length=MAX_GUESTS)]


class Visit(WireStruct, frozen=True, tag=2):
    """A guest has knocked at the sentry."""

    ticket: Secret
    knock: Annotated[bytes, Meta(max_length=KNOCK_BYTES)]


class Dial(WireStruct, frozen=True, tag=3):
    """The ward asks for a circuit to an address, which the sentry resolves."""

    number: Number
    address: Address
    key: PublicKey | None
    """The peer that pays for the bytes from there, or None at a seed."""


class Dialled(WireStruct, frozen=True, tag=4):
    """The answer to a `Dial`: a ticket, or else why the sentry has no connection."""

    number: Number
    ticket: Secret | None
    problem: Name = ""


SentryFrame = Guests | Visit | Dial | Dialled
FRAME: Final[Codec[SentryFrame]] = Codec(SentryFrame)
