"""Share a server's connections and parsing time, so that a flood cannot lock out other users.

A connection belongs to the user of its latest request. It is *anonymous*, and belongs to its address, before its first
request and after a request that was not admitted or had no rights. Input that contains a valid token ends this before
it is parsed, because behind a proxy the address does not distinguish a user from a flood.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import partial

import anyio

from bftkit.web.peer_socket import ConnectionEnd, PeerSocket
from bftkit.web.turns import Turns

SET_USER = "bftkit.set_user"
"""ASGI scope key of a callback that takes the request's authenticated user, or None."""
ANONYMOUS_SHARE = 1 / 8
"""Fraction of the limit that anonymous connections may always use, because every connection starts as one."""
CHEAP_TURNS, COSTLY_TURNS = 32, 4
"""Maximum number of anonymous connections whose input is processed in one iteration of the event loop, by its cost."""
CHEAP_BYTES = 512
"""Size up to which ASCII input, such as a health probe, is cheap.

A longer request, or an international host name, can take ten times as long.
"""


def _is_cheap(unparsed: bytes) -> bool:
    return len(unparsed) <= CHEAP_BYTES and unparsed.isascii()


class _Owners:
    """Connections by owner, with an index for finding the owner that has the most."""

    def __init__(self) -> None:
        self.owner_of: dict[PeerSocket, str] = {}
        self._owned: dict[str, OrderedDict[PeerSocket, None]] = {}
        self._by_count: dict[int, OrderedDict[str, None]] = {}

    def add(self, peer: PeerSocket, owner: str) -> None:
        self.owner_of[peer] = owner
        self._owned.setdefault(owner, OrderedDict())[peer] = None
        self._reindex(owner, 1)

    def discard(self, peer: PeerSocket) -> None:
        if (owner := self.owner_of.pop(peer, None)) is not None:
            del self._owned[owner][peer]
            self._reindex(owner, -1)

    def oldest_of_largest(self) -> PeerSocket:
        owner = next(iter(self._by_count[max(self._by_count)]))
        return next(iter(self._owned[owner]))

    def _reindex(self, owner: str, change: int) -> None:
        count = len(self._owned[owner])
        if before := count - change:
            del self._by_count[before][owner]
            if not self._by_count[before]:
                del self._by_count[before]
        if count:
            self._by_count.setdefault(count, OrderedDict())[owner] = None
        else:
            del self._owned[owner]


class ConnectionTable:
    """The open connections of one server."""

    def __init__(self, limit: int, user_in: Callable[[bytes], str | None] = lambda _: None) -> None:
        self._user_in = user_in
        self._limit = limit
        self._anonymous, self._authenticated = _Owners(), _Owners()
        self._cheap, self._costly = Turns(CHEAP_TURNS), Turns(COSTLY_TURNS)

    def add(self, peer: PeerSocket, address: str) -> None:
        """Add a new connection; at the limit, first abort the oldest connection of the largest owner."""
        anonymous = len(self._anonymous.owner_of)
        if anonymous + len(self._authenticated.owner_of) >= self._limit:
            owners = self._anonymous if anonymous >= ANONYMOUS_SHARE * self._limit else self._authenticated
            evicted = owners.oldest_of_largest()
            owners.discard(evicted)
            evicted.abort(ConnectionEnd.LIMIT)
        self._add_anonymous(peer, address)

    def set_user(self, peer: PeerSocket, address: str, user: str | None) -> None:
        """Assign a connection to `user`, or to its address if `user` is None."""
        if user == self._authenticated.owner_of.get(peer) or peer.is_lost:
            return
        self.discard(peer)
        if user is None:
            self._add_anonymous(peer, address)
        else:
            self._authenticated.add(peer, user)
            peer.turn = None

    def discard(self, peer: PeerSocket) -> None:
        """Remove a connection, unless it has been evicted already."""
        self._anonymous.discard(peer)
        self._authenticated.discard(peer)

    def _add_anonymous(self, peer: PeerSocket, address: str) -> None:
        self._anonymous.add(peer, address)
        peer.turn = partial(self._turn, peer, address)

    async def _turn(self, peer: PeerSocket, address: str, unparsed: Callable[[], bytes]) -> None:
        if (user := self._user_in(unparsed())) is not None:
            self.set_user(peer, address, user)
            await anyio.lowlevel.checkpoint()
            return
        async with (self._cheap if _is_cheap(unparsed()) else self._costly).turn(address):
            await anyio.lowlevel.checkpoint()
