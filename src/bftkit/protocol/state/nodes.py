"""Encoding, hashing and storage of Merkle tree nodes.

::

    record      path 32 | checksum 32 | piece number 4 | key length 2 | key | piece of the value
    leaf        msgpack list of records, sorted by path
    slot        digest 32 | size 8 | is a leaf 1
    inner node  16 slots | 16 blob numbers of 8

The path is a hash of the key, and its hexadecimal digits lead from the root to the record. The digest of a leaf covers
the paths and checksums of its records, so a proof can leave out the other rows. The digest of an inner node covers its
slots. Blob numbers differ from replica to replica, and no digest covers them.

On every read, a node is checked against the digest in its parent and a record against its checksum. Corruption
therefore cannot make a value appear wrong, stale or absent.
"""

from collections.abc import Callable, Iterator, Sequence
from hashlib import sha256
from operator import itemgetter
from struct import Struct
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Payload
from bftkit.core.ids import ZERO_DIGEST
from bftkit.errors import StateDamaged
from bftkit.protocol.state.database import Database

FANOUT = 16
LEAF_BYTES = 6_144
"""Maximum size of a leaf with more than one record.

It determines the tree's shape and is part of the format.
"""
PIECE_BYTES = 32_768
"""Size of the pieces into which values are split so that every node fits in a message.

The last piece is always shorter and may be empty.
"""

PATH_BYTES = 32
HASHED_BYTES = 64
"""Size of the record prefix (path and checksum) that a leaf's digest covers."""
SLOT = Struct(">32sQ?")
SLOTS_BYTES = FANOUT * SLOT.size
NUMBER = Struct(">q")

INNER_NODES_CACHED = 32_768
"""Maximum number of cached inner nodes (about 30 MB)."""
LEAF_BYTES_CACHED = 8 << 20

_PIECE = Struct(">IH")
_KEY_AT = HASHED_BYTES + _PIECE.size
_hashed_part = itemgetter(slice(HASHED_BYTES))
_READ_CHILD = [
    Struct(f">{digit * SLOT.size}x32sQ?{SLOTS_BYTES - (digit + 1) * SLOT.size + digit * NUMBER.size}xq").unpack_from
    for digit in range(FANOUT)
]
"""One function per child index that unpacks the child's slot and blob number from an inner node."""

Ref = tuple[bytes, int, bool, int]
"""Reference to a subtree: (digest, total size excluding blob numbers, is a leaf, blob number).

It is a plain tuple for speed, because every changed row creates several.
"""

EMPTY: Ref = (ZERO_DIGEST, 0, True, 0)

encode_leaf: Callable[[Sequence[bytes]], bytes] = msgspec.msgpack.Encoder().encode
_Leaf = Annotated[list[Payload], Meta(max_length=LEAF_BYTES // HASHED_BYTES)]
_decode_leaf: Callable[[bytes], list[bytes]] = msgspec.msgpack.Decoder(_Leaf).decode


def path_of(key: bytes, piece: int = 0) -> bytes:
    """Return the tree path for one piece of a row."""
    return sha256(piece.to_bytes(4) + key).digest()


def digit_of(path: bytes, depth: int) -> int:
    """Return the child slot that a path selects at this depth.

    The root has depth 0.
    """
    byte = path[depth >> 1]
    return byte & 15 if depth & 1 else byte >> 4


def make_record(path: bytes, key: bytes, piece: int, data: bytes) -> bytes:
    """Encode one piece of a row's value as a leaf record."""
    body = _PIECE.pack(piece, len(key)) + key + data
    return path + sha256(body).digest() + body


def open_record(record: bytes) -> tuple[bytes, int, bytes]:
    """Return a record's key, piece number and data.

    Raises:
        StateDamaged: The record does not match its checksum.
    """
    if sha256(record[HASHED_BYTES:]).digest() != record[PATH_BYTES:HASHED_BYTES]:
        raise StateDamaged(f"row checksum mismatch at Merkle tree path {record[:8].hex()}")
    piece, length = _PIECE.unpack_from(record, HASHED_BYTES)
    return record[_KEY_AT : _KEY_AT + length], piece, record[_KEY_AT + length :]


def leaf_digest(records: Sequence[bytes]) -> bytes:
    """Return the digest of a leaf."""
    return sha256(b"\x00" + b"".join(map(_hashed_part, records))).digest()


def inner_digest(node: bytes | bytearray) -> bytes:
    """Return the digest of an inner node, with or without its blob numbers."""
    return sha256(b"\x01" + node[:SLOTS_BYTES]).digest()


def open_leaf(ref: Ref, data: bytes) -> list[bytes]:
    """Decode the records in a leaf.

    Raises:
        StateDamaged: The leaf does not match the digest in `ref`.
    """
    try:
        records = _decode_leaf(data)
    except msgspec.DecodeError:
        records = []
    # A short record would shift the bytes that the digest covers into its neighbours.
    if not records or min(map(len, records)) < HASHED_BYTES or leaf_digest(records) != ref[0]:
        raise StateDamaged(f"digest mismatch in a Merkle tree leaf: expected {ref[0].hex()[:16]}")
    return records


def check_inner(ref: Ref, data: bytes) -> bytes:
    """Verify an inner node and return it unchanged.

    Raises:
        StateDamaged: The node does not match the digest in `ref`.
    """
    if inner_digest(data) != ref[0]:
        raise StateDamaged(f"digest mismatch in an inner Merkle tree node: expected {ref[0].hex()[:16]}")
    return data


def child_of(node: bytes | bytearray, digit: int) -> Ref:
    """Return the subtree in a slot of a stored inner node."""
    return _READ_CHILD[digit](node)


def children_of(node: bytes | bytearray) -> Iterator[Ref]:
    """Yield all children of a stored inner node, including empty subtrees."""
    return (read(node) for read in _READ_CHILD)


def set_child(node: bytearray, digit: int, ref: Ref) -> None:
    """Store a subtree reference in one of an inner node's child slots."""
    SLOT.pack_into(node, digit * SLOT.size, ref[0], ref[1], ref[2])
    NUMBER.pack_into(node, SLOTS_BYTES + digit * NUMBER.size, ref[3])


def empty_inner() -> bytearray:
    """Return an inner node whose slots are all empty, for `set_child`."""
    return bytearray(SLOT.pack(*EMPTY[:3]) * FANOUT + bytes(FANOUT * NUMBER.size))


class NodeStore:
    """Reads and verifies Merkle tree nodes, and tracks new and replaced nodes for the next commit.

    Nodes are immutable. Each new node gets a higher blob number than all earlier nodes.
    """

    def __init__(self, database: Database, last_number: int = 0) -> None:
        self.database: Database = database
        self.last_number: int = last_number
        self.new: dict[int, bytes] = {}
        """Nodes that the database does not have yet, by blob number."""
        self.replaced: list[int] = []
        """Blob numbers of stored nodes that the current state no longer uses.

        Earlier versions may still need them.
        """
        # Key the caches by the full reference. No digest covers blob numbers, so a corrupt number alone could otherwise
        # return the wrong node unverified.
        self._inner: dict[Ref, bytes] = {}
        self._leaves: dict[Ref, list[bytes]] = {}
        self._leaf_bytes = 0

    def _blob(self, ref: Ref, length: int) -> bytes:
        data = self.new.get(ref[3]) or self.database.blob(ref[3])
        if data is None or len(data) != length:
            raise StateDamaged(f"Merkle tree node {ref[3]} is missing or has the wrong size")
        return data

    def read_inner(self, ref: Ref) -> bytes:
        """Read an inner node, bypassing the cache.

        This method is thread-safe for committed versions.
        """
        return check_inner(ref, self._blob(ref, SLOTS_BYTES + FANOUT * NUMBER.size))

    def read_leaf(self, ref: Ref) -> list[bytes]:
        """Read a leaf's records, bypassing the cache.

        This method is thread-safe for committed versions.
        """
        return open_leaf(ref, self._blob(ref, ref[1])) if ref[1] else []

    def inner(self, ref: Ref) -> bytes:
        """Return an inner node, using the cache if possible."""
        node = self._inner.get(ref)
        if node is None:
            if len(self._inner) >= INNER_NODES_CACHED:
                self._inner.clear()
            node = self._inner[ref] = self.read_inner(ref)
        return node

    def leaf(self, ref: Ref) -> list[bytes]:
        """Return a leaf's records, using the cache if possible.

        The caller must not modify the list, because it is shared with the cache.
        """
        records = self._leaves.get(ref)
        if records is None:
            if self._leaf_bytes >= LEAF_BYTES_CACHED:
                self._leaves.clear()
                self._leaf_bytes = 0
            records = self._leaves[ref] = self.read_leaf(ref)
            self._leaf_bytes += ref[1]
        return records

    def add_leaf(self, records: Sequence[bytes], data: bytes) -> Ref:
        """Add a leaf, given its records and their encoding, and return a reference to the leaf."""
        self.last_number = number = self.last_number + 1
        self.new[number] = data
        return leaf_digest(records), len(data), True, number

    def add_inner(self, node: bytearray, size: int) -> Ref:
        """Add an inner node whose whole subtree takes `size` bytes."""
        self.last_number = number = self.last_number + 1
        self.new[number] = data = bytes(node)
        ref = inner_digest(data), size, False, number
        if len(self._inner) < INNER_NODES_CACHED:
            self._inner[ref] = data
        return ref

    def drop(self, ref: Ref) -> None:
        """Record that the current state no longer uses a node."""
        number = ref[3]
        if not ref[2]:
            self._inner.pop(ref, None)
        elif self._leaves.pop(ref, None):
            self._leaf_bytes -= ref[1]
        if ref[1] and self.new.pop(number, None) is None:
            self.replaced.append(number)
