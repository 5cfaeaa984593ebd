"""The state database interface and its in-memory implementation."""

from collections.abc import Iterable, Mapping
from typing import Protocol


class Database(Protocol):
    """Storage for numbered blobs.

    Only one thread writes at a time, but other threads may call `blob` and `sync` concurrently.

    Every failure must be raised as a `StorageError`, or as its subclass `StateDamaged` if the content is corrupt.
    A commit that raises `StorageFull` changes nothing.
    """

    def blob(self, number: int) -> bytes | None:
        """Read a blob.

        Args:
            number: The blob's number, which may be negative.

        Returns:
            The blob, or None if it does not exist.
        """

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Atomically remove and store blobs.

        After a crash, the database must reflect the last synced commit or a later commit.

        Args:
            blobs: The blobs to store, by number.
            removed: Numbers of the blobs to remove before `blobs` are stored.
        """

    def sync(self) -> None:
        """Make all commits durable."""

    def reclaim(self, *, is_thorough: bool) -> bool:
        """Spend a few milliseconds returning the space of removed blobs to the file system.

        Args:
            is_thorough: Whether to return all free space, instead of keeping some for the next commits.

        Returns:
            Whether no work remains.
        """

    def request_rewrite(self) -> None:
        """Request the erasure of every copy of the blobs that have been removed so far.

        The erasure is complete when a thorough `reclaim` returns True.
        """

    def close(self) -> None:
        """Release the database.

        This method is idempotent.
        """


class MemoryDatabase:
    """An in-memory `Database`.

    It keeps its committed content and remains usable after `close`.
    """

    def __init__(self) -> None:
        self.blobs: dict[int, bytes] = {}

    def blob(self, number: int) -> bytes | None:
        """Return the blob with the given number, or None if no such blob exists."""
        return self.blobs.get(number)

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Remove and store blobs."""
        for number in removed:
            self.blobs.pop(number, None)
        self.blobs.update(blobs)

    def sync(self) -> None:
        """Do nothing, because an in-memory database has no disk to sync."""

    def reclaim(self, *, is_thorough: bool) -> bool:
        """Return True, because removed blobs use no space."""
        return True

    def request_rewrite(self) -> None:
        """Do nothing, because removed blobs leave no copies."""

    def close(self) -> None:
        """Do nothing, because an in-memory database holds no resources."""
