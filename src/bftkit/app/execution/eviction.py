"""The eviction policy for a full session table.

Fair shares apply per holder (the name in a client certificate) rather than per key, because keys are free to create.
"""

from collections.abc import Iterable
from heapq import heappop, heappush, heapreplace
from typing import Generic, Protocol, TypeVar

from bftkit.app.execution.requests import SessionId

SHARES = 16
"""Number of fair shares into which the session table is divided.

A share is at least two sessions.
"""


class Evictable(Protocol):
    """The session attributes that determine the eviction order."""

    id: SessionId
    holder: bytes
    last_height: int
    """Height at which the session was last used, which never decreases."""


S = TypeVar("S", bound=Evictable)

_Heap = list[tuple[int, SessionId]]
"""A min-heap of sessions by last use.

Entries may have a stale height or refer to a removed session.
"""


class EvictionOrder(Generic[S]):
    """Chooses which session to evict.

    If any holders exceed their share, the holder with the most sessions loses its least recently used session.
    Otherwise the least recently used session overall is evicted. A holder can therefore use spare capacity, but cannot
    crowd out smaller holders.

    The order is derived from the sessions, so snapshots do not store it. Each call takes amortized O(log n) time.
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
        """Session counts of the holders that exceed their share."""
        self._removed = 0
        for session in sessions:
            self.add(session)

    def add(self, session: S) -> None:
        """Add a session to the eviction order."""
        self._sessions[session.id] = session
        for heap in (self._all, self._by_holder.setdefault(session.holder, [])):
            heappush(heap, (session.last_height, session.id))
        self._count(session.holder, 1)

    def remove(self, session: S) -> None:
        """Remove a session from the eviction order."""
        del self._sessions[session.id]
        self._count(session.holder, -1)
        self._removed += 1
        if self._removed > len(self._sessions):  # bounds the number of stale heap entries
            self._build(self._sessions.values())

    def _count(self, holder: bytes, more: int) -> None:
        count = self._counts[holder] = self._counts.get(holder, 0) + more
        if count > self._share:
            self._large[holder] = count
        else:
            self._large.pop(holder, None)

    def first(self) -> S:
        """Return the session to evict next.

        The table must not be empty.
        """
        if not self._large:
            return self._least_recent(self._all)
        most = max(self._large.values())
        largest = [self._by_holder[holder] for holder, count in self._large.items() if count == most]
        return min(map(self._least_recent, largest), key=lambda session: (session.last_height, session.id))

    def _least_recent(self, heap: _Heap) -> S:
        # A stale entry sorts too early, never too late, so the first up-to-date entry is the true minimum.
        while True:
            last_height, session_id = heap[0]
            session = self._sessions.get(session_id)
            if session is None:
                heappop(heap)
            elif session.last_height == last_height:
                return session
            else:
                heapreplace(heap, (session.last_height, session_id))
