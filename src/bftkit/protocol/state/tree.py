"""Lookups and copy-on-write updates in a Merkle tree of rows.

The tree is a trie over key hashes. A subtree is a leaf if it has one record or its records fit in `LEAF_BYTES`;
otherwise it has 16 children. The shape and root therefore depend only on the content, not on the order of updates. Each
additional level of depth costs an attacker 16 times as many key guesses.

An update copies the nodes on its path, so the old root still leads to the old state. Functions that read nodes raise
`StateDamaged` if a node is corrupt.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import count, groupby

from bftkit.protocol.state.nodes import (
    EMPTY,
    FANOUT,
    LEAF_BYTES,
    PATH_BYTES,
    PIECE_BYTES,
    SLOTS_BYTES,
    NodeStore,
    Ref,
    child_of,
    children_of,
    digit_of,
    empty_inner,
    encode_leaf,
    make_record,
    open_record,
    path_of,
    set_child,
)

_LIST_HEADER_BYTES = 3
"""Maximum size of a leaf's msgpack list header, which is saved when leaves are merged."""


def record_in(records: Sequence[bytes], path: bytes) -> bytes | None:
    """Find the record with the given path in a sorted list, or return None."""
    place = bisect_left(records, path)
    return records[place] if place < len(records) and records[place].startswith(path) else None


def read(nodes: NodeStore, root: Ref, key: bytes) -> bytes | None:
    """Return the value of a key, or None if the key is absent."""
    pieces: list[bytes] = []
    while True:
        path, ref, depth = path_of(key, len(pieces)), root, 0
        while not ref[2]:
            ref = child_of(nodes.inner(ref), digit_of(path, depth))
            depth += 1
        record = record_in(nodes.leaf(ref), path)
        if record is None:
            return None
        pieces.append(open_record(record)[2])
        if len(pieces[-1]) < PIECE_BYTES:
            return b"".join(pieces)


def write(nodes: NodeStore, root: Ref, rows: Mapping[bytes, bytes | None]) -> Ref:
    """Write rows and return the new root.

    A value of None deletes the row.
    """
    # A change is a record, or a path alone for a deletion.
    changes: list[bytes] = []
    for key, value in rows.items():
        if value is None:
            changes.append(path_of(key))
            continue
        for piece in range(len(value) // PIECE_BYTES + 1):
            data = value[piece * PIECE_BYTES : (piece + 1) * PIECE_BYTES]
            changes.append(make_record(path_of(key, piece), key, piece, data))
    while changes:
        changes.sort()
        update = _Update(nodes)
        root = update.subtree(root, 0, changes)
        # If a value became shorter, delete its leftover pieces too.
        following = (path_of(key, piece + 1) for key, piece, _ in map(open_record, update.long_records))
        changes = [path for path in following if record_in(changes, path) is None]
    return root


class _Update:
    """Applies sorted changes to a tree."""

    def __init__(self, nodes: NodeStore) -> None:
        self._nodes = nodes
        self.long_records: list[bytes] = []
        """Replaced or deleted records that are long enough to be followed by another piece."""

    def subtree(self, ref: Ref, depth: int, changes: list[bytes]) -> Ref:
        """Apply changes to a subtree and return the result, which is `ref` itself if nothing changed."""
        if ref[2]:
            return self._leaf(ref, depth, changes)
        nodes = self._nodes
        node, size, changed_size = bytearray(nodes.inner(ref)), ref[1], -1
        for digit, group in _by_digit(changes, depth):
            old = child_of(node, digit)
            new = self.subtree(old, depth + 1, group)
            if new is not old:
                set_child(node, digit, new)
                size, changed_size = size + new[1] - old[1], new[1]
        if changed_size < 0:
            return ref
        nodes.drop(ref)
        may_fit = size - SLOTS_BYTES <= LEAF_BYTES + FANOUT * _LIST_HEADER_BYTES
        # If only one child remains, the last changed child is either that child or empty.
        if may_fit or changed_size in (0, size - SLOTS_BYTES):
            children = [child for child in children_of(node) if child[1]]
            if (may_fit or len(children) == 1) and all(child[2] for child in children):
                records = [record for child in children for record in nodes.leaf(child)]
                for child in children:
                    nodes.drop(child)
                return self._build(records, depth)
        return nodes.add_inner(node, size)

    def _leaf(self, ref: Ref, depth: int, changes: list[bytes]) -> Ref:
        before = self._nodes.leaf(ref)
        records = before.copy()
        for change in changes:
            path = change[:PATH_BYTES]
            place = bisect_left(records, path)
            is_there = place < len(records) and records[place].startswith(path)
            if is_there and len(records[place]) > PIECE_BYTES:
                self.long_records.append(records[place])
            records[place : place + is_there] = [change] if len(change) > PATH_BYTES else []
        if records == before:
            return ref
        self._nodes.drop(ref)
        return self._build(records, depth)

    def _build(self, records: list[bytes], depth: int) -> Ref:
        """Return a new subtree with these records."""
        if not records:
            return EMPTY
        if len(records) == 1 or sum(map(len, records)) < LEAF_BYTES:
            data = encode_leaf(records)
            if len(records) == 1 or len(data) <= LEAF_BYTES:
                return self._nodes.add_leaf(records, data)
        node, size = empty_inner(), SLOTS_BYTES
        for digit, group in _by_digit(records, depth):
            child = self._build(group, depth + 1)
            set_child(node, digit, child)
            size += child[1]
        return self._nodes.add_inner(node, size)


def _by_digit(records: list[bytes], depth: int) -> Sequence[tuple[int, list[bytes]]]:
    """Divide sorted records among the slots of an inner node."""
    if len(records) == 1:
        return ((digit_of(records[0], depth), records),)
    return [(digit, list(group)) for digit, group in groupby(records, lambda record: digit_of(record, depth))]


def leaves(nodes: NodeStore, ref: Ref, after: bytes = b"", depth: int = 0) -> Iterator[list[bytes]]:
    """Yield each leaf's records in path order, starting with the leaf that covers the path `after`.

    This function bypasses the node cache.
    """
    if ref[2]:
        if ref[1]:
            yield nodes.read_leaf(ref)
        return
    first = digit_of(after, depth) if after else 0
    for digit, child in zip(count(), children_of(nodes.read_inner(ref))):
        if digit >= first:
            yield from leaves(nodes, child, after if digit == first else b"", depth + 1)


def keys_in(nodes: NodeStore, ref: Ref) -> Iterator[bytes]:
    """Yield each key of a subtree once, in the order of their paths."""
    for records in leaves(nodes, ref):
        yield from (key for key, piece, _ in map(open_record, records) if not piece)


def differing_keys(nodes: NodeStore, old: Ref, new: Ref) -> Iterator[tuple[bytes, bool]]:
    """Yield `(key, is_in_new)` for each key that is in exactly one of the two trees."""
    if old[0] == new[0]:
        return
    if old[2] or new[2]:
        before, after = dict.fromkeys(keys_in(nodes, old)), dict.fromkeys(keys_in(nodes, new))
        yield from ((key, key in after) for key in before | after if (key in before) != (key in after))
        return
    for one, other in zip(children_of(nodes.read_inner(old)), children_of(nodes.read_inner(new)), strict=True):
        yield from differing_keys(nodes, one, other)
