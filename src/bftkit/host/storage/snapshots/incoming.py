"""Receive a snapshot from peers, chunk by chunk, into a file that becomes the snapshot when it is complete.

The file name contains the snapshot's height and Merkle root, so a restarted node can resume the transfer. The file is
synced only when it is complete. Damage from a power failure is detected by the final check against the root.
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


class PartialSnapshot(NamedTuple):
    """A snapshot that was partially received before the node restarted."""

    height: int
    root: bytes
    """Merkle root of the snapshot's chunks (see `bftkit.core.merkle.MerkleRoot`)."""
    chunks: int
    """Number of consecutive chunks received, counting from the start of the snapshot."""


class IncomingSnapshot:
    """A snapshot that is being received."""

    def __init__(self, storage: Storage, directory: str, height: int, head: MerkleRoot) -> None:
        """Open the download file, resuming after any chunks that it already contains."""
        self.height = height
        self.head = head
        self.path: str = incoming_path(directory, height, head)
        self._storage = storage
        self.file: AppendFile = storage.open_append(self.path)
        # The last chunk may be shorter. Any other incomplete chunk is received again.
        arrived = storage.size(self.path) - PREAMBLE_BYTES
        self.chunks: int = head.chunks if arrived >= head.size else max(arrived, 0) // head.chunk_bytes
        """Number of consecutive chunks received, counting from the start of the snapshot."""
        self.digests: list[bytes] = []
        """SHA-256 digests of the chunks that `read` has yielded."""
        self.digest: hashlib._Hash = hashlib.sha256()
        """Running SHA-256 hash of the chunks that `read` has yielded."""

    def matches(self, height: int, head: MerkleRoot) -> bool:
        """Return whether this snapshot has the given height and Merkle root."""
        return (self.height, self.head) == (height, head)

    def add(self, number: int, chunk: bytes | memoryview) -> bool:
        """Write a chunk and return True, or return False if an earlier chunk is missing.

        Rewriting a chunk discards all later chunks, which must then be received again.

        Raises:
            StorageFull: The disk is full.
        """
        if number > self.chunks:
            return False
        if number:
            # This also removes a partial chunk left by a full disk or a crash.
            self.file.truncate(PREAMBLE_BYTES + number * self.head.chunk_bytes)
            self.file.write((chunk,))
        else:
            self.file.truncate(0)
            self.file.write((encode_preamble(MAGIC, VERSION), chunk))
        self.chunks = number + 1
        return True

    def read(self) -> Iterator[bytes]:
        """Yield all chunks in order.

        Call `is_sound` afterwards to verify them.
        """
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
        """Close the file without deleting it, so that the transfer can resume."""
        self.file.close()

    def discard(self) -> None:
        """Close and remove the file."""
        self.file.close()
        remove_if_exists(self._storage, self.path)


def incoming_path(directory: str, height: int, head: MerkleRoot) -> str:
    """Return the path of a snapshot's download file."""
    return join(directory, f"{height:020d}-{head.root.hex()}{SUFFIX}")


def newest_partial(storage: Storage, directory: str, chunk_bytes: int) -> PartialSnapshot | None:
    """Return the newest partially received snapshot, or None."""
    # The names begin with the height in a fixed width, so the last one is the newest.
    for name in reversed(storage.list(directory)):
        height, _, root = name.removesuffix(SUFFIX).partition("-")
        if name.endswith(SUFFIX) and height.isdecimal():
            chunks = (storage.size(join(directory, name)) - PREAMBLE_BYTES) // chunk_bytes
            return PartialSnapshot(int(height), bytes.fromhex(root), max(chunks, 0))
    return None


def list_incoming(storage: Storage, directory: str) -> Iterator[tuple[int, str]]:
    """Yield the height and path of each partially received snapshot."""
    for name in storage.list(directory):
        if name.endswith(SUFFIX):
            yield int(name.partition("-")[0]), join(directory, name)


def remove_if_exists(storage: Storage, path: str) -> None:
    """Remove a file if it still exists, tolerating concurrent removal."""
    try:
        storage.remove(path)
    except StorageError:
        if storage.exists(path):
            raise
