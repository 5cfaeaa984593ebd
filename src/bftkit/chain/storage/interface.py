"""The storage interface: a minimal file system with well-defined crash behaviour.

Paths are relative to the storage root, use ``/`` as the separator, and must not contain ``..``. The empty string is the
root. A "crash" is a power failure immediately after the call. Killing the process loses no completed write, but
recovery cannot tell the two cases apart.

Every failure is raised as `StorageError` or a subclass of it, never as `OSError`.
"""

import builtins
from collections.abc import Sequence
from typing import Protocol

from bftkit.chain.storage.database import Database

FILE_MODE = 0o600
"""Permissions of stored files: only their owner can read or write them."""

Buffer = bytes | memoryview
"""Data to write: bytes, or a contiguous view of bytes that do not change until the write returns."""


class AppendFile(Protocol):
    """A file opened for appending."""

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Append all buffers, in order.

        After a crash, any data written since the last `sync` may be missing, torn at any byte or zeroed. Later writes
        may survive even if earlier writes do not.

        Args:
            buffers: The data to append.

        Raises:
            StorageFull: Only a prefix of the data was written. Truncate the file before writing again.
        """

    def reserve(self, count: int) -> None:
        """Write zeros after the data, which later writes replace, so that their syncs need not record a new size.

        The zeros may be read, and may survive a crash, until `truncate` removes them. This method may do nothing, and
        a full disk is no error.

        Args:
            count: The number of zeros.
        """

    def sync(self) -> None:
        """Make the file's content and size durable.

        All data written before a successful sync survives a crash. After a failed sync, the data on disk is unknown. A
        retry could succeed without writing anything, because the kernel may have marked the pages as clean. Every later
        call on this file except `close` must therefore fail.

        Raises:
            StorageError: This sync or an earlier sync failed.
        """

    def truncate(self, size: int) -> None:
        """Truncate the file.

        Until the next `sync`, a crash may restore the old content.

        Args:
            size: The new size in bytes.
        """

    def close(self) -> None:
        """Close the file without syncing it.

        This method is idempotent.
        """


class FileLock(Protocol):
    """An exclusive lock, held until it is released or its process ends."""

    def release(self) -> None:
        """Release the lock.

        This method is idempotent.
        """


class Storage(Protocol):
    """A directory tree with explicit durability."""

    def open_append(self, path: str) -> AppendFile:
        """Open a file for appending, and create it if it is missing.

        A crash may lose a new file until `sync_directory` is called on its directory.

        Args:
            path: The file to open.

        Returns:
            The open file, which the caller must close.

        Raises:
            StorageError: The file cannot be opened, or an earlier sync of it has failed.
        """

    def read(self, path: str, offset: int, length: int) -> bytes:
        """Read a range of bytes from a file.

        Args:
            path: The file to read.
            offset: The position of the first byte.
            length: The number of bytes to read.

        Returns:
            The data, which is shorter than `length` only at the end of the file.
        """

    def size(self, path: str) -> int:
        """Get the size of a file.

        Args:
            path: An existing file.

        Returns:
            The size in bytes.
        """

    def list(self, directory: str) -> builtins.list[str]:
        """List a directory.

        Args:
            directory: An existing directory.

        Returns:
            The names of its entries, sorted.
        """

    def exists(self, path: str) -> bool:
        """Check whether a path exists.

        Args:
            path: The path to check.

        Returns:
            True if the path refers to a file, a directory or a database.
        """

    def rename(self, source: str, destination: str) -> None:
        """Atomically rename a file within its directory.

        Until `sync_directory` is called, a crash may leave either the old or the new file at the destination. Renaming
        does not make the content durable, so sync the file first.

        Args:
            source: The current path.
            destination: The new path. An existing file is replaced.
        """

    def remove(self, path: str) -> None:
        """Remove a file.

        Until `sync_directory` is called, a crash may restore the file.

        Args:
            path: An existing file.
        """

    def make_directory(self, path: str) -> None:
        """Create a directory if it is missing.

        The parent directory must exist.

        A crash may lose the directory and its contents until `sync_directory` is called on its parent.

        Args:
            path: The directory to create.
        """

    def sync_directory(self, path: str) -> None:
        """Make the creation, renaming and removal of a directory's entries durable.

        Args:
            path: The directory to sync.
        """

    def lock(self, path: str) -> FileLock:
        """Acquire an exclusive lock without blocking.

        Args:
            path: The lock file, which is created if it is missing.

        Returns:
            The acquired lock.

        Raises:
            StorageLocked: The lock is already held.
        """

    def open_database(self, path: str) -> Database:
        """Open a database, creating it if it is missing.

        See `Database` for its crash behaviour.

        Args:
            path: A path in an existing directory. The database may use several files with this prefix.

        Returns:
            The open database, which the caller must close.
        """

    def random_bytes(self, count: int) -> bytes:
        """Generate random bytes for a salt.

        Simulated storage derives the bytes from the simulation's seed.

        Args:
            count: The number of bytes.

        Returns:
            Random bytes that peers cannot predict.
        """
