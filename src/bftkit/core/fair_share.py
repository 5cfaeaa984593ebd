"""Divide a node's room and turns between authorities, and then between the holders of each (decision 0120).

An authority can issue any number of names, so a limit per name does not limit an organization. `Usage` divides space,
and `FairQueue` divides turns. Both identify a party by its holder name, such as ``b"acme/shop"``.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Generic, Protocol, TypeVar


class Held(Protocol):
    """Anything that is attributed to a holder."""

    @property
    def holder(self) -> bytes:
        """The holder's full name."""


H = TypeVar("H", bound=Held)
T = TypeVar("T")


def authority_of(holder: bytes) -> bytes:
    """Return the authority in a holder's name, which is empty for the embedding program and without TLS."""
    return holder.partition(b"/")[0] if b"/" in holder else b""


def of_busiest_authority(holders: Mapping[T, bytes]) -> list[T]:
    """Return the items of the authority that has the most, in their order, given the holder of each item."""
    items: dict[bytes, list[T]] = {}
    for item, holder in holders.items():
        items.setdefault(authority_of(holder), []).append(item)
    return max(items.values(), key=len)


class Usage:
    """The amount of one resource that each authority and each holder uses."""

    def __init__(self) -> None:
        self.total: int = 0
        self.by_holder: Counter[bytes] = Counter()
        self.by_authority: Counter[bytes] = Counter()

    def add(self, holder: bytes, amount: int = 1) -> None:
        """Charge `amount` to a holder; a negative amount releases the resource."""
        self.total += amount
        for amounts, name in (self.by_holder, holder), (self.by_authority, authority_of(holder)):
            if used := amounts.pop(name, 0) + amount:
                amounts[name] = used

    def left(self, holder: bytes, capacity: int) -> int:
        """Return how much more the holder's authority may use of a resource that cannot be taken back.

        The usage of other authorities counts half. One authority can therefore use all of `capacity`, the next one
        still finds half of it, and the total stays within twice the capacity.
        """
        own = self.by_authority.get(authority_of(holder), 0)
        return capacity - own - (self.total - own + 1) // 2

    def has_room(self, holder: bytes, capacity: int, amount: int = 1) -> bool:
        """Return whether a holder may use `amount` more, which requires that it uses less than its authority has left.

        This leaves room for the authority's other holders (dynamic thresholds: Choudhury and Hahne, IEEE/ACM
        Transactions on Networking 1998).
        """
        return self.by_holder.get(holder, 0) + amount <= self.left(holder, capacity)

    def busiest(self, authority: bytes | None = None) -> bytes | None:
        """Return the holder with the highest usage in `authority`, by default in the authority that uses the most."""
        if authority is None:
            authority = max(self.by_authority, key=self.by_authority.__getitem__, default=None)
        holders = (each for each in self.by_holder if authority_of(each) == authority)
        return max(holders, key=self.by_holder.__getitem__, default=None)

    def displaced_by(self, holder: bytes) -> bytes | None:
        """Return the holder that must give one unit of an exhausted resource to `holder`, or None if there is none."""
        # Two parties that differ by one unit would displace each other forever.
        own = authority_of(holder)
        if max(self.by_authority.values(), default=0) > self.by_authority[own] + 1:
            return self.busiest()
        other = self.busiest(own)
        return other if other is not None and self.by_holder[other] > self.by_holder[holder] + 1 else None


class FairQueue(Generic[H]):
    """A queue that serves authorities round robin, and likewise the holders of each authority.

    The items of one holder keep their order.
    """

    def __init__(self, items: Iterable[H], after: bytes) -> None:
        """Queue `items`, and resume the rotation after the authority of the holder `after`, which was served last."""
        self._queues: OrderedDict[bytes, OrderedDict[bytes, deque[H]]] = OrderedDict()
        for item in items:
            self.append(item)
        last = authority_of(after)
        for authority in sorted(self._queues, key=lambda name: (name <= last, name)):
            self._queues.move_to_end(authority)

    def __bool__(self) -> bool:
        return bool(self._queues)

    def append(self, item: H) -> None:
        """Add an item after the other items of its holder."""
        if (authority := authority_of(item.holder)) not in self._queues:
            self._queues[authority] = OrderedDict()
        if item.holder not in (holders := self._queues[authority]):
            holders[item.holder] = deque()
        holders[item.holder].append(item)

    def popleft(self) -> H:
        """Remove and return the next item."""
        authority, holders = self._queues.popitem(last=False)
        holder, items = holders.popitem(last=False)
        item = items.popleft()
        if items:
            holders[holder] = items
        if holders:
            self._queues[authority] = holders
        return item

    def put_back(self, items: Sequence[H]) -> None:
        """Undo the calls to `popleft` that returned `items`, so that their holders keep their turns."""
        for item in reversed(items):
            holders = self._queues.setdefault(authority := authority_of(item.holder), OrderedDict())
            holders.setdefault(item.holder, deque()).appendleft(item)
            holders.move_to_end(item.holder, last=False)
            self._queues.move_to_end(authority, last=False)


def fair_queue(items: Sequence[H], after: bytes) -> FairQueue[H] | deque[H]:
    """Return a `FairQueue`, or a cheaper plain queue if all items have the same holder."""
    for item in items:
        if item.holder != items[0].holder:
            return FairQueue(items, after)
    return deque(items)


def fair_choice(items: Sequence[H], count: int, after: bytes) -> list[H]:
    """Return the first `count` items that a `FairQueue` would serve."""
    queue = fair_queue(items, after)
    return [queue.popleft() for _ in range(min(count, len(items)))]
