"""Share a node's relay capacity between the paths on which requests arrive.

A correct observer forwards the requests of correct and faulty parties on one connection, so a limit per connection
would drop both alike. Each request therefore carries its *path*: the names of its senders, nearest first. A faulty
sender can invent only the names after its own, which merely subdivides its own share.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from itertools import pairwise

from bftkit.core.fair_share import authority_of

RelayPath = tuple[bytes, ...]

NAME_BYTES = 1_024
"""Size charged to an item for each name in its path, which covers the memory of the path's branches."""


class _Branch:
    __slots__ = ("children", "items", "key", "path", "served", "size")

    path: RelayPath
    items: deque[bytes]
    """The items of a leaf, oldest first."""

    def __init__(self, key: bytes | None) -> None:
        self.key = key
        self.children: OrderedDict[bytes | None, _Branch] = OrderedDict()
        self.size = self.served = 0


def _keys(path: RelayPath) -> Iterator[bytes | None]:
    for name in path:
        yield authority_of(name)
        yield name
    yield None


def _size(path: RelayPath, item: bytes) -> int:
    return len(item) + NAME_BYTES * len(path)


class RelayQueue:
    """A bounded tree of queues in which, at each hop, authorities take turns and then their holders do."""

    def __init__(self, capacity: int, turn_bytes: int = 0) -> None:
        """Create a queue of `capacity` bytes, in which a branch keeps its turn until it has supplied `turn_bytes`."""
        self._capacity, self._turn_bytes = capacity, turn_bytes
        self._root = _Branch(None)
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def extend(self, path: RelayPath, items: Sequence[bytes]) -> None:
        """Add items, and then drop the newest items of the largest branches until the queue fits its capacity."""
        if not items:
            return
        branch, size = self._root, sum(_size(path, item) for item in items)
        for key in _keys(path):
            branch.size += size
            if key not in branch.children:
                branch.children[key] = _Branch(key)
            branch = branch.children[key]
        if not branch.size:
            branch.path, branch.items = path, deque()
        branch.size += size
        branch.items.extend(items)
        self._count += len(items)
        while self._root.size > self._capacity:
            self._evict()

    def _evict(self) -> None:
        trail = [self._root]
        while trail[-1].children:
            trail.append(max(trail[-1].children.values(), key=lambda child: child.size))
        leaf = trail[-1]
        # Dropping several items spreads the cost of the search.
        self._release(trail, [leaf.items.pop() for _ in range(1 + len(leaf.items) // 8)])

    def _release(self, trail: list[_Branch], items: list[bytes]) -> None:
        size = sum(_size(trail[-1].path, item) for item in items)
        self._count -= len(items)
        self._root.size -= size
        for parent, child in pairwise(trail):
            child.size -= size
            if not child.size:
                del parent.children[child.key]

    def _next_trail(self) -> list[_Branch]:
        trail = [self._root]
        while trail[-1].children:
            trail.append(next(iter(trail[-1].children.values())))
        return trail

    def first(self) -> bytes:
        """Return the next item of a queue that is not empty."""
        return self._next_trail()[-1].items[0]

    def popleft(self) -> tuple[RelayPath, bytes]:
        """Remove the next item from a queue that is not empty, and return its path and the item."""
        trail = self._next_trail()
        path, item = trail[-1].path, trail[-1].items.popleft()
        size = _size(path, item)
        for parent, child in pairwise(trail):
            child.served += size
            if child.served >= self._turn_bytes:
                child.served = 0
                parent.children.move_to_end(child.key)
        self._release(trail, [item])
        return path, item
