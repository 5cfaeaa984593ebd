"""The interface of every storage: a small part of a file system, with defined behaviour in a crash.

Paths are strings relative to the root of the storage, with ``/`` between their parts and without ``..``. The empty
string is the root. "Crash" below means a loss of power directly after the call. (If only the process is killed,
nothing is lost that a call has accepted; but recovery cannot know which of the two it was.)

Every failure is raised as `StorageError` or a subclass of it, never as `OSError`.
"""

import builtins
from collections.abc import Sequence
from typing import Protocol

from bftkit.protocol.state.database import Database

Buffer = bytes | memoryview
"""Data to write: bytes, or a contiguous view of bytes that do not change until the write returns."""


class AppendFile(Protocol):
    """A file that is open for writing at its end."""

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers, in order.

        Crash: any part of what was written since the last `sync` may be missing, torn at any byte, zeroed, or present
        without what was written before it.

        Raises:
            StorageFull: the file holds an unspecified prefix of the buffers. The caller truncates it before it writes
                again.
        """

    def sync(self) -> None:
        """Make the content and the length durable (fdatasync).

        Crash: everything written before a successful `sync` is there. After a failed one the content of the disk is
        unknown, and a second `sync` could succeed without writing anything, because the system may have marked the
        pages as clean. So every later call on this file except `close` raises.
        """

    def truncate(self, size: int) -> None:
        """Cut the file to `size` bytes. Crash: the old content may be back until the next `sync`."""

    def close(self) -> None:
        """Release the file without a `sync`. Closing it twice is allowed."""


class FileLock(Protocol):
    """An exclusive lock, held until it is released or its process ends."""

    def release(self) -> None:
        """Release the lock. Releasing it twice is allowed."""


class Storage(Protocol):
    """A directory tree with explicit durability."""

    def open_append(self, path: str) -> AppendFile:
        """Open a file for appending, and create it if it is missing.

        Crash: a new file may be missing until `sync_directory` on its directory.
        """

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Return `length` bytes from `offset`; fewer at the end of the file, none beyond it."""

    def size(self, path: str) -> int:
        """Return the file's length in bytes."""

    def list(self, directory: str) -> builtins.list[str]:
        """Return the names in a directory, sorted."""

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory with this name."""

    def rename(self, source: str, destination: str) -> None:
        """Rename a file within its directory, replacing a file that has the new name.

        Crash: atomic. The destination is the old file or the new one; it may be either until `sync_directory`. The
        content does not become durable by this: `sync` it first.
        """

    def remove(self, path: str) -> None:
        """Remove a file. Crash: it may be back until `sync_directory`."""

    def make_directory(self, path: str) -> None:
        """Create a directory unless it exists; its parent must exist.

        Crash: it may be missing, with everything in it, until `sync_directory` on its parent.
        """

    def sync_directory(self, path: str) -> None:
        """Make durable which files this directory holds, after files in it were created, renamed or removed."""

    def lock(self, path: str) -> FileLock:
        """Lock the file at `path`, created if missing; `StorageLocked` at once if another process holds it."""

    def open_database(self, path: str) -> Database:
        """Open the database with this name in an existing directory, and create it if it is missing.

        It may consist of several files, whose names begin with `path`. Crash: see `Database`.
        """

    def remove_database(self, path: str) -> None:
        """Remove a closed database, if there is one. Crash: it may be back, or damaged, until `sync_directory`."""

    def random_bytes(self, count: int) -> bytes:
        """Return random bytes that no peer can predict, for salts. A simulated storage derives them from its seed."""
