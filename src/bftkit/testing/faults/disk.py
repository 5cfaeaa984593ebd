"""A simulated disk that loses, tears, reorders and corrupts writes, fills up and slows down.

Written data is readable immediately, as from a page cache. A seeded random generator decides which unsynced writes
survive a crash. A *hook* is called around each operation and may raise `SimulatedCrash`; after that the disk refuses
all operations until `SimulatedDisk.crash` is called. Operations take no time: `SimulatedDisk.latency_us` accumulates
the time they would have taken.
"""

import builtins
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from random import Random

from bftkit.chain.storage.database import Database
from bftkit.chain.storage.interface import Buffer
from bftkit.errors import StorageError, StorageFull, StorageLocked
from bftkit.testing.faults.database import DatabaseOnDisk, SimulatedDatabase
from bftkit.testing.faults.disk_faults import (
    DiskFaults,
    FailureKind,
    Pending,
)
from bftkit.testing.faults.disk_files import CrashMode, DirectoryTree, FileOnDisk, SimulatedCrash, SimulatedLock

Hook = Callable[[str, str], None]
"""A callback that receives a disk operation's name and path, and may raise an exception to inject a fault."""


class SimulatedDisk:
    """A `Storage` with methods that inject faults.

    `crash`, `overwrite` and `flip_bit` take effect immediately. `crash_after`, `fail`, `short_write` and the hooks
    `before` and `after` affect later operations. `fill` and `slow` stay in effect until they are cancelled.
    """

    def __init__(self, stream: Random) -> None:
        self._random = stream
        self._tree = DirectoryTree()
        self.databases: dict[str, DatabaseOnDisk] = {}
        """The databases on this disk, keyed by path.

        Unlike files, databases use no space and need no directory sync.
        """
        self._locked: set[str] = set()
        self._faults = DiskFaults()
        self._crash_countdown = -1
        self._dead = False
        self._before: Hook | None = None
        self._after: Hook | None = None
        self.generation: int = 0
        """Number of crashes so far.

        File handles opened before the latest crash are invalid.
        """
        self.operations: int = 0
        """Number of operations so far, for choosing crash points."""
        self.watched: bool = False
        """Whether a fault or hook may affect the next operation.

        While this flag is False, operations skip all other fault checks.
        """
        self.latency_us: int = 0
        """Total latency of the operations since the last call to `take_latency_us`."""
        self.failed: bool = False
        """Whether an injected error has occurred since the last crash."""
        self.capacity_bytes: int | None = None
        """Maximum total size of all files, or None for no limit."""

    # The Storage protocol.

    def open_append(self, path: str) -> SimulatedFile:
        """Open a file for appending, creating it if necessary."""
        self.enter("open_append", path)
        file = self._tree.files.get(path)
        if file is None:
            self._require_room(path)
            file = self._tree.create(path)
        return SimulatedFile(self, path, file)

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return up to `length` bytes from `offset`."""
        self.enter("read", path)
        return bytes(self._tree.require(path).content[offset : offset + length])

    def size(self, path: str) -> int:
        """Return the file's length in bytes."""
        self.enter("size", path)
        return len(self._tree.require(path).content)

    def list(self, directory: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        self.enter("list", directory)
        return self._tree.list(directory)

    def exists(self, path: str) -> bool:
        """Return whether a file, directory or database exists at `path`."""
        self.enter("exists", path)
        return self._tree.exists(path) or path in self.databases

    def rename(self, source: str, destination: str) -> None:
        """Rename a file within its directory."""
        self.enter("rename", source)
        self._tree.rename(source, destination)
        self.done("rename", source)

    def remove(self, path: str) -> None:
        """Unlink a file."""
        self.enter("remove", path)
        self._tree.remove(path)
        self.done("remove", path)

    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists."""
        self.enter("make_directory", path)
        if not self._tree.has_directory(path):
            self._require_room(path)
            self._tree.make_directory(path)
        self.done("make_directory", path)

    def sync_directory(self, path: str) -> None:
        """Make the entries of a directory durable."""
        self.enter("sync_directory", path)
        self._tree.sync(path)
        self.done("sync_directory", path)

    def lock(self, path: str) -> SimulatedLock:
        """Acquire a lock on a path, which is held until it is released or the disk crashes."""
        self.enter("lock", path)
        self._tree.require_parent(path)
        if path in self._locked:
            raise StorageLocked(f"{path!r} is locked", path)
        self._locked.add(path)
        return SimulatedLock(partial(self.unlock, path, self.generation))

    def open_database(self, path: str) -> Database:
        """Open a database, creating it if necessary."""
        self.enter("open_database", path)
        self._tree.require_parent(path)

        def before(operation: str) -> None:
            self.enter(operation, path)
            if operation == "sync":
                self.syncing(path)
            else:
                self._require_room(path)

        return SimulatedDatabase(
            self.databases.setdefault(path, DatabaseOnDisk()), before, partial(self.done, path=path)
        )

    def random_bytes(self, count: int) -> bytes:
        """Return bytes from the disk's random generator."""
        return self._random.randbytes(count)

    def copy(self, stream: Random) -> SimulatedDisk:
        """Return a copy of this disk that includes unsynced writes but no pending faults."""
        other = SimulatedDisk(stream)
        other._tree, other.databases = deepcopy((self._tree, self.databases))
        return other

    # Immediate faults.

    def crash(self, mode: CrashMode = CrashMode.NOTHING, random: Random | None = None) -> bool:
        """Simulate a crash, and return whether unsynced data was at risk.

        `mode` determines which unsynced writes and directory entries survive. Pass `random` to make the result
        independent of earlier draws from the disk's own generator. Pending errors are cancelled. Latency is a
        hardware fault, so it persists.
        """
        unsynced = mode is not CrashMode.KILL and self._tree.crash(mode, random or self._random)
        for database in self.databases.values():
            database.close()
            if mode is not CrashMode.KILL:
                unsynced |= database.lose_power(None if mode is CrashMode.NOTHING else random or self._random)
        self._locked.clear()
        self._faults.process_died()
        self._crash_countdown = -1
        self._dead = False
        self.failed = False
        self.latency_us = 0
        self.generation += 1
        return unsynced

    def overwrite(self, path: str, offset: int, data: bytes) -> None:
        """Replace bytes of a file directly on disk, as silent corruption does."""
        file = self._tree.require(path)
        if offset + len(data) > len(file.content):
            raise StorageError(f"cannot overwrite {len(data)} bytes at offset {offset}: {path!r} is too short", path)
        file.content[offset : offset + len(data)] = data

    def flip_bit(self, path: str, offset: int | None = None, random: Random | None = None) -> int:
        """Flip one bit in a file, and return the offset of the damaged byte.

        If `offset` is None, the byte is chosen at random.
        """
        random = self._random if random is None else random
        file = self._tree.require(path)
        content = file.content
        if not content:
            raise StorageError(f"cannot flip a bit: {path!r} is empty", path)
        at = random.randrange(len(content)) if offset is None else offset
        content[at] ^= 1 << random.randrange(8)
        return at

    # Faults in later operations. `path` restricts a fault to paths that contain it.

    def crash_after(self, operations: int) -> None:
        """Schedule a `SimulatedCrash` after the given number of additional disk operations."""
        self._crash_countdown = operations
        self.watched = True

    def fail(self, operation: str, count: int = 1, path: str | None = None) -> None:
        """Make the next `count` calls of an operation fail.

        A failing "sync" marks the pages clean, as Linux does: they remain readable, the next sync succeeds, and only a
        power loss shows that they never reached the disk.
        """
        self._faults.add(Pending(operation, FailureKind.ERROR, path, self._random), count)
        self.watched = True

    def short_write(self, count: int = 1, path: str | None = None) -> None:
        """Make the next `count` writes fail after writing only part of their data."""
        self._faults.add(Pending("write", FailureKind.SHORT, path, Random(self._random.getrandbits(64))), count)
        self.watched = True

    @property
    def before(self) -> Hook | None:
        """The hook that is called before each disk operation."""
        return self._before

    @before.setter
    def before(self, hook: Hook | None) -> None:
        self._before = hook
        self.watched = True

    @property
    def after(self) -> Hook | None:
        """The hook that is called after each operation that modifies the disk."""
        return self._after

    @after.setter
    def after(self, hook: Hook | None) -> None:
        self._after = hook
        self.watched = True

    # Ongoing faults.

    def slow(self, operation: str, latency_us: int, path: str | None = None) -> None:
        """Set the latency for all later calls to an operation, or remove the latency if `latency_us` is 0."""
        self._faults.slow(operation, path, latency_us)
        self.watched = True

    def take_latency_us(self) -> int:
        """Return the accumulated latency in microseconds, and reset it to zero."""
        taken, self.latency_us = self.latency_us, 0
        return taken

    def fill(self, free_bytes: int = 0) -> None:
        """Limit the disk's free space to `free_bytes`."""
        self.capacity_bytes = self.used_bytes() + free_bytes

    def make_room(self) -> None:
        """Remove the capacity limit set by `fill`."""
        self.capacity_bytes = None

    def end_faults(self) -> None:
        """End ongoing faults and cancel pending faults."""
        self._faults.clear()
        self._crash_countdown = -1
        self.capacity_bytes = None

    def used_bytes(self) -> int:
        """Return the total size of all files in bytes."""
        return sum(len(file.content) for file in self._tree.files.values())

    def contents(self) -> dict[str, bytes]:
        """Return the content of every file by path, sorted."""
        return {path: bytes(self._tree.files[path].content) for path in sorted(self._tree.files)}

    # Shared with the handles.

    def enter(self, operation: str, path: str) -> None:
        """Count a disk operation and apply any faults that are due."""
        self.operations += 1
        if self.watched:
            self._meet(operation, path)

    def _meet(self, operation: str, path: str) -> None:
        if self._dead:
            raise SimulatedCrash(
                f"cannot perform {operation} on {path!r}: the power is off until crash() resets the disk"
            )
        if self._crash_countdown >= 0:
            self._crash_countdown -= 1
            if self._crash_countdown < 0:
                self._dead = True
                raise SimulatedCrash(f"simulated crash before {operation} of {path!r}")
        if self._before is not None:
            self._call(self._before, operation, path)
        if self._faults:
            self.latency_us += self._faults.latency_us(operation, path)
            if operation != "sync":
                self._fail_if_wanted(operation, path)
        elif self._crash_countdown < 0 and self._before is None and self._after is None:
            self.watched = False

    def done(self, operation: str, path: str) -> None:
        """Call the `after` hook for an operation that has succeeded."""
        if self._after is not None:
            self._call(self._after, operation, path)

    def _call(self, hook: Hook, operation: str, path: str) -> None:
        try:
            hook(operation, path)
        except SimulatedCrash:
            self._dead = True
            raise

    def _fail_if_wanted(self, operation: str, path: str) -> None:
        if self._faults.take(operation, path, FailureKind.ERROR) is not None:
            self.failed = True
            raise StorageError(f"cannot {operation} {path!r}: injected I/O error", path)

    def written(self, path: str, file: FileOnDisk, start: int) -> None:
        """Apply the capacity limit and pending faults to a write that began at offset `start`."""
        content = file.content
        if self.capacity_bytes is not None:
            excess = self.used_bytes() - self.capacity_bytes
            if excess > 0:
                del content[max(start, len(content) - excess) :]
                raise StorageFull(f"cannot write {path!r}: no space left", path)
        if not self._faults or len(content) == start:
            return
        short = self._faults.take("write", path, FailureKind.SHORT)
        if short is not None:
            del content[short.random.randrange(start, len(content)) :]
            self.failed = True
            raise StorageError(f"cannot write {path!r}: injected I/O error after a partial write", path)

    def syncing(self, path: str) -> None:
        """Raise an injected sync error if such an error is pending for `path`."""
        if self._faults:
            self._fail_if_wanted("sync", path)

    def unlock(self, path: str, generation: int) -> None:
        """Release a lock, unless the disk has crashed since the lock was acquired."""
        if generation == self.generation:
            self._locked.discard(path)

    def _require_room(self, path: str) -> None:
        """Raise StorageFull if the disk is full, because a new directory entry needs a block."""
        if self.capacity_bytes is not None and self.used_bytes() >= self.capacity_bytes:
            raise StorageFull(f"cannot create {path!r}: no space left", path)


class SimulatedFile:
    """An open file on a `SimulatedDisk`."""

    __slots__ = ("_closed", "_disk", "_file", "_generation", "_path", "_poisoned")

    def __init__(self, disk: SimulatedDisk, path: str, file: FileOnDisk) -> None:
        self._disk = disk
        self._path = path
        self._file = file
        self._generation = disk.generation
        self._poisoned = False
        self._closed = False

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append the buffers to the file.

        Raises:
            StorageFull: The disk fills up. The data that fits is still appended.
        """
        self._enter("write")
        start = self._file.append(buffers)
        disk = self._disk
        if disk.watched or disk.capacity_bytes is not None:
            disk.written(self._path, self._file, start)
            disk.done("write", self._path)

    def sync(self) -> None:
        """Make the file's content durable.

        If the sync fails, the handle becomes unusable and the unsynced data never reaches the disk.
        """
        if not self._disk.watched:
            self._enter("sync")
            self._file.synced()
            return
        try:
            self._enter("sync")
            self._disk.syncing(self._path)
            self._file.synced()
            self._disk.done("sync", self._path)
        except StorageError:
            # A sync on an unusable handle never reached the disk, so it loses no data of other handles.
            if not (self._poisoned or self._closed):
                self._poisoned = True
                self._file.sync_failed()
            raise

    def reserve(self, count: int) -> None:
        """Note that zeros follow the content."""
        self._file.reserved = len(self._file.content) + count

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        self._enter("truncate")
        self._file.truncate(size)
        self._disk.done("truncate", self._path)

    def close(self) -> None:
        """Release the handle."""
        self._closed = True

    def _enter(self, operation: str) -> None:
        if self._generation != self._disk.generation:
            raise SimulatedCrash(f"stale file handle: {self._path!r} was opened before a crash; reopen the file")
        self._disk.enter(operation, self._path)
        if self._poisoned or self._closed:
            reason = "an earlier sync failed" if self._poisoned else "the file is closed"
            raise StorageError(f"cannot use {self._path!r}: {reason}", self._path)
