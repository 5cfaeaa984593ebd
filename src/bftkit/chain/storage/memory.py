"""In-memory storage for chains that run inside a single process."""

# ruff: noqa: D102 - the methods inherit their docstrings from `Storage`

import builtins
import secrets
from collections.abc import Sequence

from bftkit.chain.storage.atomic_write import parent
from bftkit.chain.storage.database import Database, MemoryDatabase
from bftkit.chain.storage.interface import Buffer, Storage
from bftkit.errors import StorageError, StorageLocked


class MemoryStorage(Storage):
    """A `Storage` that keeps files in byte arrays for the lifetime of this object."""

    def __init__(self) -> None:
        self._files: dict[str, bytearray] = {}
        self._directories: set[str] = {""}
        self._locked: set[str] = set()
        self._databases: dict[str, MemoryDatabase] = {}

    def open_append(self, path: str) -> MemoryFile:
        self._require_parent(path)
        return MemoryFile(path, self._files.setdefault(path, bytearray()))

    def read(self, path: str, offset: int, length: int) -> bytes:
        return bytes(self._content(path)[offset : offset + length])

    def size(self, path: str) -> int:
        return len(self._content(path))

    def _content(self, path: str) -> bytearray:
        content = self._files.get(path)
        if content is None:
            raise StorageError(f"file {path} does not exist", path)
        return content

    def list(self, directory: str) -> builtins.list[str]:
        self._require_directory(directory, directory)
        prefix = f"{directory}/" if directory else ""
        paths = [*self._files, *self._directories]
        inside = {path[len(prefix) :] for path in paths if path.startswith(prefix) and path != directory}
        return sorted(name for name in inside if name and "/" not in name)

    def exists(self, path: str) -> bool:
        return path in self._files or path in self._directories or path in self._databases

    def rename(self, source: str, destination: str) -> None:
        # Move the same byte array, so that open handles keep writing to the renamed file, as on POSIX.
        self._files[destination] = self._content(source)
        del self._files[source]

    def remove(self, path: str) -> None:
        self._content(path)
        del self._files[path]

    def make_directory(self, path: str) -> None:
        self._require_parent(path)
        self._directories.add(path)

    def sync_directory(self, path: str) -> None:
        self._require_directory(path, path)

    def _require_parent(self, path: str) -> None:
        self._require_directory(parent(path), path)

    def _require_directory(self, directory: str, path: str) -> None:
        if directory not in self._directories:
            raise StorageError(f"cannot use {path!r}: directory {directory!r} does not exist", path)

    def lock(self, path: str) -> MemoryLock:
        self._require_parent(path)
        if path in self._locked:
            raise StorageLocked(f"{path} is locked by another node; stop that node first", path)
        self._locked.add(path)
        return MemoryLock(self._locked, path)

    def open_database(self, path: str) -> Database:
        self._require_parent(path)
        return self._databases.setdefault(path, MemoryDatabase())

    def random_bytes(self, count: int) -> bytes:
        return secrets.token_bytes(count)


class MemoryFile:
    """An in-memory file opened for appending."""

    def __init__(self, path: str, content: bytearray) -> None:
        self._path = path
        self._content = content
        self._closed = False

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers, in order."""
        self._check()
        for buffer in buffers:
            self._content += buffer

    def reserve(self, count: int) -> None:
        """Do nothing, because a sync in memory costs nothing."""

    def sync(self) -> None:
        """Check only that the file is open, because in-memory storage needs no sync."""
        self._check()

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        self._check()
        del self._content[size:]

    def close(self) -> None:
        """Close the file without discarding its content."""
        self._closed = True

    def _check(self) -> None:
        if self._closed:
            raise StorageError(f"cannot use {self._path!r}: the file is closed", self._path)


class MemoryLock:
    """An exclusive lock on a path in a `MemoryStorage`."""

    def __init__(self, locked: set[str], path: str) -> None:
        self._locked = locked
        self._path = path
        self._released = False

    def release(self) -> None:
        """Release the lock.

        A second call has no effect, even if the path was locked again since.
        """
        if not self._released:
            self._released = True
            self._locked.discard(self._path)
