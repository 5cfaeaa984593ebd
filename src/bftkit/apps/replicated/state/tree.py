"""A copy-on-write Merkle B+ tree of rows in key order.

All leaves are at the same depth, and every inner node except the root has at least `MIN_CHILDREN` children. No choice
of keys can therefore make the tree deep.

Each write splits and merges nodes immediately, in memory, and `flush` only hashes the result. The shape depends on the
sequence of writes, but not on when a validator flushes, commits or reloads the tree. A write that changes no value does
not change the shape.

A long value is split into pieces. The first piece is stored under the row's key, and the others after all rows.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from itertools import accumulate

from bftkit.apps.replicated.state.nodes import (
    EMPTY,
    LEAF_BYTES,
    MAX_CHILDREN,
    PIECE_BYTES,
    ROW_BYTES,
    SLOT,
    Node,
    NodeStore,
    Ref,
    row_digest,
    slot_bytes,
)
from bftkit.core.ids import DIGEST_BYTES, ZERO_DIGEST

MIN_CHILDREN = MAX_CHILDREN // 4
MIN_LEAF_BYTES = LEAF_BYTES // 4
"""Weight below which a shrinking leaf is merged with a neighbour that has room."""

LAST_KEY = b"\xff"
"""Upper bound for all row keys, which start with either a UTF-8 field name or a zero byte."""

_Path = list[tuple[Node, int]]
"""The inner nodes from the root downwards, each with the index of the next node among its children."""


def piece_key(key: bytes, piece: int) -> bytes:
    """Return the key under which one piece of a row's value is stored.

    Further pieces are in the order of their rows, provided that no row key extends another row key with a zero byte.
    """
    return LAST_KEY + key + piece.to_bytes(4) if piece else key


def place_of(keys: list[bytes], key: bytes) -> int:
    """Return the index of the child that covers a key, given the keys of an inner node."""
    return bisect_right(keys, key, 1) - 1


class Tree:
    """One version of a tree, together with the changes that have not been hashed yet.

    All methods propagate database errors, after which the tree must not be used.
    """

    def __init__(self, nodes: NodeStore, ref: Ref = EMPTY, root: Node | None = None) -> None:
        """Open the tree at `ref`, or a fork of it whose current root node is `root`."""
        self._nodes = nodes
        self._ref = ref
        self._token, self._is_fork = object(), root is not None
        self._root = root or (nodes.root(ref) if ref.size else Node(0, [], bytearray(), []))
        self._replaced: list[int] = []
        self._detached: list[Ref] = []
        self._recent: dict[bytes, bytes] = {}
        """The short rows that were written since the last `flush`."""
        self._deferred: dict[bytes, bytes] = {}
        """Recent rows whose leaves hold an older value of the same length.

        Such an update cannot change the shape, so a frequently written row reaches its leaf only once more.
        """

    def fork(self) -> Tree:
        """Return a scratch copy in constant time.

        The copy must not be flushed, and is valid only until this tree changes.
        """
        self._write_deferred()
        return Tree(self._nodes, self._ref, self._root)

    # -- reading ----------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if the key is absent."""
        value = self._recent.get(key) or self._find(key)
        if value is None or len(value) < PIECE_BYTES:
            return value
        pieces = [value]
        while len(pieces[-1]) == PIECE_BYTES:
            pieces.append(self._find(piece_key(key, len(pieces))) or b"")
        return b"".join(pieces)

    def first_piece(self, key: bytes) -> bytes | None:
        """Return up to `PIECE_BYTES` of the value of a key, in a time that does not depend on its length."""
        return self._recent.get(key) or self._find(key)

    def _find(self, key: bytes) -> bytes | None:
        node = self._root
        while node.level:
            place = bisect_right(node.keys, key, 1) - 1
            child = node.values[place]
            node = child if type(child) is Node else self._nodes.child(node, place)
        place = bisect_right(node.keys, key) - 1
        return node.values[place] if place >= 0 and node.keys[place] == key else None

    def page(self, start: bytes, stop: bytes, reverse: bool = False) -> tuple[list[bytes], list[bytes]]:
        """Return the keys and values that the first leaf of a range contributes, or the last leaf if `reverse` is true.

        The range includes `start` and excludes `stop`. The lists are in ascending order, and are empty only if the
        range is empty. A value of `PIECE_BYTES` is only the first piece of its row.
        """
        self._write_deferred()
        while True:
            node, following = self._root, stop
            while node.level:
                place = bisect_left(node.keys, stop, 1) - 1 if reverse else place_of(node.keys, start)
                if place + 1 < len(node.keys):
                    following = node.keys[place + 1]
                node = self._nodes.child(node, place)
            first, end = bisect_left(node.keys, start), bisect_left(node.keys, stop)
            if first < end or following >= stop:
                return node.keys[first:end], node.values[first:end]
            start = following

    def items(self, start: bytes = b"", stop: bytes = LAST_KEY) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows from `start` (inclusive) to `stop` (exclusive) in key order."""
        while (page := self.page(start, stop))[0]:
            for key, value in zip(*page, strict=True):
                yield key, value if len(value) < PIECE_BYTES else self.get(key) or b""
            start = page[0][-1] + b"\x00"

    # -- writing ----------------------------------------------------------------------------------

    def put(self, key: bytes, value: bytes | None) -> None:
        """Write a row, or delete it if `value` is None."""
        if (recent := self._recent.get(key)) is not None:
            if value is not None and len(value) == len(recent):
                self._recent[key] = self._deferred[key] = value
                return
            del self._recent[key]
            self._deferred.pop(key, None)
        if value is None:
            new = None
        elif len(value) < PIECE_BYTES:
            new = self._recent[key] = value
        else:
            new = value[:PIECE_BYTES]
        old, piece = self._put(key, new), 0
        while (new and len(new) == PIECE_BYTES) or (old and len(old) == PIECE_BYTES):
            piece += 1
            at = piece * PIECE_BYTES
            new = None if value is None or at > len(value) else value[at : at + PIECE_BYTES]
            old = self._put(piece_key(key, piece), new)

    def _write_deferred(self) -> None:
        while self._deferred:
            self._put(*self._deferred.popitem())

    def _put(self, key: bytes, value: bytes | None) -> bytes | None:
        """Write or delete one piece, and return its previous value."""
        token, node = self._token, self._root
        if node.owner is not token:
            node = self._own_root()
        path: _Path = []
        while node.level:
            place = bisect_right(node.keys, key, 1) - 1
            path.append((node, place))
            child = node.values[place]
            node = child if type(child) is Node and child.owner is token else self._own(node, place)
        keys, weight = node.keys, node.weight
        place = bisect_left(keys, key)
        at = place * DIGEST_BYTES
        old: bytes | None = node.values[place] if place < len(keys) and keys[place] == key else None
        if value == old:
            return old
        if value is None:
            node.weight -= ROW_BYTES + len(key) + len(node.values[place])
            del keys[place], node.values[place], node.slots[at : at + DIGEST_BYTES]
        elif old is None:
            node.weight += ROW_BYTES + len(key) + len(value)
            keys.insert(place, key)
            node.values.insert(place, value)
            node.slots[at:at] = row_digest(key, value)
        else:
            node.weight += len(value) - len(old)
            node.values[place] = value
            node.slots[at : at + DIGEST_BYTES] = row_digest(key, value)
        if node.weight != weight and (
            not place or node.weight > LEAF_BYTES or (node.weight < weight and node.weight < MIN_LEAF_BYTES)
        ):
            self._rebalance(path)
        return old

    def delete_prefix(self, prefix: bytes) -> None:
        """Delete all rows whose keys begin with `prefix`, reading only the nodes at both ends of that range.

        The prefix must not end with the byte FF, and no shorter row key may be the beginning of the prefix.
        """
        self._write_deferred()
        self._recent = {}
        for start in (prefix, LAST_KEY + prefix):
            stop = start[:-1] + bytes([start[-1] + 1])
            while keys := self.page(start, stop)[0]:
                self._cut(keys[0], stop)

    def _cut(self, start: bytes, stop: bytes) -> None:
        """Remove the entries within a range from the highest node that has any on the path to the row `start`."""
        node, is_end_within = self._own_root(), False
        path: _Path = []
        while True:
            first, end = bisect_left(node.keys, start), bisect_left(node.keys, stop)
            if node.level and not is_end_within:
                end = place_of(node.keys, stop)  # this child may extend beyond the range
            if first < end:
                break
            place = place_of(node.keys, start)
            path.append((node, place))
            node, is_end_within = self._own(node, place), place < end
        for place in range(first, end) if node.level else ():
            self._discard(node, place)
        _take(node, first, end)
        self._rebalance(path)

    def _discard(self, parent: Node, place: int) -> None:
        """Record that a whole child is no longer used."""
        child = parent.values[place]
        if type(child) is Node:
            for each in range(len(child.keys) if child.level else 0):
                self._discard(child, each)
        elif parent.level == 1:
            self._replaced.append(child)
        else:
            self._detached.append(parent.child(place))

    # -- copying and balancing --------------------------------------------------------------------

    def _own_root(self) -> Node:
        if self._root.owner is not self._token:
            self._root = self._writable(self._root, is_shared=True)
            if self._ref.size:
                self._replaced.append(self._ref.number)
        return self._root

    def _own(self, parent: Node, place: int) -> Node:
        """Return a child that this tree may change, copying the child if necessary."""
        node = self._nodes.child(parent, place)
        if node.owner is not self._token:
            if node.owner is None:
                self._replaced.append(parent.values[place])
            node = parent.values[place] = self._writable(node, is_shared=self._is_fork)
        return node

    def _writable(self, node: Node, *, is_shared: bool) -> Node:
        """Return a version of a node that this tree may change."""
        if is_shared:
            node = Node(node.level, node.keys.copy(), node.slots.copy(), node.values.copy())
        # The stored blob preserves the old version. Without its digest, the decoded node is never found in the cache.
        node.owner, node.digest, node.weight = self._token, ZERO_DIGEST, node.weight or _weight(node)
        return node

    def _rebalance(self, path: _Path) -> None:
        """Restore the invariants after the node at the end of `path` has changed."""
        for parent, place in reversed(path):
            node = parent.values[place]
            if not node.keys:
                _take(parent, place, place + 1)
                continue
            is_small = len(node.keys) < MIN_CHILDREN if node.level else node.weight < MIN_LEAF_BYTES
            self._split(parent, self._merge(parent, place) if is_small else place)
        root = self._root
        if _is_too_large(root):
            self._root = Node(root.level + 1, root.keys[:1], bytearray(SLOT.size), [root], self._token)
            self._split(self._root, 0)
        elif root.level and len(root.keys) == 1:
            self._root = self._own(root, 0)

    def _merge(self, parent: Node, place: int) -> int:
        """Merge a small child with a neighbour if possible, and return the index of the result."""
        node = parent.values[place]
        for other in (place - 1, place + 1):
            if not 0 <= other < len(parent.keys):
                continue
            # Inner nodes always merge, even if they must be split again, because their fanout bounds the depth.
            if node.level or node.weight + _weight(self._nodes.child(parent, other)) <= LEAF_BYTES:
                first = min(place, other)
                left, right = self._own(parent, first), self._own(parent, first + 1)
                left.keys += right.keys
                left.slots += right.slots
                left.values += right.values
                left.weight += right.weight
                _take(parent, first + 1, first + 2)
                return first
        return place

    def _split(self, parent: Node, place: int) -> None:
        """Halve a child until all parts fit, and update their first keys in the parent."""
        node = parent.values[place]
        parent.keys[place] = node.keys[0]
        while _is_too_large(node):
            right, at = _take(node, _middle(node), len(node.keys)), (place + 1) * SLOT.size
            parent.keys.insert(place + 1, right.keys[0])
            parent.values.insert(place + 1, right)
            parent.slots[at:at] = bytes(SLOT.size)
            self._split(parent, place + 1)

    # -- hashing ----------------------------------------------------------------------------------

    def flush(self) -> Ref:
        """Hash the changed nodes, pass them to the node store, and return the new root."""
        self._write_deferred()
        root, nodes, self._recent = self._root, self._nodes, {}
        if root.owner is not None:
            for number in self._replaced:
                nodes.drop(number)
            for ref in self._detached:
                nodes.detach(ref)
            self._ref = self._hash(root) if root.keys else EMPTY
            root.owner, self._replaced, self._detached = None, [], []
        if self._ref.size:
            nodes.root(self._ref, root)
        return self._ref

    def _hash(self, node: Node) -> Ref:
        if node.level:
            for place, child in enumerate(node.values):
                if type(child) is Node:
                    digest, size, node.values[place] = self._hash(child)
                    SLOT.pack_into(node.slots, place * SLOT.size, digest, size)
        return self._nodes.add(node)


def _weight(node: Node) -> int:
    return 0 if node.level else ROW_BYTES * len(node.keys) + len(b"".join(node.keys)) + len(b"".join(node.values))


def _is_too_large(node: Node) -> bool:
    return len(node.keys) > MAX_CHILDREN if node.level else node.weight > LEAF_BYTES and len(node.keys) > 1


def _middle(node: Node) -> int:
    """Return the index of the first entry in the second half of a node."""
    if node.level:
        return len(node.keys) // 2
    weights = accumulate(ROW_BYTES + len(key) + len(value) for key, value in zip(node.keys, node.values, strict=True))
    return max(1, bisect_right(list(weights), node.weight // 2))


def _take(node: Node, first: int, end: int) -> Node:
    """Remove a range of entries from a node, and return them as a new node."""
    slots = slice(first * slot_bytes(node.level), end * slot_bytes(node.level))
    taken = Node(node.level, node.keys[first:end], node.slots[slots], node.values[first:end], node.owner)
    del node.keys[first:end], node.slots[slots], node.values[first:end]
    taken.weight = _weight(taken)
    node.weight -= taken.weight
    return taken
