"""Which session leaves a full table. Shares count for each holder, the name in a certificate: keys cost nothing."""

from collections.abc import Iterable
from heapq import heappop, heappush, heapreplace
from typing import Generic, Protocol, TypeVar

from bftkit.app.execution.requests import SessionId

SHARES = 16
"""A table has room for this many shares, of two sessions at least."""


class Evictable(Protocol):
    """What the order needs to know of a session."""

    id: SessionId
    holder: bytes
    last_height: int
    """It may rise at any time, and never falls."""


S = TypeVar("S", bound=Evictable)

_Heap = list[tuple[int, SessionId]]
"""Sessions by the height of their last use. An entry may have an earlier height, or name a session that is gone."""


class EvictionOrder(Generic[S]):
    """Chooses the session to evict: the least recently used one of the largest holder beyond its share, or else of all.

    So a holder may fill a table that has room, but cannot push out the sessions of smaller ones, not even by leaving no
    room for new ones. The order follows from the sessions alone, so no snapshot contains it. Each call costs O(log n),
    amortized.
    """

    def __init__(self, capacity: int, sessions: Iterable[S] = ()) -> None:
        self._share = max(2, capacity // SHARES)
        self._build(sessions)

    def _build(self, sessions: Iterable[S]) -> None:
        self._sessions: dict[SessionId, S] = {}
        self._all: _Heap = []
        self._by_holder: dict[bytes, _Heap] = {}
        self._counts: dict[bytes, int] = {}
        self._large: dict[bytes, int] = {}
        """The counts of the few holders that exceed their share."""
        self._removed = 0
        for session in sessions:
            self.add(session)

    def add(self, session: S) -> None:
        """Add a session."""
        self._sessions[session.id] = session
        for heap in (self._all, self._by_holder.setdefault(session.holder, [])):
            heappush(heap, (session.last_height, session.id))
        self._count(session.holder, 1)

    def remove(self, session: S) -> None:
        """Remove a session."""
        del self._sessions[session.id]
        self._count(session.holder, -1)
        self._removed += 1
        if self._removed > len(self._sessions):  # which bounds the entries of sessions that are gone
            self._build(self._sessions.values())

    def _count(self, holder: bytes, more: int) -> None:
        count = self._counts[holder] = self._counts.get(holder, 0) + more
        if count > self._share:
            self._large[holder] = count
        else:
            self._large.pop(holder, None)

    def first(self) -> S:
        """Return the session to evict; there must be one."""
        if not self._large:
            return self._least_recent(self._all)
        most = max(self._large.values())
        largest = [self._by_holder[holder] for holder, count in self._large.items() if count == most]
        return min(map(self._least_recent, largest), key=lambda session: (session.last_height, session.id))

    def _least_recent(self, heap: _Heap) -> S:
        # An outdated entry is too far in front, never too far behind. So the first one that is up to date is the least.
        while True:
            last_height, session_id = heap[0]
            session = self._sessions.get(session_id)
            if session is None:
                heappop(heap)
            elif session.last_height == last_height:
                return session
            else:
                heapreplace(heap, (session.last_height, session_id))
