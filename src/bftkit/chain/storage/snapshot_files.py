"""The files of state sync: the application's snapshots that a node serves, and the chunks that it has downloaded."""

import io
import threading
from collections import deque
from contextlib import suppress
from hashlib import sha256
from typing import Any, BinaryIO

from bftkit.chain.protocol.events import KeepChunk, KeepOffer, KeepSuspects
from bftkit.chain.protocol.messages import CODEC, SnapshotOffer
from bftkit.chain.protocol.state_sync import Saved
from bftkit.chain.storage.atomic_write import join, make_durable_directory, replace_file
from bftkit.chain.storage.interface import Storage
from bftkit.core.ids import DIGEST_BYTES, PUBLIC_KEY_BYTES
from bftkit.errors import MalformedMessage

MAX_OPEN_SNAPSHOTS = 3
"""Number of snapshots that stay open, so that a download survives the application's deletion of its file."""

_OFFER_FILE = "offer"
_SUSPECTS_FILE = "suspects"
"""Holds the store's height and the suspects' keys, from before a call of `restore` until one has succeeded."""


class Shelf:
    """The newest snapshots that the application has exported. `add` never waits, but the other methods may."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._lock = threading.Lock()
        self._newest = 0
        self._added: deque[tuple[int, BinaryIO]] = deque()
        self._files: dict[int, BinaryIO] = {}
        self._manifests: dict[int, tuple[int, bytes]] = {}

    def add(self, height: int, file: BinaryIO) -> None:
        """Take over a file, or close it if it is not newer than the others."""
        if height > self._newest:
            self._newest = height
            with suppress(IndexError):  # no offer has needed the previous one
                self._added.pop()[1].close()
            self._added.append((height, file))
        elif all(file is not each for each in (*self._files.copy().values(), *dict(self._added.copy()).values())):
            file.close()

    def heights(self) -> list[int]:
        """List the heights of the snapshots, newest first."""
        with self._lock:
            with suppress(IndexError):
                self._files.update([self._added.popleft()])
            for height in list(self._files)[:-MAX_OPEN_SNAPSHOTS]:
                self._manifests.pop(height, None)
                self._files.pop(height).close()
            return list(reversed(self._files))

    def chunk(self, height: int, index: int) -> bytes:
        """Return a chunk, or nothing if there is none."""
        with self._lock:
            if height not in self._files or index * self._chunk_bytes >= self._files[height].seek(0, io.SEEK_END):
                return b""
            self._files[height].seek(index * self._chunk_bytes)
            return self._files[height].read(self._chunk_bytes)

    def manifest(self, height: int) -> tuple[int, bytes]:
        """Return a snapshot's size and the hashes of its chunks. The first call reads the whole file."""
        if height not in self._manifests:
            size, hashes = 0, list[bytes]()
            while chunk := self.chunk(height, len(hashes)):
                size += len(chunk)
                hashes.append(sha256(chunk).digest())
            self._manifests[height] = size, b"".join(hashes)
        return self._manifests[height]

    def close(self) -> None:
        """Close all files."""
        self.heights()
        with self._lock:
            while self._files:
                self._files.popitem()[1].close()


class ChunkFiles:
    """A directory with one offer and its chunks. A chunk is not synced, because its hash shows whether it is intact."""

    def __init__(self, storage: Storage, directory: str, chunk_bytes: int) -> None:
        self._storage, self._directory, self._chunk_bytes = storage, directory, chunk_bytes
        self._size = 0

    def _read(self, name: object) -> bytes:
        path = join(self._directory, str(name))
        return self._storage.read(path, 0, self._storage.size(path)) if self._storage.exists(path) else b""

    def load(self, height: int) -> Saved:
        """Return what an earlier run has left while the store had this height."""
        marker, size = self._read(_SUSPECTS_FILE), PUBLIC_KEY_BYTES
        keys = tuple(marker[at : at + size] for at in range(8, len(marker), size) if marker[:8] == height.to_bytes(8))
        with suppress(MalformedMessage):
            if (
                isinstance(offer := CODEC.decode(self._read(_OFFER_FILE)), SnapshotOffer)
                and offer.block.height > height + 1
            ):
                self._size = offer.size
                hashes = [offer.hashes[at : at + DIGEST_BYTES] for at in range(0, len(offer.hashes), DIGEST_BYTES)]
                intact = (index for index, each in enumerate(hashes) if sha256(self._read(index)).digest() == each)
                return Saved(offer, tuple(intact), keys)
        self.clear(*[_SUSPECTS_FILE] * bool(keys))
        return Saved(suspects=keys)

    def write(self, output: KeepOffer | KeepChunk | KeepSuspects, height: int) -> None:
        """Store a chunk or the suspects, or replace the offer and remove its chunks."""
        if isinstance(output, KeepSuspects):
            replace_file(self._storage, join(self._directory, _SUSPECTS_FILE), [height.to_bytes(8), *output.keys])
            return
        if isinstance(output, KeepOffer):
            self.clear(_SUSPECTS_FILE)
            if output.offer is not None:
                make_durable_directory(self._storage, self._directory)
                replace_file(self._storage, join(self._directory, _OFFER_FILE), [CODEC.encode(output.offer)])
                self._size = output.offer.size
            return
        file = self._storage.open_append(join(self._directory, str(output.index)))
        try:
            file.truncate(0)
            file.write([output.data])
        finally:
            file.close()

    def clear(self, *kept: str) -> None:
        """Remove all files, or all others."""
        for name in self._storage.list(self._directory) if self._storage.exists(self._directory) else ():
            if name not in kept:
                self._storage.remove(join(self._directory, name))

    def open(self) -> BinaryIO:
        """Return the complete snapshot as one seekable file."""
        return io.BufferedReader(
            _Joined(self._storage, self._directory, self._chunk_bytes, self._size), self._chunk_bytes
        )


class _Joined(io.RawIOBase):
    """Reads the chunks as one file."""

    def __init__(self, storage: Storage, directory: str, chunk_bytes: int, size: int) -> None:
        self._storage, self._directory, self._chunk_bytes, self._size = storage, directory, chunk_bytes, size
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        self._position = max(0, offset + (0, self._position, self._size)[whence])
        return self._position

    def readinto(self, buffer: Any, /) -> int:
        if self._position >= self._size:
            return 0
        index, offset = divmod(self._position, self._chunk_bytes)
        data = self._storage.read(join(self._directory, str(index)), offset, min(len(buffer), self._chunk_bytes))
        buffer[: len(data)] = data
        self._position += len(data)
        return len(data)
