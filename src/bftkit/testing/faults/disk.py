"""A simulated disk that loses, tears, reorders, misdirects and corrupts writes, fills up and slows down.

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
from typing import NoReturn

from bftkit.errors import StorageError, StorageFull, StorageLocked
from bftkit.host.storage.interface import Buffer
from bftkit.protocol.state.database import Database
from bftkit.testing.faults.database import DatabaseOnDisk, SimulatedDatabase
from bftkit.testing.faults.disk_faults import (
    DiskFaults,
    FailureKind,
    FlippedBit,
    Misdirection,
    Pending,
    Place,
    misdirect,
)
from bftkit.testing.faults.disk_files import CrashMode, DirectoryTree, FileOnDisk, SimulatedCrash, SimulatedLock

Hook = Callable[[str, str], None]
"""A callback that receives a disk operation's name and path, and may raise an exception to inject a fault."""

Then = Callable[[], None]
"""A callback that runs when a disk operation triggers a planned fault."""


class SimulatedDisk:
    """A `Storage` with methods that inject faults.

    `crash`, `overwrite` and `flip_bit` take effect immediately. `crash_after`, `fail`, `short_write`, `misdirect_read`,
    `misdirect_write` and the hooks `before` and `after` affect later operations. `fill` and `slow` stay in effect until
    they are cancelled.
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
        self._at_crash: Then | None = None
        self._at_refusal: Then | None = None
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
        self.misdirected: int = 0
        """Number of operations that were misdirected."""
        self.latency_us: int = 0
        """Total latency of the operations since the last call to `take_latency_us`."""
        self.failed: bool = False
        """Whether an injected error has occurred since the last crash."""
        self.capacity_bytes: int | None = None
        """Maximum total size of all files, or None for no limit."""

    # The Storage protocol.

    def open_append(self, path: str) -> "SimulatedFile":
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
        file = self._tree.require(path)
        data = bytes(file.content[offset : offset + length])
        if not (self.watched and data):
            return data
        self._faults.report_flipped_bits(file, offset, length)
        if (astray := self._misdirect("read", path, offset, len(data))) is None:
            return data
        other = self._tree.files[astray.path].content[astray.offset : astray.offset + astray.length]
        return data[: astray.begin - offset] + bytes(other) + data[astray.begin - offset + astray.length :]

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

    def remove_database(self, path: str) -> None:
        """Remove a database if it exists."""
        self.enter("remove_database", path)
        self.databases.pop(path, None)
        self.done("remove_database", path)

    def random_bytes(self, count: int) -> bytes:
        """Return bytes from the disk's random generator."""
        return self._random.randbytes(count)

    def copy(self, stream: Random) -> "SimulatedDisk":
        """Return a copy of this disk that includes unsynced writes but no pending faults."""
        other = SimulatedDisk(stream)
        other._tree, other.databases = deepcopy((self._tree, self.databases))
        return other

    # Immediate faults.

    def crash(self, mode: CrashMode = CrashMode.NOTHING, random: Random | None = None) -> bool:
        """Simulate a crash, and return whether unsynced data was at risk.

        `mode` determines which unsynced writes and directory entries survive. Pass `random` to make the result
        independent of earlier draws from the disk's own generator. Pending errors are cancelled. Misdirection and
        latency are hardware faults, so they persist.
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

    def flip_bit(
        self, path: str, offset: int | None = None, random: Random | None = None, *, then: Then | None = None
    ) -> int:
        """Flip one bit in a file, and return the offset of the damaged byte.

        If `offset` is None, the byte is chosen at random. `then` is called when the damaged byte is first read.
        """
        random = self._random if random is None else random
        file = self._tree.require(path)
        content = file.content
        if not content:
            raise StorageError(f"cannot flip a bit: {path!r} is empty", path)
        at = random.randrange(len(content)) if offset is None else offset
        content[at] ^= 1 << random.randrange(8)
        if then is not None:
            self._faults.flipped.append(FlippedBit(file, at, content[at], then))
            self.watched = True
        return at

    # Faults in later operations. `path` restricts a fault to paths that contain it; `then` is called on each
    # occurrence.

    def crash_after(self, operations: int, then: Then | None = None) -> None:
        """Schedule a `SimulatedCrash` after the given number of additional disk operations."""
        self._crash_countdown, self._at_crash = operations, then
        self.watched = True

    def fail(self, operation: str, count: int = 1, path: str | None = None, *, then: Then | None = None) -> None:
        """Make the next `count` calls of an operation fail.

        A failing "sync" marks the pages clean, as Linux does: they remain readable, the next sync succeeds, and only a
        power loss shows that they never reached the disk.
        """
        self._expect(operation, FailureKind.ERROR, count, path, then=then)

    def short_write(
        self, count: int = 1, path: str | None = None, random: Random | None = None, *, then: Then | None = None
    ) -> None:
        """Make the next `count` writes fail after writing only part of their data."""
        self._expect("write", FailureKind.SHORT, count, path, random, then=then)

    def misdirect_read(
        self,
        path: str | None = None,
        count: int = 1,
        *,
        place: Place | None = None,
        random: Random | None = None,
        then: Then | None = None,
    ) -> None:
        """Make the next `count` reads return data from the wrong location, entirely or for one sector.

        `place` is the path and offset to read instead; by default it is chosen at random. If no location is large
        enough, the read succeeds and the fault applies to the next read.
        """
        self._expect("read", FailureKind.MISDIRECTED, count, path, random, place, then)

    def misdirect_write(
        self,
        path: str | None = None,
        count: int = 1,
        *,
        place: Place | None = None,
        random: Random | None = None,
        then: Then | None = None,
    ) -> None:
        """Make the next `count` writes go to the wrong location, entirely or for one sector.

        The location is chosen as in `misdirect_read`, and the intended location reads as zeros. The damage is
        immediately visible and durable.
        """
        self._expect("write", FailureKind.MISDIRECTED, count, path, random, place, then)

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

    def power_off(self, reason: str) -> NoReturn:
        """Cut the power immediately by raising `SimulatedCrash` and refusing all later operations."""
        self._dead = self.watched = True
        raise SimulatedCrash(reason)

    # Ongoing faults.

    def slow(self, operation: str, latency_us: int, path: str | None = None) -> None:
        """Set the latency for all later calls to an operation, or remove the latency if `latency_us` is 0."""
        self._faults.slow(operation, path, latency_us)
        self.watched = True

    def take_latency_us(self) -> int:
        """Return the accumulated latency in microseconds, and reset it to zero."""
        taken, self.latency_us = self.latency_us, 0
        return taken

    def fill(self, free_bytes: int = 0, *, then: Then | None = None) -> None:
        """Limit the disk's free space to `free_bytes`.

        `then` is called when the first operation fails for lack of space.
        """
        self.capacity_bytes = self.used_bytes() + free_bytes
        self._at_refusal = then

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

    @property
    def paths(self) -> tuple[str, ...]:
        """The paths of all files, in no particular order.

        Reading this property is not a disk operation.
        """
        return tuple(self._tree.files)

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
                if self._at_crash is not None:
                    self._at_crash()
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
        pending = self._faults.take(operation, path, FailureKind.ERROR)
        if pending is not None:
            self.failed = True
            pending.happens()
            raise StorageError(f"cannot {operation} {path!r}: injected I/O error", path)

    def written(self, path: str, file: FileOnDisk, start: int) -> None:
        """Apply the capacity limit and pending faults to a write that began at offset `start`."""
        content = file.content
        if self.capacity_bytes is not None:
            excess = self.used_bytes() - self.capacity_bytes
            if excess > 0:
                del content[max(start, len(content) - excess) :]
                self._refuse(f"cannot write {path!r}: no space left", path)
        if not self._faults or len(content) == start:
            return
        short = self._faults.take("write", path, FailureKind.SHORT)
        if short is not None:
            del content[short.random.randrange(start, len(content)) :]
            self.failed = True
            short.happens()
            raise StorageError(f"cannot write {path!r}: injected I/O error after a partial write", path)
        if (astray := self._misdirect("write", path, start, len(content) - start)) is not None:
            intended = slice(astray.begin, astray.begin + astray.length)
            data, content[intended] = content[intended], bytes(astray.length)
            self._tree.files[astray.path].content[astray.offset : astray.offset + astray.length] = data

    def syncing(self, path: str) -> None:
        """Raise an injected sync error if such an error is pending for `path`."""
        if self._faults:
            self._fail_if_wanted("sync", path)

    def unlock(self, path: str, generation: int) -> None:
        """Release a lock, unless the disk has crashed since the lock was acquired."""
        if generation == self.generation:
            self._locked.discard(path)

    def _expect(
        self,
        operation: str,
        failure: FailureKind,
        count: int,
        path: str | None,
        random: Random | None = None,
        place: Place | None = None,
        then: Then | None = None,
    ) -> None:
        # Errors need no randomness, and drawing a seed for them would change all later draws.
        if random is None:
            random = self._random if failure is FailureKind.ERROR else Random(self._random.getrandbits(64))
        self._faults.add(Pending(operation, failure, path, random, place, then), count)
        self.watched = True

    def _misdirect(self, operation: str, path: str, begin: int, length: int) -> Misdirection | None:
        """Return the target of a pending misdirection, or None if none is pending or no location fits."""
        pending = self._faults.take(operation, path, FailureKind.MISDIRECTED)
        if pending is None:
            return None
        chosen = misdirect(self._tree.files, path, begin, length, pending)
        if chosen is None:
            self._faults.put_back(pending)
        else:
            self.misdirected += 1
            pending.happens()
        return chosen

    def _require_room(self, path: str) -> None:
        """Raise StorageFull if the disk is full, because a new directory entry needs a block."""
        if self.capacity_bytes is not None and self.used_bytes() >= self.capacity_bytes:
            self._refuse(f"cannot create {path!r}: no space left", path)

    def _refuse(self, problem: str, path: str) -> NoReturn:
        then, self._at_refusal = self._at_refusal, None
        if then is not None:
            then()
        raise StorageFull(problem, path)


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
