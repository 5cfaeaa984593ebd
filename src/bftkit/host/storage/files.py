"""The storage in plain files: a directory on a POSIX file system."""

import builtins
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NoReturn

from bftkit.errors import StorageError, StorageFull, StorageLocked
from bftkit.host.embedding.forks import close_in_children, forget
from bftkit.host.platform import require_posix, sync_directory, sync_file, try_lock
from bftkit.host.storage.interface import Buffer
from bftkit.protocol.state.database import Database

FILE_MODE = 0o600
DIRECTORY_MODE = 0o700
BUFFERS_PER_WRITE = 1024
"""The system's limit on buffers in one writev (IOV_MAX on Linux)."""

_FULL = (errno.ENOSPC, errno.EDQUOT)


@contextmanager
def _translated(doing: str, path: str, root: str = "") -> Iterator[None]:
    """Turn an `OSError` into a `StorageError` that names the operation and the path."""
    try:
        yield
    except OSError as error:
        kind = StorageFull if error.errno in _FULL else StorageError
        full = os.path.join(root, path)
        raise kind(f"cannot {doing} {full!r}: {error.strerror} (errno {error.errno})", path) from error


def check_path(path: str) -> None:
    """Raise StorageError for a path that could lead out of the storage."""
    if path.startswith("/") or "\0" in path or ".." in path.split("/"):
        raise StorageError(f"{path!r} is not a path beneath the storage root", path)


class FileStorage:
    """A `Storage` in a directory, with files that only their owner can read.

    Files are opened with `O_NOFOLLOW`, so that a symbolic link cannot redirect writes outside the directory.
    """

    def __init__(self, root: str | os.PathLike[str]) -> None:
        """Open the directory `root`, created with its parents if missing."""
        require_posix("a node's data directory")
        self.root: str = os.path.abspath(os.fspath(root))
        """Absolute path of the directory."""
        self._poisoned: set[str] = set()
        """Paths of files of which a sync has failed, see `AppendFile.sync`. They must not be opened again."""
        with _translated("create", self.root):
            if not os.path.isdir(self.root):
                os.makedirs(self.root, mode=DIRECTORY_MODE, exist_ok=True)
                # Otherwise a loss of power could remove the directory, together with all files that were synced in it.
                sync_directory(os.path.dirname(self.root))

    def open_append(self, path: str) -> "PosixAppendFile":
        """Open a file for appending; StorageError if a sync of it has failed in this process."""
        full = self._resolve(path)
        if full in self._poisoned:
            raise StorageError(f"cannot open {path!r}: an earlier sync of it failed", path)
        with _translated("open", path, self.root):
            descriptor = os.open(full, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOFOLLOW, FILE_MODE)
        return PosixAppendFile(descriptor, path, self.root, on_poison=lambda: self._poisoned.add(full))

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`."""
        full = self._resolve(path)
        with _translated("read", path, self.root):
            descriptor = os.open(full, os.O_RDONLY | os.O_NOFOLLOW)
            try:
                data = os.pread(descriptor, length, offset)
                # A signal may interrupt a read. Only an empty result means the end of the file.
                while data and len(data) < length:
                    more = os.pread(descriptor, length - len(data), offset + len(data))
                    if not more:
                        break
                    data += more
            finally:
                os.close(descriptor)
        return data

    def size(self, path: str) -> int:
        """Return the file's length in bytes."""
        with _translated("examine", path, self.root):
            return os.stat(self._resolve(path), follow_symlinks=False).st_size

    def list(self, directory: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        with _translated("list", directory, self.root):
            return sorted(os.listdir(self._resolve(directory)))

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory with this name."""
        return os.path.lexists(self._resolve(path))

    def rename(self, source: str, destination: str) -> None:
        """Rename a file, replacing a file that has the new name."""
        new = self._resolve(destination)
        with _translated("rename", source, self.root):
            os.rename(self._resolve(source), new)
        # The name belongs to another file now, of which no sync has failed.
        self._poisoned.discard(new)

    def remove(self, path: str) -> None:
        """Remove a file."""
        full = self._resolve(path)
        with _translated("remove", path, self.root):
            os.unlink(full)
        self._poisoned.discard(full)

    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists."""
        full = self._resolve(path)
        with _translated("create", path, self.root):
            if not os.path.isdir(full):
                os.mkdir(full, DIRECTORY_MODE)

    def sync_directory(self, path: str) -> None:
        """Make durable which files a directory holds."""
        with _translated("sync", path, self.root):
            sync_directory(self._resolve(path))

    def lock(self, path: str) -> "PosixLock":
        """Lock the file at `path` with flock. The system releases it when the process ends, even after a kill."""
        full = self._resolve(path)
        with _translated("open", path, self.root):
            # The file stays when the lock is released. If it were removed, two nodes could each lock a file that once
            # had this name.
            descriptor = os.open(full, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, FILE_MODE)
        lock = PosixLock(descriptor)
        try:
            with _translated("lock", path, self.root):
                try_lock(descriptor)
        except StorageError as error:
            lock.release()
            if isinstance(error.__cause__, BlockingIOError):
                raise StorageLocked(f"{path!r} beneath {self.root!r} is locked: another node uses it", path) from None
            raise
        return lock

    def open_database(self, path: str) -> Database:
        """Open an SQLite database."""
        from bftkit.host.storage.sqlite import SqliteDatabase

        return SqliteDatabase(self._resolve(path))

    def remove_database(self, path: str) -> None:
        """Remove the files of an SQLite database; its log first, which a new database of this name must not find."""
        for name in (f"{path}-wal", f"{path}-shm", path):
            if self.exists(name):
                self.remove(name)

    def random_bytes(self, count: int) -> bytes:
        """Return bytes from the random number generator of the system."""
        return os.urandom(count)

    def _resolve(self, path: str) -> str:
        check_path(path)
        return os.path.join(self.root, path) if path else self.root


class PosixAppendFile:
    """A file opened with O_APPEND."""

    def __init__(self, descriptor: int, path: str, root: str, on_poison: Callable[[], None]) -> None:
        self._descriptor = descriptor
        self._path = path
        self._root = root
        self._on_poison = on_poison
        self._poisoned = False

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers, up to `BUFFERS_PER_WRITE` of them with one system call."""
        self._check()
        with _translated("write", self._path, self._root):
            for start in range(0, len(buffers), BUFFERS_PER_WRITE):
                self._write_group(buffers[start : start + BUFFERS_PER_WRITE])

    def _write_group(self, group: Sequence[Buffer]) -> None:
        # The system may write less than it was given, for example when the disk fills up. The rest follows until an
        # error says why.
        written = os.writev(self._descriptor, group)
        remaining = [memoryview(buffer) for buffer in group if len(buffer)]
        while True:
            while remaining and written >= remaining[0].nbytes:
                written -= remaining.pop(0).nbytes
            if not remaining:
                return
            remaining[0] = remaining[0][written:]
            written = os.writev(self._descriptor, remaining)

    def sync(self) -> None:
        """Call `sync_file`. After any failure the file cannot be used any more, see `AppendFile.sync`.

        A file that was removed or replaced meanwhile also fails: the system would accept more writes, and they would be
        lost at the next restart.
        """
        self._check()
        full = os.path.join(self._root, self._path)
        try:
            sync_file(self._descriptor)
            # Compare the open file with the one that has its name now.
            is_there = os.path.samestat(os.fstat(self._descriptor), os.stat(full, follow_symlinks=False))
        except OSError as error:
            # This includes a full disk: its pages may be marked as clean without being on the disk.
            self._poison(f"cannot sync {full!r}: {error.strerror} (errno {error.errno})", error)
        if not is_there:
            self._poison(f"cannot sync {full!r}: another file has taken its place", None)

    def _poison(self, message: str, error: OSError | None) -> NoReturn:
        self._poisoned = True
        self._on_poison()
        raise StorageError(message, self._path) from error

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes."""
        self._check()
        with _translated("truncate", self._path, self._root):
            os.ftruncate(self._descriptor, size)

    def close(self) -> None:
        """Close the file."""
        # Before the call: even if it fails, the system may have given the number to another file already.
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            with _translated("close", self._path, self._root):
                os.close(descriptor)

    def _check(self) -> None:
        if self._poisoned:
            raise StorageError(f"cannot use {self._path!r}: an earlier sync of it failed", self._path)
        if self._descriptor < 0:
            raise StorageError(f"cannot use {self._path!r}: it is closed", self._path)


class PosixLock:
    """A file to lock with flock; the lock does not live on in forked children."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._file = close_in_children(descriptor)

    def release(self) -> None:
        """Release the lock."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)
            forget(self._file)
