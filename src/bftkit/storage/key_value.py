"""A `Storage` in a key-value database. `OrderedMap` is the interface that the database has to provide.

Every change is one transaction, and durable when its call returns. So after a crash the storage is as some call has
left it, and `sync` and `sync_directory` have nothing to do. The price is one disk sync for each write, where plain
files need one for many writes.

Files are stored as entries with these keys. Keys are ordered as bytes; numbers in them have eight bytes, big-endian::

    n | directory | 0 | name   ->  number of the file; empty for a directory
    f | number                 ->  empty; shows that the file exists, under any name
    p | number | end           ->  a part of the file: the bytes before the offset `end`
    c                          ->  number for the next new file
    v                          ->  version of this layout
"""

import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from bftkit.errors import StorageError, UnsupportedFormat
from bftkit.storage.atomic_write import parent
from bftkit.storage.file_header import other_format
from bftkit.storage.files import FileStorage, PosixLock, check_path
from bftkit.storage.interface import Buffer

PART_BYTES = 64 * 1024
"""Longest part of a file in one entry. To read a byte, the whole entry is read."""
MAX_NAME_BYTES = 480
"""Longest path: an LMDB key has at most 511 bytes."""

VERSION = 1
"""Version of the layout above; another one raises `UnsupportedFormat`."""

_COUNTER = b"c"
_VERSION = b"v"
_NO_END = (1 << 64) - 1
"""An offset beyond the end of every file."""


class Transaction(Protocol):
    """A consistent view of the database. Only the one from `OrderedMap.writing` may change it."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield keys and values from `start` up to but not including `end`, in order."""

    def last_key(self, start: bytes, end: bytes) -> bytes | None:
        """Return the highest key in this range, or None."""

    def put(self, key: bytes, value: Buffer) -> None:
        """Set the value of a key."""

    def delete(self, start: bytes, end: bytes) -> None:
        """Remove every key in this range."""


class OrderedMap(Protocol):
    """An open database with ordered keys. Several threads use it; reads must not wait for the disk of a write."""

    def reading(self) -> AbstractContextManager[Transaction]:
        """Begin a read transaction: a view that later writes do not change."""

    def writing(self) -> AbstractContextManager[Transaction]:
        """Begin a write transaction: durable when the block ends, undone by any exception. Only one runs at a time.

        Raises:
            StorageFull: the disk is full. Nothing has changed.
            StorageError: the database has failed. The content of the disk is unknown, so every later call raises too.
        """

    def close(self) -> None:
        """Close the database."""


class KeyValueStorage:
    """Files in one database in a root directory.

    The database is open as long as one of its files or locks is; otherwise each call opens and closes it. So a node
    that has closed its log can be started again in the same process: LMDB forbids a second open database.
    """

    def __init__(self, root: str, file: str, open_map: Callable[[str], OrderedMap], *, read_only: bool = False) -> None:
        """Open the database `file` in the directory `root`; both are created if missing."""
        self._read_only = read_only
        self._files = FileStorage(root)
        self._file = file
        self._open_map = open_map
        self._map: OrderedMap | None = None
        self._holders = 0
        self._opening = threading.Lock()
        self._opened_file: os.stat_result | None = None
        self._lost = ""
        """Why the database cannot be used any more: its file was removed. Empty while it can."""

    def open_shared(self) -> OrderedMap:
        """Return the open database. It is closed when `release` was called as often as this."""
        with self._opening:
            if self._lost:
                raise StorageError(self._lost, self._file)
            if self._map is None:
                self._map = self._opened()
                # The name of a new database file must be durable too.
                self._files.sync_directory("")
                self._opened_file = os.stat(self._path)
            self._holders += 1
            return self._map

    def _opened(self) -> OrderedMap:
        """Open the database; write the version into a new one, and check that of an existing one."""
        database = self._open_map(self._path)
        try:
            with database.reading() as view:
                found = view.get(_VERSION)
            if found is None and not self._read_only:
                with database.writing() as change:
                    change.put(_VERSION, VERSION.to_bytes(2))
            elif found is not None and int.from_bytes(found) != VERSION:
                problem = other_format("the database", int.from_bytes(found), VERSION)
                raise UnsupportedFormat(f"{self._path} {problem}", self._file)
        except BaseException:
            # Left open, it could not be opened again in this process: LMDB forbids that.
            database.close()
            raise
        return database

    @property
    def _path(self) -> str:
        return f"{self._files.root}/{self._file}"

    def require_existing(self) -> None:
        """Raise StorageError, now and in every later call, if the database file was removed or replaced.

        The system would accept more writes to the removed file, and they would be lost at the next restart.
        """
        try:
            is_there = self._opened_file is not None and os.path.samestat(self._opened_file, os.stat(self._path))
        except OSError:
            is_there = False
        if not is_there:
            # Stored, so that no later call can continue with a new and empty database at this path.
            self._lost = f"cannot sync {self._path!r}: it is gone, or another file has taken its place"
            raise StorageError(self._lost, self._file)

    def release(self) -> None:
        """Close the database, unless other files or locks of it are open."""
        with self._opening:
            self._holders -= 1
            if self._map is not None and not self._holders:
                database, self._map = self._map, None
                database.close()

    @contextmanager
    def reading(self) -> Iterator[Transaction]:
        """Begin a read transaction."""
        with self._held() as database, database.reading() as view:
            yield view

    @contextmanager
    def writing(self) -> Iterator[Transaction]:
        """Begin a write transaction."""
        with self._held() as database, database.writing() as change:
            yield change

    @contextmanager
    def _held(self) -> Iterator[OrderedMap]:
        database = self.open_shared()
        try:
            yield database
        finally:
            self.release()

    def open_append(self, path: str) -> "KeyValueFile":
        """Open a file for appending, and create it if it is missing."""
        name = _name_key(path)
        # Look first: most files exist, and a write transaction costs a disk sync.
        with self.reading() as view:
            number = view.get(name)
        if number is None:
            with self.writing() as change:
                _require_directory(change, parent(path), path)
                # Another thread may have created the file since the look above.
                number = change.get(name)
                if number is None:
                    number = _create(change, name)
        if not number:
            raise StorageError(f"cannot open {path!r}: it is a directory", path)
        return KeyValueFile(self, path, number)

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`."""
        found: list[bytes] = []
        with self.reading() as view:
            number = _number_of(view, path)
            # Not earlier: a missing file raises for every length.
            if length <= 0:
                return b""
            # The key of a part is its end, so the first key above `offset` is the part that contains it.
            for key, part in view.scan(_part_key(number, offset + 1), _part_key(number, _NO_END)):
                end = _end_of(key)
                start = end - len(part)
                found.append(part[max(0, offset - start) : offset + length - start])
                if end >= offset + length:
                    break
        return b"".join(found)

    def size(self, path: str) -> int:
        """Return the file's length in bytes."""
        with self.reading() as view:
            return _size(view, _number_of(view, path))

    def list(self, directory: str) -> list[str]:
        """Return the names in a directory, sorted."""
        start, end = _names_in(directory)
        with self.reading() as view:
            _require_directory(view, directory, directory)
            return [key[len(start) :].decode() for key, _ in view.scan(start, end)]

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory with this name."""
        if not path:
            return True
        with self.reading() as view:
            return view.get(_name_key(path)) is not None

    def rename(self, source: str, destination: str) -> None:
        """Rename a file, replacing a file that has the new name."""
        old, new = _name_key(source), _name_key(destination)
        with self.writing() as change:
            number = _number_of(change, source)
            _require_directory(change, parent(destination), destination)
            replaced = change.get(new)
            # The file has this name already. Going on would delete its content.
            if replaced == number:
                return
            if replaced is not None:
                _remove(change, destination)
            change.delete(old, _after(old))
            change.put(new, number)

    def remove(self, path: str) -> None:
        """Remove a file, with its content."""
        with self.writing() as change:
            _remove(change, path)

    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists."""
        if self.exists(path):
            return
        with self.writing() as change:
            _require_directory(change, parent(path), path)
            change.put(_name_key(path), b"")

    def sync_directory(self, path: str) -> None:
        """Only check that the directory exists: every change is durable already."""
        with self.reading() as view:
            _require_directory(view, path, path)

    def lock(self, path: str) -> "KeyValueLock":
        """Lock a file, by a lock on a real file beside the database."""
        file = self.open_append(path)
        try:
            # An entry in the database cannot serve as a lock: it would outlive a killed process. The system releases a
            # lock on a real file. Slashes are escaped, because that file is always in the root directory.
            return KeyValueLock(file, self._files.lock(path.replace("%", "%25").replace("/", "%2F")))
        except BaseException:
            file.close()
            raise

    def random_bytes(self, count: int) -> bytes:
        """Return bytes from the random number generator of the system."""
        return self._files.random_bytes(count)


class KeyValueFile:
    """An open file, identified by its number because it may be renamed meanwhile."""

    def __init__(self, storage: KeyValueStorage, path: str, number: bytes) -> None:
        self._storage = storage
        self._path = path
        self._number = number
        self._closed = False
        # This keeps the database open until `close`.
        storage.open_shared()

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers, durably; after an exception, none of them."""
        self._check()
        data = memoryview(b"".join(buffers))
        if not data:
            return
        # One transaction for each write, and not one until `sync`: a full disk must show here, where the log can still
        # undo the write (decision 0030).
        with self._storage.writing() as change:
            # Read inside the transaction, so that no other write can take the same place.
            end = self._size(change)
            for start in range(0, len(data), PART_BYTES):
                part = data[start : start + PART_BYTES]
                end += len(part)
                change.put(_part_key(self._number, end), part)

    def sync(self) -> None:
        """Only check that the database still exists: every write is durable already."""
        self._check()
        self._storage.require_existing()
        with self._storage.reading() as view:
            self._size(view)

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes, durably."""
        self._check()
        with self._storage.reading() as view:
            if self._size(view) <= size:
                return
        with self._storage.writing() as change:
            end = _part_key(self._number, _NO_END)
            # Remove all parts that end behind the new size, and write the beginning of the first one again.
            # There is such a part, because the file is longer than `size`.
            key, part = next(change.scan(_part_key(self._number, size + 1), end))
            start = _end_of(key) - len(part)
            change.delete(key, end)
            if start < size:
                change.put(_part_key(self._number, size), part[: size - start])

    def close(self) -> None:
        """Close the file."""
        if not self._closed:
            self._closed = True
            self._storage.release()

    def _check(self) -> None:
        if self._closed:
            raise StorageError(f"cannot use {self._path!r}: it is closed", self._path)

    def _size(self, view: Transaction) -> int:
        if view.get(b"f" + self._number) is None:
            raise StorageError(f"cannot use {self._path!r}: it was removed", self._path)
        return _size(view, self._number)


class KeyValueLock:
    """A lock, which also keeps the database open."""

    def __init__(self, file: KeyValueFile, lock: PosixLock) -> None:
        self._file = file
        self._lock = lock

    def release(self) -> None:
        """Release the lock."""
        self._lock.release()
        self._file.close()


def _name_key(path: str) -> bytes:
    check_path(path)
    directory, _, name = path.rpartition("/")
    if not name or len(path.encode()) > MAX_NAME_BYTES:
        raise StorageError(f"{path!r} cannot be the name of a file here", path)
    return _names_in(directory)[0] + name.encode()


def _names_in(directory: str) -> tuple[bytes, bytes]:
    """Return the prefix of the keys of all names in a directory, and the lowest key after them."""
    prefix = b"n" + directory.encode()
    # Paths contain no zero byte (`check_path`), so names in a directory that begins with the same letters are not in
    # this range.
    return prefix + b"\0", prefix + b"\1"


def _part_key(number: bytes, end: int) -> bytes:
    return b"p" + number + end.to_bytes(8)


def _end_of(part_key: bytes) -> int:
    return int.from_bytes(part_key[-8:])


def _after(key: bytes) -> bytes:
    """Return the lowest key after this one."""
    return key + b"\0"


def _create(change: Transaction, name: bytes) -> bytes:
    """Create an empty file and return its number, which is never used again."""
    number = change.get(_COUNTER) or (1).to_bytes(8)
    # An open file is known by its number. If a number were used again, a file that was removed while open could write
    # into another one.
    change.put(_COUNTER, (int.from_bytes(number) + 1).to_bytes(8))
    change.put(b"f" + number, b"")
    change.put(name, number)
    return number


def _number_of(view: Transaction, path: str) -> bytes:
    number = view.get(_name_key(path))
    if not number:
        raise StorageError(f"there is no file {path!r}", path)
    return number


def _size(view: Transaction, number: bytes) -> int:
    last = view.last_key(_part_key(number, 0), _part_key(number, _NO_END))
    return 0 if last is None else _end_of(last)


def _remove(change: Transaction, path: str) -> None:
    name, number = _name_key(path), _number_of(change, path)
    change.delete(name, _after(name))
    change.delete(b"f" + number, _after(b"f" + number))
    change.delete(_part_key(number, 0), _part_key(number, _NO_END))


def _require_directory(view: Transaction, directory: str, path: str) -> None:
    if directory and view.get(_name_key(directory)) != b"":
        raise StorageError(f"cannot use {path!r}: there is no directory {directory!r}", path)
