"""A state as one stream of bytes, of which any part can be verified against the roots of a checkpoint.

::

    stream   slot of the library's tree | slot of the application's tree | the first tree | the second tree
    tree     a leaf, or the slots of an inner node followed by its subtrees

Equal states have equal streams. Each slot holds the length of its subtree, and the roots cover all slots. So a source
can choose neither the bytes of a chunk nor the length of the stream. A chunk travels with the nodes above it, and with
the rest of the nodes at which it is cut.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import digest_of
from bftkit.core.merkle import MerkleRoot
from bftkit.errors import StateDamaged
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import (
    EMPTY,
    FANOUT,
    NUMBER,
    SLOT,
    SLOTS_BYTES,
    NodeStore,
    Ref,
    check_inner,
    children_of,
    empty_inner,
    encode_leaf,
    open_leaf,
    open_record,
    set_child,
)

TOP_BYTES = 2 * SLOT.size

LOADED_BYTES = 4 << 20
"""Nodes that `load` collects for one commit."""
LOADED_KEY_BYTES = 24 << 20
"""Memory for the keys that it collects. They come in random order, so each commit rewrites many pages of their
index."""
_KEY_OVERHEAD_BYTES = 100

_NO_NUMBERS = bytes(FANOUT * NUMBER.size)


class Trees(NamedTuple):
    """The two trees of a state."""

    library: Ref = EMPTY
    """Height, client sessions and pending reconfigurations."""
    application: Ref = EMPTY

    @classmethod
    def from_top(cls, top: bytes) -> "Trees":
        """Return the trees, without blob numbers, of a stream that begins so; StateDamaged for another length."""
        if len(top) != TOP_BYTES:
            raise StateDamaged("the beginning of the state has the wrong length")
        return cls(*((digest, size, is_leaf, 0) for digest, size, is_leaf in SLOT.iter_unpack(top)))

    @property
    def top(self) -> bytes:
        """Return the beginning of the stream."""
        return b"".join(SLOT.pack(*tree[:3]) for tree in self)

    @property
    def size(self) -> int:
        """Return the length of the stream in bytes."""
        return TOP_BYTES + self.library[1] + self.application[1]

    @property
    def roots(self) -> tuple[bytes, bytes]:
        """Return state root and sessions root, as a checkpoint has them."""
        return digest_of("rows", self.application[:3]), digest_of("library rows", self.library[:3])

    def are_of(self, checkpoint: Checkpoint) -> bool:
        """Return whether this is the state of a checkpoint."""
        return self.roots == (checkpoint.state_root, checkpoint.sessions_root)

    def head(self, chunk_bytes: int) -> MerkleRoot:
        """Return the identity under which replicas offer and request the stream."""
        return MerkleRoot(self.size, chunk_bytes, digest_of("stream", self.roots))


def is_stream_of(checkpoint: Checkpoint, head: MerkleRoot) -> bool:
    """Return whether `head` names the stream of a checkpoint, and not a snapshot of a state machine of bytes."""
    return head.root == digest_of("stream", (checkpoint.state_root, checkpoint.sessions_root))


def certifies_bytes(checkpoint: Checkpoint, head: MerkleRoot) -> bool:
    """Return whether each chunk that `verify_chunk` accepts for `head` is part of the checkpoint's state."""
    return head.root == checkpoint.snapshot_root or is_stream_of(checkpoint, head)


def _walk(
    read: Callable[[Ref], bytes], refs: Iterable[Ref], at: int, start: int, stop: int
) -> Iterator[tuple[int, bytes]]:
    """Yield offset and bytes of each node whose subtree overlaps a range of the stream; `refs` begin at `at`."""
    for ref in refs:
        if at >= stop:
            return
        if ref[1] and at + ref[1] > start:
            node = read(ref)
            yield at, node if ref[2] else node[:SLOTS_BYTES]
            if not ref[2]:
                yield from _walk(read, children_of(node), at + SLOTS_BYTES, start, stop)
        at += ref[1]


def _stored(nodes: NodeStore, trees: Trees, start: int, stop: int) -> Iterator[tuple[int, bytes]]:
    def read(ref: Ref) -> bytes:
        if not ref[2]:
            return nodes.read_inner(ref)
        records = nodes.read_leaf(ref)
        for record in records:
            open_record(record)
        return encode_leaf(records)

    yield 0, trees.top
    yield from _walk(read, trees, TOP_BYTES, start, stop)


def whole_stream(nodes: NodeStore, trees: Trees) -> Iterator[bytes]:
    """Yield the stream of a state, node by node. Raises StateDamaged."""
    return (node for _, node in _stored(nodes, trees, 0, trees.size))


def chunk_of(nodes: NodeStore, trees: Trees, start: int, stop: int) -> tuple[bytes, tuple[bytes, bytes]]:
    """Return a range of the stream, and its proof: the needed bytes before and after it. Raises StateDamaged."""
    found = list(_stored(nodes, trees, start, stop))
    data = b"".join(node for _, node in found)
    first = sum(len(node[: max(0, start - at)]) for at, node in found)
    end = first + min(stop, trees.size) - start
    return data[first:end], (data[:first], data[end:])


def verify_chunk(checkpoint: Checkpoint, head: MerkleRoot, number: int, chunk: bytes, proof: Sequence[bytes]) -> bool:
    """Return whether a chunk belongs to a snapshot of either kind.

    The chunk of a stream is verified against the checkpoint itself, any other against `head` alone (decision 0100).
    """
    if not is_stream_of(checkpoint, head):
        return head.verify_chunk(number, chunk, proof)
    start, stop = number * head.chunk_bytes, min((number + 1) * head.chunk_bytes, head.size)
    if not 0 <= start < stop or len(chunk) != stop - start or len(proof) != 2:
        return False
    reader = StreamReader((proof[0], chunk, proof[1]))
    try:
        trees = reader.top(checkpoint)
        found = [(0, trees.top), *_walk(reader.node, trees, TOP_BYTES, start, stop)]
        reader.require_end()
    except StateDamaged:
        return False
    # All bytes are of the stream now. The last condition makes sure that `chunk` is the requested part of them.
    return trees.size == head.size and sum(len(node[: max(0, start - at)]) for at, node in found) == len(proof[0])


class StreamReader:
    """Takes nodes from a stream that may be cut anywhere. Its methods raise StateDamaged at the first wrong byte."""

    def __init__(self, stream: Iterable[bytes | memoryview]) -> None:
        self._stream = iter(stream)
        self._buffer = bytearray()

    def _take(self, length: int) -> bytes:
        while len(self._buffer) < length:
            piece = next(self._stream, None)
            if piece is None:
                raise StateDamaged("the state is cut short")
            self._buffer += piece
        taken = bytes(self._buffer[:length])
        del self._buffer[:length]
        return taken

    def top(self, checkpoint: Checkpoint | None = None) -> Trees:
        """Read the beginning, and compare it with the roots of a checkpoint, if one is given."""
        top = self._take(TOP_BYTES)
        trees = Trees.from_top(top)
        if trees.top != top or (checkpoint is not None and not trees.are_of(checkpoint)):
            raise StateDamaged("its roots differ from the certified ones")
        return trees

    def node(self, ref: Ref) -> bytes:
        """Read the next node, which `ref` names; an inner node gets 0 for all blob numbers."""
        return self.leaf(ref)[0] if ref[2] else check_inner(ref, self._take(SLOTS_BYTES)) + _NO_NUMBERS

    def leaf(self, ref: Ref) -> tuple[bytes, list[bytes], list[bytes]]:
        """Read a leaf; return its bytes, its records and their keys."""
        data = self._take(ref[1])
        records = open_leaf(ref, data)
        keys = [open_record(record)[0] for record in records]
        if encode_leaf(records) != data:
            raise StateDamaged("a leaf of the tree is not encoded as replicas do")
        return data, records, keys

    def require_end(self) -> None:
        """Check that nothing follows."""
        if self._buffer or any(self._stream):
            raise StateDamaged("bytes follow the end of the state")


def verify_stream(stream: Iterable[bytes], checkpoint: Checkpoint) -> None:
    """Raise StateDamaged unless this is the whole stream of a checkpoint."""
    reader = StreamReader(stream)
    trees = reader.top(checkpoint)
    for _ in _walk(reader.node, trees, TOP_BYTES, 0, trees.size):
        pass
    reader.require_end()


def row_in_stream(stream: Iterable[bytes], key: bytes) -> bytes | None:
    """Return a row of the application in a stream, or None, with bounded memory. Raises StateDamaged."""
    reader, pieces = StreamReader(stream), dict[int, bytes]()
    for root in reader.top():  # the application's tree is the last one
        pieces, waiting = {}, [root]
        while waiting:
            if (ref := waiting.pop())[1] and not ref[2]:
                waiting += reversed(list(children_of(reader.node(ref))))
            elif ref[1]:
                _, records, keys = reader.leaf(ref)
                pieces.update(
                    open_record(record)[1:] for record, each in zip(records, keys, strict=True) if each == key
                )
    return b"".join(pieces[number] for number in sorted(pieces)) if pieces else None


class Loader:
    """Writes the trees of a stream into an empty database, in many commits and with bounded memory."""

    def __init__(self, database: Database, reader: StreamReader) -> None:
        self.nodes: NodeStore = NodeStore(database)
        self._reader = reader
        self._keys: dict[bytes, bool] = {}
        self._node_bytes = self._key_bytes = 0

    def tree(self, ref: Ref, *, is_indexed: bool) -> Ref:
        """Load the next subtree, and return it with its blob number. With `is_indexed`, its keys are stored too."""
        if not ref[1]:
            return EMPTY
        if not ref[2]:
            node = empty_inner()
            for digit, child in enumerate(children_of(self._reader.node(ref))):
                set_child(node, digit, self.tree(child, is_indexed=is_indexed))
            return self.nodes.add_inner(node, ref[1])
        if self._node_bytes >= LOADED_BYTES:
            self.commit(with_keys=self._key_bytes >= LOADED_KEY_BYTES)
        data, records, keys = self._reader.leaf(ref)
        self._node_bytes += len(data)
        if is_indexed:
            self._keys.update(dict.fromkeys(keys, True))
            self._key_bytes += sum(map(len, keys)) + len(keys) * _KEY_OVERHEAD_BYTES
        return self.nodes.add_leaf(records, data)

    def commit(self, *, with_keys: bool = True) -> None:
        """Write what was loaded so far."""
        database = self.nodes.database
        if with_keys:
            database.change_keys(self._keys)
            self._keys, self._key_bytes = {}, 0
        database.commit(self.nodes.new)
        self.nodes.new, self._node_bytes = {}, 0


def load(database: Database, stream: Iterable[bytes | memoryview]) -> tuple[NodeStore, Trees]:
    """Write a stream into an empty database. Raises StateDamaged if it does not match its own beginning."""
    reader = StreamReader(stream)
    library, application = reader.top()
    loader = Loader(database, reader)
    trees = Trees(loader.tree(library, is_indexed=False), loader.tree(application, is_indexed=True))
    reader.require_end()
    loader.commit()
    return loader.nodes, trees
