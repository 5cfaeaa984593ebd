"""The state database interface and its in-memory implementation."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Protocol


class Database(Protocol):
    """Storage for numbered blobs and an ordered set of keys.

    Changes are visible immediately and are kept once committed. Only one thread writes at a time, but other threads may
    call `blob` and `sync` concurrently.

    Every failure must be raised as a `StorageError`, or as its subclass `StateDamaged` if the content is corrupt.
    Raising `StorageFull` rolls back all changes since the last commit.
    """

    def blob(self, number: int) -> bytes | None:
        """Read a blob.

        Args:
            number: The blob's number, which may be negative.

        Returns:
            The blob, or None if it does not exist.
        """

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """List the keys in a range.

        Args:
            start: Inclusive lower bound.
            stop: Exclusive upper bound.
            limit: Maximum number of keys to return.
            reverse: Whether to scan from the end of the range.

        Returns:
            The keys in ascending order, or in descending order if `reverse` is true.
        """

    def change_keys(self, changes: Mapping[bytes, bool]) -> None:
        """Add and remove keys.

        Both operations are idempotent.

        Args:
            changes: Maps each key to True to add it, or to False to remove it.
        """

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Atomically commit blob changes together with all pending key changes.

        After a crash, the database must reflect the last synced commit or a later commit.

        Args:
            blobs: The blobs to store, by number.
            removed: Numbers of the blobs to remove before `blobs` are stored.
        """

    def sync(self) -> None:
        """Make all commits durable."""

    def close(self) -> None:
        """Roll back uncommitted changes and release the database.

        This method is idempotent.
        """


class MemoryDatabase:
    """An in-memory `Database`.

    It keeps its committed content and remains usable after `close`.
    """

    def __init__(self) -> None:
        self.blobs: dict[int, bytes] = {}
        self.sorted_keys: list[bytes] = []
        self._keys_at_commit: dict[bytes, bool] = {}
        """For each key changed since the last commit, whether it existed at that commit."""

    def blob(self, number: int) -> bytes | None:
        """Return the blob with the given number, or None if no such blob exists."""
        return self.blobs.get(number)

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return up to `limit` keys from `start` (inclusive) to `stop` (exclusive)."""
        keys = self.sorted_keys
        first, end = bisect_left(keys, start), bisect_left(keys, stop)
        return keys[max(first, end - limit) : end][::-1] if reverse else keys[first : min(end, first + limit)]

    def change_keys(self, changes: Mapping[bytes, bool]) -> None:
        """Add and remove keys."""
        keys = self.sorted_keys
        # Sort the changes so that loading an empty database only appends.
        for key, is_wanted in sorted(changes.items()):
            place = bisect_left(keys, key)
            is_there = place < len(keys) and keys[place] == key
            if is_there != is_wanted:
                self._keys_at_commit.setdefault(key, is_there)
                keys[place : place + is_there] = [key] if is_wanted else []

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Remove and store blobs, and commit the pending key changes."""
        for number in removed:
            self.blobs.pop(number, None)
        self.blobs.update(blobs)
        self._keys_at_commit = {}

    def sync(self) -> None:
        """Do nothing, because an in-memory database has no disk to sync."""

    def close(self) -> None:
        """Roll back the key changes since the last commit."""
        self.change_keys(dict(self._keys_at_commit))
        self._keys_at_commit = {}
