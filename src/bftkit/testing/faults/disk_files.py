"""The files and directories of a simulated disk, and the effect of a crash on their unsynced changes."""

import builtins
from collections.abc import Callable, Sequence
from enum import Enum
from random import Random

from bftkit.chain.storage.atomic_write import parent
from bftkit.chain.storage.interface import Buffer
from bftkit.errors import StorageError

SECTOR_BYTES = 512
"""Size of a disk sector, which is the unit in which writes are reordered and lost."""


class SimulatedCrash(BaseException):
    """Raised when a simulated machine loses power.

    It derives from `BaseException` so that `except Exception` in a state machine cannot catch it.
    """


class CrashMode(Enum):
    """Determines which unsynced writes survive a crash.

    Attributes:
        KILL: Only the process dies, so all writes survive in the page cache.
        NOTHING: No unsynced write survives.
        PREFIX: A prefix of the unsynced writes survives intact.
        TORN: A prefix of the writes survives, then part of one write, possibly followed by zeros or garbage.
        REORDERED: A random subset of the written sectors survives, and the gaps read as zeros.
    """

    KILL = "kill"
    NOTHING = "nothing"
    PREFIX = "prefix"
    TORN = "torn"
    REORDERED = "reordered"


class _State(Enum):
    PENDING = 0
    SYNCED = 1
    LOST = 2
    """The write is readable but will never reach the disk, because a failed sync marked it as clean."""


class _Operation:
    """A write or truncation, with the data needed to undo it."""

    __slots__ = ("data", "offset", "state", "truncation")

    def __init__(self, offset: int, truncation: bool, data: bytes) -> None:
        self.offset = offset
        """Start offset of a write, or the file size after a truncation."""
        self.truncation = truncation
        self.data = data
        """The truncated bytes, or the written bytes once the write has been undone."""
        self.state = _State.PENDING


class FileOnDisk:
    """A file's visible content, and the operations since it was last fully durable."""

    __slots__ = ("_has_lost", "_operations", "content", "reserved")

    def __init__(self) -> None:
        self.content: bytearray = bytearray()
        """The bytes that reads return.

        Modify them directly only to inject faults.
        """
        self.reserved: int = 0
        """The size up to which zeros follow the content. Only a power failure makes them visible."""
        self._operations: list[_Operation] = []
        self._has_lost = False

    def append(self, buffers: Sequence[Buffer]) -> int:
        """Append the buffers, and return the offset at which they begin."""
        content = self.content
        start = len(content)
        self._operations.append(_Operation(start, False, b""))
        for buffer in buffers:
            content += buffer
        return start

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes."""
        self.reserved = 0
        if size < len(self.content):
            self._operations.append(_Operation(size, True, bytes(self.content[size:])))
            del self.content[size:]

    def synced(self) -> None:
        """Mark all operations as durable, except those that an earlier failed sync lost."""
        # The disk now holds all of the content, so a crash has nothing to undo.
        if not self._has_lost:
            self._operations.clear()
            return
        for operation in self._operations:
            if operation.state is _State.PENDING:
                operation.state = _State.SYNCED

    def sync_failed(self) -> None:
        """Mark unsynced operations as lost, so that they remain readable but never reach the disk."""
        for operation in self._operations:
            if operation.state is _State.PENDING:
                operation.state = _State.LOST
                self._has_lost = True

    def crash(self, mode: CrashMode, random: Random) -> bool:
        """Apply a crash to the file's content, and return whether any operation was unsynced."""
        if not self._operations:
            return False
        undone = self._undo_all()
        pending = sum(operation.state is _State.PENDING for operation in undone)
        whole = 0 if mode is CrashMode.NOTHING else random.randint(0, pending)
        seen = 0
        for operation in undone:
            if operation.state is _State.LOST:
                continue
            if operation.state is _State.SYNCED:
                self._redo(operation)
                continue
            seen += 1
            if mode is CrashMode.REORDERED:
                self._redo_sectors(operation, random)
            elif seen <= whole:
                self._redo(operation)
            # Only the first incomplete write is torn. The disk had not begun the ones after it.
            elif seen == whole + 1 and mode is CrashMode.TORN:
                self._redo_torn(operation, random)
        return True

    def _undo_all(self) -> list[_Operation]:
        """Restore the durable content, and return the undone operations in their original order."""
        # Writes keep no copy of their data; it is taken from the content when they are undone.
        for operation in reversed(self._operations):
            if operation.truncation:
                self.content += operation.data
            else:
                operation.data = bytes(self.content[operation.offset :])
                del self.content[operation.offset :]
        undone, self._operations, self._has_lost = self._operations, [], False
        return undone

    def _put(self, offset: int, data: bytes) -> None:
        """Write at an offset, filling any gap with zeros."""
        if len(self.content) < offset:
            self.content.extend(bytes(offset - len(self.content)))
        self.content[offset : offset + len(data)] = data

    def _redo(self, operation: _Operation) -> None:
        if operation.truncation:
            del self.content[operation.offset :]
        else:
            self._put(operation.offset, operation.data)

    def _redo_torn(self, operation: _Operation, random: Random) -> None:
        if operation.truncation:
            return
        cut = random.randint(0, len(operation.data))
        rest = len(operation.data) - cut
        tail = random.choice((b"", bytes(rest), random.randbytes(rest)))
        self._put(operation.offset, operation.data[:cut] + tail)

    def _redo_sectors(self, operation: _Operation, random: Random) -> None:
        if operation.truncation:
            if random.random() < 0.5:
                del self.content[operation.offset :]
            return
        start, end = operation.offset, operation.offset + len(operation.data)
        while start < end:
            stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
            if random.random() < 0.5:
                self._put(start, operation.data[start - operation.offset : stop - operation.offset])
            start = stop


class _NameChange:
    """A directory update that creates, renames or removes a file."""

    __slots__ = ("file", "name", "source")

    def __init__(self, name: str, file: FileOnDisk | None, source: str | None = None) -> None:
        self.name = name
        """The path that changes."""
        self.file = file
        """The file that the path refers to afterwards, or None if it is removed."""
        self.source = source
        """The old path of a renamed file."""

    def apply(self, names: dict[str, FileOnDisk]) -> None:
        if self.source is not None and names.get(self.source) is self.file:
            del names[self.source]
        if self.file is None:
            names.pop(self.name, None)
        else:
            names[self.name] = self.file


class DirectoryTree:
    """The directory entries of a disk, in both their visible and their durable state."""

    def __init__(self) -> None:
        self.files: dict[str, FileOnDisk] = {}
        """The visible files by path, which callers must not modify directly."""
        self._directories: dict[str, None] = {"": None}
        self._durable_files: dict[str, FileOnDisk] = {}
        self._durable_directories: dict[str, None] = {"": None}
        self._changes: dict[str, list[_NameChange]] = {}
        self._new_directories: dict[str, list[str]] = {}

    def require(self, path: str) -> FileOnDisk:
        """Return the file at `path`.

        Raises:
            StorageError: The file does not exist.
        """
        file = self.files.get(path)
        if file is None:
            raise StorageError(f"no such file: {path!r}", path)
        return file

    def require_parent(self, path: str) -> str:
        """Return the parent directory of `path`.

        Raises:
            StorageError: The directory does not exist.
        """
        directory = parent(path)
        if directory not in self._directories:
            raise StorageError(f"no such directory: {directory!r}", path)
        return directory

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists at `path`."""
        return path in self.files or path in self._directories

    def has_directory(self, path: str) -> bool:
        """Return whether `path` is a directory."""
        return path in self._directories

    def list(self, directory: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""
        if directory not in self._directories:
            raise StorageError(f"cannot list {directory!r}: no such directory", directory)
        paths = [path for path in (*self.files, *self._directories) if path and parent(path) == directory]
        return sorted(path.rpartition("/")[2] for path in paths)

    def create(self, path: str) -> FileOnDisk:
        """Create an empty file."""
        directory = self.require_parent(path)
        file = self.files[path] = FileOnDisk()
        self._changes.setdefault(directory, []).append(_NameChange(path, file))
        return file

    def rename(self, source: str, destination: str) -> None:
        """Rename a file within its directory."""
        if parent(source) != parent(destination):
            raise StorageError(
                f"cannot rename {source!r} to {destination!r}: the destination is in another directory", source
            )
        self._change(_NameChange(destination, self.require(source), source))

    def remove(self, path: str) -> None:
        """Unlink a file."""
        self.require(path)
        self._change(_NameChange(path, None))

    def _change(self, change: _NameChange) -> None:
        change.apply(self.files)
        self._changes.setdefault(parent(change.name), []).append(change)

    def make_directory(self, path: str) -> None:
        """Create a new directory."""
        directory = self.require_parent(path)
        self._directories[path] = None
        self._new_directories.setdefault(directory, []).append(path)

    def sync(self, directory: str) -> None:
        """Make the entries of a directory durable."""
        for change in self._changes.pop(directory, ()):
            change.apply(self._durable_files)
        for created in self._new_directories.pop(directory, ()):
            self._durable_directories[created] = None

    def crash(self, mode: CrashMode, random: Random) -> bool:
        """Apply a power loss to all directories and files, and return whether anything was unsynced."""
        unsynced = bool(self._changes or self._new_directories)
        self._crash_names(mode, random)
        seen: dict[int, FileOnDisk] = {}
        for path in sorted(self.files):
            # A crash that keeps only some renames can leave one file under two paths. It must lose its writes only
            # once.
            seen.setdefault(id(self.files[path]), self.files[path])
        for file in seen.values():
            unsynced |= file.crash(mode, random)
            file.content, file.reserved = file.content.ljust(file.reserved, b"\0"), 0
        return unsynced

    def _crash_names(self, mode: CrashMode, random: Random) -> None:
        files, directories = dict(self._durable_files), dict(self._durable_directories)
        for directory in sorted(self._new_directories):
            for created in _survivors(self._new_directories[directory], mode, random):
                directories[created] = None
        for directory in sorted(self._changes):
            for change in _survivors(self._changes[directory], mode, random):
                change.apply(files)
        # Files in a lost directory are lost with it.
        for path in sorted(directories):
            if path and parent(path) not in directories:
                del directories[path]
        files = {path: files[path] for path in sorted(files) if parent(path) in directories}
        self.files, self._directories = files, directories
        self._durable_files, self._durable_directories = dict(files), dict(directories)
        self._changes.clear()
        self._new_directories.clear()


def _survivors[T](changes: Sequence[T], mode: CrashMode, random: Random) -> Sequence[T]:
    if mode is CrashMode.NOTHING:
        return ()
    if mode is CrashMode.REORDERED:
        return [change for change in changes if random.random() < 0.5]
    return changes[: random.randint(0, len(changes))]


class SimulatedLock:
    """A lock on a path of a simulated disk."""

    def __init__(self, release: Callable[[], None]) -> None:
        self.release = release
        """Release the lock."""
