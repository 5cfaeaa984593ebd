"""Save, verify, serve and remove snapshots.

Each snapshot is a single file in the format defined by `bftkit.host.storage.snapshots.file`.

A file gets its final name only after it is durable, so a crash never leaves an incomplete snapshot. A snapshot is
verified before its first use, and each chunk is verified again whenever it is read.
"""

import hashlib
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from bftkit.core.bounds import MAX_RESULT_BYTES, Payload
from bftkit.core.merkle import MAX_PATH, MerkleRoot, MerkleTree
from bftkit.errors import StorageError, StorageFull
from bftkit.host.storage.atomic_write import (
    TEMPORARY_SUFFIX,
    join,
    make_durable_directory,
    remove_leftovers,
    replace_file,
    sync_existing_entries,
)
from bftkit.host.storage.file_header import PREAMBLE_BYTES
from bftkit.host.storage.interface import Buffer, Storage
from bftkit.host.storage.snapshots.file import CHUNK_BYTES, SnapshotInfo, SnapshotWriter, encode_end, read_snapshot
from bftkit.host.storage.snapshots.incoming import (
    IncomingSnapshot,
    PartialSnapshot,
    incoming_path,
    list_incoming,
    newest_partial,
    remove_if_exists,
)

SUFFIX = ".snapshot"


class DamagedSnapshot(msgspec.Struct, frozen=True):
    """A description of a damaged snapshot, to be reported to the operator."""

    height: int
    path: str
    reason: str


class ServedChunk(NamedTuple):
    """A snapshot chunk with its Merkle inclusion proof."""

    data: Payload
    path: Annotated[tuple[Annotated[bytes, Meta(max_length=MAX_RESULT_BYTES)], ...], Meta(max_length=MAX_PATH)]
    """The chunk's Merkle path or, for a typed state, the tree nodes around the chunk.

    With long keys, these nodes exceed the size of a `Payload`.
    """


class SnapshotStore:
    """The snapshots in one directory.

    Only one thread at a time may add or remove snapshots. Other threads may concurrently serve chunks, and
    receive chunks of any snapshot except the one being added.
    """

    def __init__(self, storage: Storage, directory: str, chunk_bytes: int = CHUNK_BYTES) -> None:
        """Open a snapshot directory and delete stale temporary files.

        All snapshots must use the same chunk size.
        """
        self._storage = storage
        self._directory = directory
        self.chunk_bytes = chunk_bytes
        self._verified: dict[int, SnapshotInfo] = {}
        self._trees: dict[int, MerkleTree] = {}
        self._incoming: IncomingSnapshot | None = None
        self._adding = threading.Lock()
        """Lock that is held while a snapshot is being added."""
        self._arriving = threading.Lock()
        """Lock for `_incoming`, because chunks may arrive while an earlier snapshot is being restored."""
        self._handed_over = ""
        """Path of the last fully received snapshot, which must not be deleted because it may be in use."""
        self.damaged: dict[int, DamagedSnapshot] = {}
        """The snapshots that failed verification, by height.

        The store never uses them.
        """
        make_durable_directory(storage, directory)
        remove_leftovers(storage, directory)
        sync_existing_entries(storage, directory)

    def heights(self) -> list[int]:
        """Return the heights of all snapshots in order, including damaged ones."""
        names = [name.removesuffix(SUFFIX) for name in self._storage.list(self._directory) if name.endswith(SUFFIX)]
        return sorted(int(name) for name in names if name.isdecimal())

    def total_bytes(self) -> int:
        """Return the total size of all snapshot files, including partial downloads.

        Raises:
            StorageError: A file was removed concurrently.
        """
        return sum(self._storage.size(join(self._directory, name)) for name in self._storage.list(self._directory))

    def save(self, height: int, parts: Iterable[Buffer], manifest: bytes) -> SnapshotInfo:
        """Write a snapshot durably from a stream of buffers, replacing any snapshot at the same height.

        Only one chunk at a time is in memory.

        Raises:
            StorageFull: The disk is full. The partial file has been removed.
        """
        writer = SnapshotWriter(height, manifest, self.chunk_bytes)
        replace_file(self._storage, self._path(height), writer.content(parts))
        return self._saved(writer.info())

    @contextmanager
    def set_aside(self, parts: Iterable[Buffer]) -> Iterator[Iterator[bytes]]:
        """Write a stream to a temporary file, and yield an iterator that reads it back.

        Raises:
            StorageError: The file cannot be written, or the iterator finds it damaged.
        """
        path, writer = join(self._directory, "aside" + TEMPORARY_SUFFIX), SnapshotWriter(0, b"", self.chunk_bytes)

        def read(info: SnapshotInfo) -> Iterator[bytes]:
            for start, digest in zip(range(0, info.total_bytes, self.chunk_bytes), info.chunk_digests, strict=True):
                data = self._storage.read(path, PREAMBLE_BYTES + start, min(self.chunk_bytes, info.total_bytes - start))
                if sha256(data).digest() != digest:
                    raise StorageError(f"{path} is damaged", path)
                yield data

        try:
            replace_file(self._storage, path, writer.content(parts))
            yield read(writer.info())
        finally:
            with suppress(StorageFull):  # the next start removes it
                remove_if_exists(self._storage, path)

    def _saved(self, info: SnapshotInfo) -> SnapshotInfo:
        # Invalidate the cached tree of a replaced snapshot.
        self._trees.pop(info.height, None)
        self._verified[info.height] = info
        self.damaged.pop(info.height, None)
        return info

    def newest(self) -> SnapshotInfo | None:
        """Return the newest intact snapshot, or None if there is none.

        Any damaged snapshots found along the way are added to `damaged`.

        Raises:
            UnsupportedFormat: The snapshot has an unsupported format version.
        """
        for height in reversed(self.heights()):
            info = self.get(height)
            if info is not None:
                return info
        return None

    def get(self, height: int) -> SnapshotInfo | None:
        """Return the snapshot at a height, or None if it is missing or damaged."""
        if height in self._verified:
            return self._verified[height]
        path = self._path(height)
        if height in self.damaged or not self._storage.exists(path):
            return None
        found = read_snapshot(self._storage, path, height, self.chunk_bytes)
        if isinstance(found, str):
            self._report(height, found)
            return None
        self._verified[height] = found
        return found

    def tree(self, height: int) -> MerkleTree | None:
        """Return a snapshot's Merkle tree, or None if the snapshot is missing or damaged."""
        tree = self._trees.get(height)
        if tree is None and (info := self.get(height)) is not None:
            tree = self._trees[height] = MerkleTree(info.total_bytes, self.chunk_bytes, info.chunk_digests)
        return tree

    def serve(self, height: int, number: int) -> ServedChunk | None:
        """Return a chunk and its Merkle proof to send to a peer, or None if the chunk is missing or damaged."""
        try:
            info, tree = self.get(height), self.tree(height)
            if info is None or tree is None or not 0 <= number < len(info.chunk_digests):
                return None
            data = self._chunk(info, number)
        except StorageError:
            if self._storage.exists(self._path(height)):
                raise
            return None  # another thread has removed the snapshot
        return None if data is None else ServedChunk(data, tree.path(number))

    def parts(self, height: int) -> Iterator[bytes]:
        """Verify and yield each chunk of a snapshot.

        Raises:
            StorageError: The snapshot is missing or damaged. A damaged snapshot is added to `damaged`.
        """
        info = self.get(height)
        if info is None:
            raise StorageError(f"no intact snapshot found at height {height}", self._path(height))
        for number in range(len(info.chunk_digests)):
            data = self._chunk(info, number)
            if data is None:
                raise StorageError(f"chunk {number} of snapshot {self._path(height)} is damaged", self._path(height))
            yield data

    def prune(self, keep: int = 2) -> list[int]:
        """Remove all but the `keep` newest intact snapshots, and return the heights of the removed ones.

        Nothing is removed unless an intact snapshot exists. Partial downloads are also removed, unless they are newer
        than the newest intact snapshot.
        """
        kept: list[int] = []
        removed: list[int] = []
        for height in reversed(self.heights()):
            # `get` verifies the snapshot: a damaged one must not take the place of an intact one.
            if len(kept) < max(keep, 1) and self.get(height) is not None:
                kept.append(height)
            else:
                removed.append(height)
        if kept:
            with self._arriving:
                if self._incoming is not None and self._incoming.height <= kept[0]:
                    self._incoming.close()  # the disk frees the space of a removed file only when it is closed
                    self._incoming = None
                self._remove_incoming(through=kept[0])
        if not kept or not removed:
            return []
        for height in removed:
            self._storage.remove(self._path(height))
            for known in (self._verified, self._trees, self.damaged):
                known.pop(height, None)
        self._storage.sync_directory(self._directory)
        return removed

    @contextmanager
    def adding(self, keep: int = 2) -> Iterator[None]:
        """Hold the lock for adding a snapshot, and call `prune` on entry and exit.

        Pruning first frees space for the new snapshot, and pruning afterwards frees space for the log. Btrfs and ZFS
        need space to delete a file, so if the disk is full afterwards, the old snapshots remain until the next call.
        """
        with self._adding:
            self.prune(keep)
            yield
            with suppress(StorageFull):
                self.prune(keep)

    # -- from peers -------------------------------------------------------------------------------

    def arrived(self) -> PartialSnapshot | None:
        """Return the newest snapshot that was partially received before a restart, or None."""
        return newest_partial(self._storage, self._directory, self.chunk_bytes)

    def receive(self, height: int, head: MerkleRoot, number: int, chunk: Buffer) -> bool:
        """Write the next chunk of an incoming snapshot.

        Returns:
            True on success, or False if an earlier chunk is missing or the disk is full.
        """
        with self._arriving:
            incoming = self._incoming
            with suppress(StorageFull):
                if incoming is None or not incoming.matches(height, head):
                    incoming = self._begin(height, head)
                if incoming.add(number, chunk):
                    return True
            incoming, self._incoming = self._incoming, None
            if incoming is not None:
                with suppress(StorageFull):  # Btrfs and ZFS need space to remove a file
                    incoming.discard()
            return False

    def _begin(self, height: int, head: MerkleRoot) -> IncomingSnapshot:
        """Start or resume receiving a snapshot, and delete all other partial downloads."""
        if self._incoming is not None:
            self._incoming.close()
            self._incoming = None
        # Otherwise the parts of abandoned transfers would fill the disk.
        self._remove_incoming(but=incoming_path(self._directory, height, head))
        self._incoming = IncomingSnapshot(self._storage, self._directory, height, head)
        return self._incoming

    def _remove_incoming(self, *, through: int | None = None, but: str = "") -> None:
        for height, path in list_incoming(self._storage, self._directory):
            if path not in (but, self._handed_over) and (through is None or height <= through):
                remove_if_exists(self._storage, path)

    def received(self, height: int, head: MerkleRoot) -> IncomingSnapshot | None:
        """Return a fully received snapshot, or None if chunks are missing.

        The caller must pass the snapshot to `adopt` or `refuse`.
        """
        with self._arriving:
            if self._incoming is not None and self._incoming.matches(height, head):
                self._incoming.close()
                self._incoming = None
            # Reopen the file, because the chunks may have been received before a restart.
            incoming = IncomingSnapshot(self._storage, self._directory, height, head)
            self._handed_over = incoming.path
            if incoming.chunks == head.chunks:
                return incoming
            incoming.discard()
            return None

    def refuse(self, incoming: IncomingSnapshot) -> None:
        """Remove a received snapshot that the replica cannot use."""
        incoming.discard()
        self._handed_over = ""

    def adopt(self, incoming: IncomingSnapshot, manifest: bytes) -> SnapshotInfo:
        """Add a received snapshot to the store durably.

        The caller must have exhausted `incoming.read()`.

        Raises:
            StorageFull: The disk is full. Call `received` again to try again.
            StorageError: The disk failed. After a failed sync, the received file is removed: the page cache could
                return its content although it is not on the disk.
        """
        digests = tuple(incoming.digests)
        info = SnapshotInfo(incoming.height, manifest, incoming.head.size, incoming.digest.digest(), digests)
        try:
            # An earlier attempt may have written part of the metadata before the disk filled up.
            incoming.file.truncate(PREAMBLE_BYTES + info.total_bytes)
            incoming.file.write((encode_end(info),))
            try:
                incoming.file.sync()
            except StorageError:
                incoming.discard()
                raise
        finally:
            incoming.close()
        self._storage.rename(incoming.path, self._path(info.height))
        self._handed_over = ""  # after the rename: until then `_begin` could remove the file
        self._storage.sync_directory(self._directory)
        return self._saved(info)

    # ---------------------------------------------------------------------------------------------

    def _path(self, height: int) -> str:
        return join(self._directory, f"{height:020d}{SUFFIX}")

    def _report(self, height: int, reason: str) -> None:
        self._verified.pop(height, None)
        self._trees.pop(height, None)
        self.damaged[height] = DamagedSnapshot(height, self._path(height), reason)

    def _chunk(self, info: SnapshotInfo, number: int) -> bytes | None:
        """Read and verify a chunk.

        If the chunk is corrupt, mark the snapshot as damaged and return None.
        """
        start = number * self.chunk_bytes
        length = min(self.chunk_bytes, info.total_bytes - start)
        data = self._storage.read(self._path(info.height), PREAMBLE_BYTES + start, length)
        # The whole file was intact when it was verified, but the disk may have damaged it since.
        if hashlib.sha256(data).digest() != info.chunk_digests[number]:
            self._report(info.height, f"chunk {number} is damaged")
            return None
        return data
