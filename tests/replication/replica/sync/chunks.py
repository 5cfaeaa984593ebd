"""States in chunks, as others fetch them."""

from __future__ import annotations

from hashlib import sha256

from bftkit.core.merkle import MerkleTree
from bftkit.replication.replica.messages import SnapshotChunk


class Chunks:
    """An encoded state, cut."""

    def __init__(self, data: bytes, chunk_bytes: int) -> None:
        self.data = [data[start : start + chunk_bytes] for start in range(0, len(data), chunk_bytes)]
        self.tree = MerkleTree(len(data), chunk_bytes, [sha256(chunk).digest() for chunk in self.data])
        self.head = self.tree.head

    def message(self, position: int, number: int) -> SnapshotChunk:
        return SnapshotChunk(position, self.head, number, self.data[number], self.tree.path(number))
