"""Receive a snapshot from peers, chunk by chunk, into a file that becomes the snapshot when it is complete.

The name of the file holds the height and the Merkle root of the snapshot, so a restarted node continues the transfer.
Nothing is synced before the end. If a loss of power damages the file, the chunks do not match the root in the end.
"""

import hashlib
from collections.abc import Iterator
from typing import NamedTuple

from bftkit.core.merkle import MerkleRoot, MerkleTree
from bftkit.errors import StorageError
from bftkit.host.storage.atomic_write import join
from bftkit.host.storage.file_header import PREAMBLE_BYTES, encode_preamble
from bftkit.host.storage.interface import AppendFile, Storage
from bftkit.host.storage.snapshots.file import MAGIC, VERSION

SUFFIX = ".incoming"


class Arrived(NamedTuple):
    """A snapshot of which a previous run has received a part."""

    height: int
    root: bytes
    """Merkle root of its chunks, see `bftkit.core.merkle.MerkleRoot`."""
    chunks: int
    """Number of received chunks; they are the first ones."""


class IncomingSnapshot:
    """A snapshot that is being received."""

    def __init__(self, storage: Storage, directory: str, height: int, head: MerkleRoot) -> None:
        """Open the file of a snapshot; continue after the chunks that a previous run has received."""
        self.height = height
        self.head = head
        self.path: str = incoming_path(directory, height, head)
        self._storage = storage
        self.file: AppendFile = storage.open_append(self.path)
        # The last chunk may be shorter. Any other incomplete chunk is received again.
        arrived = storage.size(self.path) - PREAMBLE_BYTES
        self.chunks: int = head.chunks if arrived >= head.size else max(arrived, 0) // head.chunk_bytes
        """Number of received chunks; they are the first ones."""
        self.digests: list[bytes] = []
        """SHA-256 digests of the chunks that `read` has yielded."""
        self.digest: hashlib._Hash = hashlib.sha256()
        """SHA-256 state of these chunks together."""

    def is_of(self, height: int, head: MerkleRoot) -> bool:
        """Return whether this is the snapshot with this height and Merkle root."""
        return (self.height, self.head) == (height, head)

    def add(self, number: int, chunk: bytes | memoryview) -> bool:
        """Write a chunk; return False if one before it is missing.

        A chunk that was received before is replaced, and the ones after it have to be received again.

        Raises:
            StorageFull: the disk is full.
        """
        if number > self.chunks:
            return False
        if number:
            # This also removes what a full disk or a crash has left of a chunk.
            self.file.truncate(PREAMBLE_BYTES + number * self.head.chunk_bytes)
            self.file.write((chunk,))
        else:
            self.file.truncate(0)
            self.file.write((encode_preamble(MAGIC, VERSION), chunk))
        self.chunks = number + 1
        return True

    def read(self) -> Iterator[bytes]:
        """Yield all chunks in order. Call `is_sound` afterwards to verify them."""
        self.digests.clear()
        self.digest = hashlib.sha256()
        for number in range(self.chunks):
            start = number * self.head.chunk_bytes
            length = min(self.head.chunk_bytes, self.head.size - start)
            chunk = self._storage.read(self.path, PREAMBLE_BYTES + start, length)
            self.digests.append(hashlib.sha256(chunk).digest())
            self.digest.update(chunk)
            yield chunk

    def is_sound(self) -> bool:
        """Return whether the chunks that `read` has yielded match the Merkle root."""
        return MerkleTree(self.head.size, self.head.chunk_bytes, self.digests).head == self.head

    def close(self) -> None:
        """Close the file and keep it."""
        self.file.close()

    def discard(self) -> None:
        """Close and remove the file."""
        self.file.close()
        remove_if_there(self._storage, self.path)


def incoming_path(directory: str, height: int, head: MerkleRoot) -> str:
    """Return the path of the file that a snapshot is received into."""
    return join(directory, f"{height:020d}-{head.root.hex()}{SUFFIX}")


def arrived_before(storage: Storage, directory: str, chunk_bytes: int) -> Arrived | None:
    """Return the newest snapshot that was received in part, or None."""
    # The names begin with the height in a fixed width, so the last one is the newest.
    for name in reversed(storage.list(directory)):
        height, _, root = name.removesuffix(SUFFIX).partition("-")
        if name.endswith(SUFFIX) and height.isdecimal():
            chunks = (storage.size(join(directory, name)) - PREAMBLE_BYTES) // chunk_bytes
            return Arrived(int(height), bytes.fromhex(root), max(chunks, 0))
    return None


def list_incoming(storage: Storage, directory: str) -> Iterator[tuple[int, str]]:
    """Yield height and path of each snapshot that was received in part."""
    for name in storage.list(directory):
        if name.endswith(SUFFIX):
            yield int(name.partition("-")[0]), join(directory, name)


def remove_if_there(storage: Storage, path: str) -> None:
    """Remove a file, unless another thread has done so already."""
    try:
        storage.remove(path)
    except StorageError:
        if storage.exists(path):
            raise
