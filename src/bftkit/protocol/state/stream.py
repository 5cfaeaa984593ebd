"""Serialization of a state as a byte stream in which any range can be verified against a checkpoint.

::

    stream   slot of the library's tree | slot of the application's tree | the first tree | the second tree
    tree     a leaf, or the slots of an inner node followed by its subtrees

Equal states have equal streams. Each slot holds the length of its subtree, and the roots cover all slots, so a sender
can forge neither a chunk's content nor the stream's length. A chunk's proof contains its ancestor nodes and the
remainder of any node that crosses a chunk boundary.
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
"""Total size of the nodes that `load` buffers per commit."""
LOADED_KEY_BYTES = 24 << 20
"""Number of bytes that `load` uses to buffer keys.

The buffer is large because keys arrive in random order, so each commit rewrites many index pages.
"""
_KEY_OVERHEAD_BYTES = 100

_NO_NUMBERS = bytes(FANOUT * NUMBER.size)


class Trees(NamedTuple):
    """The library and application Merkle trees that make up a state."""

    library: Ref = EMPTY
    """The tree that holds the height, client sessions and pending reconfigurations."""
    application: Ref = EMPTY

    @classmethod
    def from_top(cls, top: bytes) -> "Trees":
        """Parse a stream header into trees without blob numbers.

        Raises:
            StateDamaged: The header has the wrong length.
        """
        if len(top) != TOP_BYTES:
            raise StateDamaged(f"invalid state header length: expected {TOP_BYTES} bytes, got {len(top)}")
        return cls(*((digest, size, is_leaf, 0) for digest, size, is_leaf in SLOT.iter_unpack(top)))

    @property
    def top(self) -> bytes:
        """Return the stream header, which holds the root slots of both trees."""
        return b"".join(SLOT.pack(*tree[:3]) for tree in self)

    @property
    def size(self) -> int:
        """Return the length of the stream in bytes."""
        return TOP_BYTES + self.library[1] + self.application[1]

    @property
    def roots(self) -> tuple[bytes, bytes]:
        """Return the state root and the sessions root as they appear in a checkpoint."""
        return digest_of("rows", self.application[:3]), digest_of("library rows", self.library[:3])

    def are_of(self, checkpoint: Checkpoint) -> bool:
        """Return whether these trees match a checkpoint's roots."""
        return self.roots == (checkpoint.state_root, checkpoint.sessions_root)

    def head(self, chunk_bytes: int) -> MerkleRoot:
        """Return the `MerkleRoot` that identifies the stream during state transfer."""
        return MerkleRoot(self.size, chunk_bytes, digest_of("stream", self.roots))


def is_stream_of(checkpoint: Checkpoint, head: MerkleRoot) -> bool:
    """Return whether `head` identifies a checkpoint's row stream rather than an opaque snapshot."""
    return head.root == digest_of("stream", (checkpoint.state_root, checkpoint.sessions_root))


def certifies_bytes(checkpoint: Checkpoint, head: MerkleRoot) -> bool:
    """Return whether each chunk that `verify_chunk` accepts for `head` is part of the checkpoint's state."""
    return head.root == checkpoint.snapshot_root or is_stream_of(checkpoint, head)


def _walk(
    read: Callable[[Ref], bytes], refs: Iterable[Ref], at: int, start: int, stop: int
) -> Iterator[tuple[int, bytes]]:
    """Yield the offset and bytes of each tree node whose subtree overlaps the stream range from `start` to `stop`.

    The first subtree in `refs` begins at stream offset `at`.
    """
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
    """Serialize a state, yielding one tree node at a time.

    Raises:
        StateDamaged: A tree node is corrupt.
    """
    return (node for _, node in _stored(nodes, trees, 0, trees.size))


def chunk_of(nodes: NodeStore, trees: Trees, start: int, stop: int) -> tuple[bytes, tuple[bytes, bytes]]:
    """Return a range of the stream, and the bytes before and after it that form its proof.

    Raises:
        StateDamaged: A node is corrupt.
    """
    found = list(_stored(nodes, trees, start, stop))
    data = b"".join(node for _, node in found)
    first = sum(len(node[: max(0, start - at)]) for at, node in found)
    end = first + min(stop, trees.size) - start
    return data[first:end], (data[:first], data[end:])


def verify_chunk(checkpoint: Checkpoint, head: MerkleRoot, number: int, chunk: bytes, proof: Sequence[bytes]) -> bool:
    """Return whether a chunk belongs to a snapshot, which may be a row stream or opaque bytes.

    Row stream chunks are verified against the checkpoint, and other chunks only against `head` (decision 0100).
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
    # All bytes are now known to belong to the stream. The last condition checks that `chunk` has the right offset.
    return trees.size == head.size and sum(len(node[: max(0, start - at)]) for at, node in found) == len(proof[0])


class StreamReader:
    """Reads and verifies nodes from an arbitrarily chunked stream.

    Methods raise `StateDamaged` on invalid data.
    """

    def __init__(self, stream: Iterable[bytes | memoryview]) -> None:
        self._stream = iter(stream)
        self._buffer = bytearray()

    def _take(self, length: int) -> bytes:
        while len(self._buffer) < length:
            piece = next(self._stream, None)
            if piece is None:
                raise StateDamaged(
                    f"the state stream is truncated: expected {length} more bytes, got {len(self._buffer)}"
                )
            self._buffer += piece
        taken = bytes(self._buffer[:length])
        del self._buffer[:length]
        return taken

    def top(self, checkpoint: Checkpoint | None = None) -> Trees:
        """Read the stream header, and verify it against the checkpoint if one is given."""
        top = self._take(TOP_BYTES)
        trees = Trees.from_top(top)
        if trees.top != top or (checkpoint is not None and not trees.are_of(checkpoint)):
            raise StateDamaged("root mismatch: the state's roots differ from the certified roots")
        return trees

    def node(self, ref: Ref) -> bytes:
        """Read the next node and verify it against `ref`.

        The blob numbers of an inner node are set to 0.
        """
        return self.leaf(ref)[0] if ref[2] else check_inner(ref, self._take(SLOTS_BYTES)) + _NO_NUMBERS

    def leaf(self, ref: Ref) -> tuple[bytes, list[bytes], list[bytes]]:
        """Read the next leaf, and return its encoding, records and keys."""
        data = self._take(ref[1])
        records = open_leaf(ref, data)
        keys = [open_record(record)[0] for record in records]
        if encode_leaf(records) != data:
            raise StateDamaged("a Merkle tree leaf is not canonically encoded")
        return data, records, keys

    def require_end(self) -> None:
        """Check that the stream has no trailing data."""
        if self._buffer or any(self._stream):
            raise StateDamaged("unexpected trailing data in the state stream")


def verify_stream(stream: Iterable[bytes], checkpoint: Checkpoint) -> None:
    """Verify that a stream contains exactly the state at a checkpoint.

    Raises:
        StateDamaged: The stream is corrupt, is incomplete, or does not match the checkpoint.
    """
    reader = StreamReader(stream)
    trees = reader.top(checkpoint)
    for _ in _walk(reader.node, trees, TOP_BYTES, 0, trees.size):
        pass
    reader.require_end()


def row_in_stream(stream: Iterable[bytes], key: bytes) -> bytes | None:
    """Return an application row from a state stream, or None if the row is absent.

    Memory use is bounded regardless of the stream's length.

    Raises:
        StateDamaged: The stream is corrupt.
    """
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
        """Load the next subtree, and return a reference that includes its blob number.

        If `is_indexed` is true, the subtree's keys are also added to the key index.
        """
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
        """Commit the buffered tree nodes, and also the buffered keys if `with_keys` is true."""
        database = self.nodes.database
        if with_keys:
            database.change_keys(self._keys)
            self._keys, self._key_bytes = {}, 0
        database.commit(self.nodes.new)
        self.nodes.new, self._node_bytes = {}, 0


def load(database: Database, stream: Iterable[bytes | memoryview]) -> tuple[NodeStore, Trees]:
    """Load a state stream into an empty database.

    Raises:
        StateDamaged: The stream's content does not match its header.
    """
    reader = StreamReader(stream)
    library, application = reader.top()
    loader = Loader(database, reader)
    trees = Trees(loader.tree(library, is_indexed=False), loader.tree(application, is_indexed=True))
    reader.require_end()
    loader.commit()
    return loader.nodes, trees
