"""The interface of a database, which holds the final blocks or an application's state, and one in memory."""

# ruff: noqa: D102 - the methods inherit their docstrings from `Database`

from collections.abc import Iterable, Mapping
from typing import Protocol


class Database(Protocol):
    """Storage for numbered blobs.

    Only one thread writes at a time, but other threads may call `blob`, `next_number` and `sync` concurrently.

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

    def next_number(self, lowest: int) -> int | None:
        """Find the next blob.

        Args:
            lowest: The number from which to search upwards.

        Returns:
            The lowest number of a blob that is not below `lowest`, or None if there is none.
        """

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Atomically remove and store blobs.

        After a crash, the database must reflect the last synced commit or a later commit. The space of removed blobs
        should return to the file system without a further call.

        Args:
            blobs: The blobs to store, by number.
            removed: Numbers of the blobs to remove before `blobs` are stored.
        """

    def sync(self) -> None:
        """Make all commits durable."""

    def close(self) -> None:
        """Release the database.

        This method is idempotent.
        """


class MemoryDatabase(Database):
    """An in-memory `Database`.

    It keeps its committed content and remains usable after `close`.

    Attributes:
        blobs: The stored blobs, by number.
    """

    def __init__(self) -> None:
        self.blobs: dict[int, bytes] = {}

    def blob(self, number: int) -> bytes | None:
        return self.blobs.get(number)

    def next_number(self, lowest: int) -> int | None:
        if lowest in self.blobs:
            return lowest
        return min((number for number in list(self.blobs) if number >= lowest), default=None)

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        for number in removed:
            self.blobs.pop(number, None)
        self.blobs.update(blobs)

    def sync(self) -> None:
        """Do nothing, because an in-memory database has no disk to sync."""

    def close(self) -> None:
        """Do nothing, because an in-memory database holds no resources."""
