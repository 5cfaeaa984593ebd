"""Locate, serve and verify single tree nodes, so that a node can fetch only the subtrees that it lacks.

A receiver looks for its own copy of a subtree by level and first key, which do not depend on the rest of the state. It
requests a missing node by its offset in the snapshot's stream. Both lookups take one descent from the root.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from bftkit.core.bounds import MAX_PAYLOAD_BYTES
from bftkit.core.checkpoint import Checkpoint
from bftkit.core.merkle import MerkleRoot
from bftkit.errors import StateDamaged
from bftkit.protocol.state.nodes import (
    HEADER,
    LEAF_BYTES,
    MAX_NODE_BYTES,
    SLOT,
    Node,
    NodeStore,
    Ref,
    encode_node,
    node_length,
    open_node,
)
from bftkit.protocol.state.stream import TOP_BYTES, Trees

MAX_CHUNK_NODES = 64
"""Maximum number of nodes in one request."""

MAX_DESCENT_BYTES = 1 << 20
"""Total length of the requested nodes' ancestors at which a chunk ends.

Long keys make the ancestors much larger than the nodes that are sent. A node that directly follows the previous subtree
adds nothing, because its ancestors have just been read.
"""

ROOT_LEVEL = 256
"""The level of a root that has not been read, which is higher than any real level."""

_FULL_CHUNK_BYTES = MAX_PAYLOAD_BYTES - MAX_NODE_BYTES
"""Length at which a chunk ends regardless of the chunk size, so that its last node still fits in a message."""


class Subtree(NamedTuple):
    """What a parent says about one of its children.

    Subtrees sort from the lowest level up, and from left to right within a level.
    """

    level: int
    offset: int
    """Offset of the subtree in the state's stream."""
    tree: int
    """Index of the tree in `Trees`."""
    key: bytes
    """The subtree's first key, or empty bytes for a root."""
    ref: Ref
    ancestor_bytes: int = 0
    """Total length of the nodes above the subtree."""

    @property
    def likely_node_bytes(self) -> int:
        """Return the length of a leaf, or an estimate for the top node of a larger subtree."""
        return min(self.ref.size, LEAF_BYTES) if self.level else self.ref.size

    def children(self, node: Node) -> Iterator["Subtree"]:
        """Yield the subtrees below `node`, which must be the top node of this subtree."""
        refs = node.children()
        length = self.ref.size - sum(ref.size for ref in refs)
        offset = self.offset + length
        for key, ref in zip(node.keys, refs, strict=False):
            yield Subtree(node.level - 1, offset, self.tree, key, ref, self.ancestor_bytes + length)
            offset += ref.size


def roots_of(trees: Trees) -> list[Subtree]:
    """Return the trees of a state as subtrees, including the empty trees."""
    offsets = list(accumulate((ref.size for ref in trees), initial=TOP_BYTES))
    return [Subtree(ROOT_LEVEL, offsets[tree], tree, b"", ref) for tree, ref in enumerate(trees)]


class SubtreeFinder:
    """Looks for the subtrees of one state in another state.

    The finder caches its last path, so neighbouring lookups rarely read a node.
    """

    def __init__(self, trees: Trees, read: Callable[[Subtree], Node | None]) -> None:
        """Search `trees`, skipping every subtree for whose top node `read` returns None."""
        self._roots = roots_of(trees)
        self._read = read
        self._path: dict[int, tuple[Subtree, list[bytes], list[Subtree]]] = {}

    @classmethod
    def stored(cls, nodes: NodeStore, trees: Trees) -> "SubtreeFinder":
        """Return a finder for a committed state."""
        return cls(trees, lambda subtree: nodes.read(subtree.ref))

    def find(self, wanted: Subtree) -> Ref | None:
        """Return this state's reference to an equal subtree without reading that subtree, or None."""
        at = self._roots[wanted.tree]
        while at.ref.digest != wanted.ref.digest:
            if at.level <= wanted.level or not at.ref.size:
                return None
            if at.level not in self._path or self._path[at.level][0] != at:
                node = self._read(at)
                self._path[at.level] = (at, node.keys, list(at.children(node))) if node and node.level else (at, [], [])
            _, keys, children = self._path[at.level]
            if not (place := bisect_right(keys, wanted.key)):
                return None
            at = children[place - 1]
        return at.ref


class _ChunkCost:
    """Decides where a chunk ends, in the same way for the source and the receiver."""

    def __init__(self, chunk_bytes: int) -> None:
        self._room = min(chunk_bytes, _FULL_CHUNK_BYTES)
        self._descent_bytes = self._end = 0

    def add(self, offset: int, ref: Ref, node_bytes: int, ancestor_bytes: int) -> bool:
        """Count the top node of a subtree, and return whether the chunk is full."""
        if self._end not in (0, offset):
            self._descent_bytes += ancestor_bytes
        self._room, self._end = self._room - node_bytes, offset + ref.size
        return self._room <= 0 or self._descent_bytes >= MAX_DESCENT_BYTES


def serve_chunk(nodes: NodeStore, trees: Trees, offsets: Sequence[int], chunk_bytes: int) -> bytes | None:
    """Return the nodes at these stream offsets, or the roots if there are no offsets.

    The chunk ends early once it is `chunk_bytes` long or reaches `MAX_DESCENT_BYTES`. The result is None if an offset
    is repeated or is not the start of a node.

    Raises:
        StateDamaged: A node is corrupt.
    """
    if len(set(offsets)) < len(offsets):
        return None
    chunk, path = bytearray(), list[tuple[list[int], Node, int]]()
    roots, cost = roots_of(trees), _ChunkCost(chunk_bytes)
    for offset in offsets:
        if not TOP_BYTES <= offset < trees.size:
            return None
        while path and not path[-1][0][0] <= offset < path[-1][0][-1]:
            path.pop()
        # Each entry of the path has the offsets at which a node's children start and end, the node, and its length.
        while True:
            if not path:
                start, ref = next((root.offset, root.ref) for root in reversed(roots) if root.offset <= offset)
            elif place := bisect_right(path[-1][0], offset):
                start, ref = path[-1][0][place - 1], path[-1][1].child(place - 1)
            else:
                return None
            node = nodes.read(ref)
            if start == offset:
                break
            sizes = [size for _, size in SLOT.iter_unpack(node.slots)] if node.level else []
            length = ref.size - sum(sizes)
            path.append((list(accumulate(sizes, initial=start + length)), node, length))
        chunk += (data := b"".join(encode_node(node)))
        if cost.add(offset, ref, len(data), sum(length for *_, length in path)):
            break
    return bytes(chunk) if offsets else trees.top


def open_top(chunk: bytes, checkpoint: Checkpoint, head: MerkleRoot) -> Trees:
    """Verify and decode the chunk that holds the roots.

    Raises:
        StateDamaged: The roots do not match the checkpoint, or the offered size is false.
    """
    trees = Trees.from_top(chunk)
    if not trees.are_of(checkpoint) or trees.size != head.size:
        raise StateDamaged("root mismatch: the state's roots differ from the certified roots")
    return trees


def open_chunk(chunk: bytes, requested: Iterable[Subtree], chunk_bytes: int) -> list[bytes]:
    """Verify a chunk, and return the encoded top nodes of the first requested subtrees.

    Raises:
        StateDamaged: The chunk is not exactly what `serve_chunk` returns. A source therefore cannot trickle nodes.
    """
    found, end, cost = list[bytes](), 0, _ChunkCost(chunk_bytes)
    for subtree in requested:
        start, end = end, end + node_length(chunk[end : end + HEADER.size])
        found.append(chunk[start:end])
        open_node(subtree.ref.digest, found[-1])
        if cost.add(subtree.offset, subtree.ref, end - start, subtree.ancestor_bytes):
            break
    if end != len(chunk):
        raise StateDamaged("unexpected trailing data in a chunk of tree nodes")
    return found
