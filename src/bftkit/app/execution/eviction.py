"""The eviction policy for the parts of a budget whose entries can be dropped, such as sessions.

Usage is counted per holder rather than per key, because keys are free to create. Holders are also free to create for
their authority, so each authority has a separate order.
"""

from collections.abc import Iterator
from heapq import heappop, heappush, heapreplace
from typing import Any, Generic, Protocol, TypeVar

from bftkit.app.execution.budget import authority_of, is_within


class Evictable(Protocol):
    """The attributes that determine the eviction order."""

    @property
    def id(self) -> Any:
        """A unique, sortable identifier."""

    @property
    def holder(self) -> str:
        """The full name of the holder whose budget is charged."""

    @property
    def last_height(self) -> int:
        """Height at which the entry was last used, which never decreases."""


E = TypeVar("E", bound=Evictable)

_Rank = tuple[int, tuple[Any, ...], str]
"""A holder's negated usage, the height and id of its least recently used entry, and its name."""


class _Usage(Generic[E]):
    """The entries of one holder or authority."""

    def __init__(self) -> None:
        self.entries: dict[Any, tuple[E, int]] = {}
        """Each entry and the bytes charged for it, by id."""
        self.used = 0
        self.by_age: list[tuple[int, Any]] = []
        """A min-heap whose items may have a stale height or refer to a removed entry."""

    def charge(self, entry: E, size: int) -> None:
        _, before = self.entries.get(entry.id, (entry, 0))
        if not before:
            heappush(self.by_age, (entry.last_height, entry.id))
        self.entries[entry.id] = entry, size
        self.used += size - before

    def remove(self, entry: E) -> None:
        self.used -= self.entries.pop(entry.id)[1]
        if len(self.by_age) > 2 * len(self.entries):
            self.by_age = sorted((each.last_height, each.id) for each, _ in self.entries.values())

    def least_recent(self) -> E:
        # A stale item sorts too early, never too late, so the first up-to-date item is the true minimum.
        while True:
            last_height, entry_id = self.by_age[0]
            if entry_id not in self.entries:
                heappop(self.by_age)
            elif (entry := self.entries[entry_id][0]).last_height == last_height:
                return entry
            else:
                heapreplace(self.by_age, (entry.last_height, entry_id))


class _AuthorityUsage(_Usage[E]):
    """One authority's entries and holders."""

    def __init__(self) -> None:
        super().__init__()
        self.holders: dict[str, _Usage[E]] = {}
        self.ranks: dict[str, _Rank] = {}
        """The valid item in `_by_size` for each holder, which may sort too early."""
        self._by_size: list[_Rank] = []

    def set_rank(self, rank: _Rank) -> None:
        self.ranks[rank[2]] = rank
        heappush(self._by_size, rank)
        if len(self._by_size) > 2 * len(self.ranks):
            self._by_size = sorted(self.ranks.values())

    def largest(self) -> _Usage[E]:
        while True:
            rank = self._by_size[0]
            if self.ranks.get(name := rank[2]) is not rank:
                heappop(self._by_size)
                continue
            holder = self.holders[name]
            oldest = holder.least_recent()
            if rank == (current := (-holder.used, (oldest.last_height, oldest.id), name)):
                return holder
            self.set_rank(current)


class EvictionOrder(Generic[E]):
    """Counts the bytes of each holder and authority, and chooses the entries to evict.

    While an authority's largest holder exceeds its budget, the authority loses its least recently used entry if that
    entry is idle. Otherwise the largest holder loses its own least recently used entry. Among holders of equal size,
    the holder with the least recently used entry is chosen. An authority keeps its last entry, so that a budget below
    the size of one result does not make the group unusable.

    The order is derived from the entries, so snapshots do not store it. Each step takes amortized O(log n) time.
    """

    def __init__(self) -> None:
        self._authorities: dict[str, _AuthorityUsage[E]] = {}

    def charge(self, entry: E, size: int) -> None:
        """Add an entry of `size` bytes, or change the size of an existing entry."""
        name = authority_of(entry.holder)
        authority = self._authorities[name] = self._authorities.get(name) or _AuthorityUsage()
        holder = authority.holders[entry.holder] = authority.holders.get(entry.holder) or _Usage()
        holder.charge(entry, size)
        authority.charge(entry, size)
        authority.set_rank((-holder.used, (), entry.holder))

    def remove(self, entry: E) -> None:
        """Remove an entry and release its bytes."""
        authority = self._authorities[authority_of(entry.holder)]
        holder = authority.holders[entry.holder]
        holder.remove(entry)
        authority.remove(entry)
        if not holder.entries:
            del authority.holders[entry.holder], authority.ranks[entry.holder]
        if not authority.holders:
            del self._authorities[authority_of(entry.holder)]

    def excess(self, grown: str, capacity: int, idle_height: int) -> Iterator[E]:
        """Yield the entries to evict after the holder `grown` was charged, given its authority's capacity in bytes.

        Entries that were last used at or below `idle_height` are idle. The caller must remove each entry before it
        requests the next.
        """
        while (authority := self._authorities.get(authority_of(grown))) is not None:
            holder = authority.largest()
            if is_within(capacity, authority.used, holder.used) or len(authority.holders) == len(holder.entries) == 1:
                return
            oldest = authority.least_recent()
            yield oldest if oldest.last_height <= idle_height else holder.least_recent()
