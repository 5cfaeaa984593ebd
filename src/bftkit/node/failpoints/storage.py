"""Failpoints before and after disk operations.

Each failpoint name is derived from the operation and path of a `Storage` call, so `bftkit.host.storage` needs no
failpoint code. If a failpoint is armed, the node wraps its storage in a `FailpointStorage`. The simulated disk calls
`StorageFailpoints` from its hooks.
"""

import builtins
from collections.abc import Iterable, Mapping, Sequence

from bftkit.errors import StorageError
from bftkit.host.storage.atomic_write import TEMPORARY_SUFFIX, parent
from bftkit.host.storage.interface import AppendFile, Buffer, FileLock, Storage
from bftkit.host.storage.snapshots.store import SUFFIX as SNAPSHOT_SUFFIX
from bftkit.host.storage.wal.recovery import MARK_NAME
from bftkit.host.storage.wal.segment import SUFFIX as SEGMENT_SUFFIX
from bftkit.node.audit.file import first_sequence
from bftkit.node.failpoints.failpoints import Hit
from bftkit.node.failpoints.registry import registered
from bftkit.protocol.state.database import Database

_WAL, _SEGMENT, _MARK, _SNAPSHOT, _DIRECTORY, _AUDIT = "wal", "segment", "mark", "snapshot", "directory", "audit"
_DATABASE = "database"

_WORDS = {
    "write": "write",
    "sync": "fsync",
    "rename": "rename",
    "remove": "remove",
    "sync_directory": "directory_fsync",
    "make_directory": "make",
    "read": "read",
    "remove_database": "remove",
}
"""Maps each storage operation to the term used in its failpoint names."""


def _names(moment: str) -> dict[tuple[str, str], str]:
    """Return the failpoint names for `moment` ("before" or "after"), keyed by file kind and operation."""
    kinds = (_WAL, _SEGMENT, _MARK, _SNAPSHOT, _DIRECTORY, _AUDIT, _DATABASE)
    named = {(kind, operation): f"{kind}.{moment}_{word}" for kind in kinds for operation, word in _WORDS.items()}
    named[_DIRECTORY, "sync_directory"] = f"{_DIRECTORY}.{moment}_fsync"
    known = {failpoint.name for failpoint in registered()}
    return {place: name for place, name in named.items() if name in known}


_BEFORE, _AFTER = _names("before"), _names("after")


class StorageFailpoints:
    """Triggers the failpoints around disk operations.

    Call `before` and `after` for each operation, in order.
    """

    def __init__(self, hit: Hit) -> None:
        self._hit = hit
        self._changed: dict[str, str] = {}
        """The kind of file that was last created, renamed or removed in each directory.

        This kind determines which failpoint the next directory sync triggers.
        """

    def before(self, operation: str, path: str) -> None:
        """Trigger the failpoint that precedes a disk operation, if such a failpoint exists."""
        name = _BEFORE.get((self._kind(operation, path), operation))
        if name is not None:
            self._hit(name)

    def after(self, operation: str, path: str) -> None:
        """Trigger the failpoint that follows a successful disk operation, if such a failpoint exists."""
        kind = self._kind(operation, path)
        if operation in ("rename", "remove", "make_directory"):
            self._changed[parent(path)] = kind
        name = _AFTER.get((kind, operation))
        if name is not None:
            self._hit(name)

    def _kind(self, operation: str, path: str) -> str:
        if operation == "sync_directory":
            return self._changed.get(path, _DIRECTORY)
        if operation == "make_directory":
            return _DIRECTORY
        return _kind_of_file(path, changing=operation in ("rename", "remove"))


def _kind_of_file(path: str, *, changing: bool) -> str:
    """Classify a file to determine the prefix of its failpoint names.

    A log segment counts as "wal" when it is appended to, and as "segment" when it is created or removed.
    """
    name = path.rpartition("/")[2]
    whole = name.removesuffix(TEMPORARY_SUFFIX)  # a temporary file is of the same kind as the one that it becomes
    if whole.startswith(f"{MARK_NAME}."):
        return _MARK
    if first_sequence(whole) is not None:
        return _AUDIT
    if whole.endswith(".sqlite"):
        return _DATABASE
    if whole.endswith(SNAPSHOT_SUFFIX):
        return _SNAPSHOT
    if whole.endswith(SEGMENT_SUFFIX):
        return _SEGMENT if changing or whole != name else _WAL
    return ""


class FailpointStorage:
    """A storage wrapper that triggers failpoints before and after each operation."""

    def __init__(self, storage: Storage, hit: Hit) -> None:
        self.storage = storage
        """The storage that performs the operations."""
        self._points = StorageFailpoints(hit)
        self._poisoned: set[str] = set()

    def open_append(self, path: str) -> AppendFile:
        """Open a file for appending.

        Raises:
            StorageError: A sync failure was previously injected for this file.
        """
        # The wrapped storage would open the file, as it knows nothing of the injected error.
        if path in self._poisoned:
            raise StorageError(f"cannot open {path!r}: an earlier sync of this file failed", path)
        return _FailpointFile(self.storage.open_append(path), path, self._points, self._poisoned)

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`."""
        self._points.before("read", path)
        return self.storage.read(path, offset, length)

    def size(self, path: str) -> int:
        """Return the file's length in bytes."""
        return self.storage.size(path)

    def list(self, directory: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        return self.storage.list(directory)

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory with this name."""
        return self.storage.exists(path)

    def rename(self, source: str, destination: str) -> None:
        """Rename a file, overwriting `destination` if it exists."""
        self._points.before("rename", source)
        self.storage.rename(source, destination)
        # Another file has this name now.
        self._poisoned.discard(destination)
        self._points.after("rename", source)

    def remove(self, path: str) -> None:
        """Remove a file."""
        self._points.before("remove", path)
        self.storage.remove(path)
        self._poisoned.discard(path)
        self._points.after("remove", path)

    def make_directory(self, path: str) -> None:
        """Create a directory if it does not already exist."""
        self._points.before("make_directory", path)
        self.storage.make_directory(path)
        self._points.after("make_directory", path)

    def sync_directory(self, path: str) -> None:
        """Make a directory's entries durable."""
        self._points.before("sync_directory", path)
        self.storage.sync_directory(path)
        self._points.after("sync_directory", path)

    def lock(self, path: str) -> FileLock:
        """Lock the file at `path`."""
        return self.storage.lock(path)

    def open_database(self, path: str) -> Database:
        """Open a database."""
        return _FailpointDatabase(self.storage.open_database(path), path, self._points)

    def remove_database(self, path: str) -> None:
        """Remove a database."""
        self._points.before("remove_database", path)
        self.storage.remove_database(path)
        self._points.after("remove_database", path)

    def random_bytes(self, count: int) -> bytes:
        """Return random bytes that no peer can predict."""
        return self.storage.random_bytes(count)


class _FailpointDatabase:
    """A database wrapper that triggers failpoints on reads, commits and syncs."""

    def __init__(self, database: Database, path: str, points: StorageFailpoints) -> None:
        self._database = database
        self._path = path
        self._points = points
        self.close = database.close
        self.reclaim = database.reclaim
        self.request_rewrite = database.request_rewrite

    def blob(self, number: int) -> bytes | None:
        """Return the blob with the given number, or None if there is no such blob."""
        self._points.before("read", self._path)
        return self._database.blob(number)

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Store `blobs` and delete the blobs in `removed` in a single transaction."""
        self._points.before("write", self._path)
        self._database.commit(blobs, removed)
        self._points.after("write", self._path)

    def sync(self) -> None:
        """Make all commits durable."""
        self._points.before("sync", self._path)
        self._database.sync()
        self._points.after("sync", self._path)


class _FailpointFile:
    """A file wrapper that triggers failpoints on writes and syncs.

    Like any `AppendFile`, the file is unusable after a failed sync.
    """

    def __init__(self, file: AppendFile, path: str, points: StorageFailpoints, poisoned: set[str]) -> None:
        self._file = file
        self._path = path
        self._points = points
        self._poisoned_paths = poisoned
        self._poisoned = False

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers."""
        self._check()
        self._points.before("write", self._path)
        self._file.write(buffers)
        self._points.after("write", self._path)

    def sync(self) -> None:
        """Make the content durable."""
        self._check()
        try:
            self._points.before("sync", self._path)
            self._file.sync()
            self._points.after("sync", self._path)
        except StorageError:
            # An injected error must have the consequences of a real one, and the wrapped file knows nothing of it.
            self._poisoned = True
            self._poisoned_paths.add(self._path)
            raise

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        self._check()
        self._file.truncate(size)

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def _check(self) -> None:
        if self._poisoned:
            raise StorageError(f"cannot use {self._path!r}: an earlier sync of this file failed", self._path)
