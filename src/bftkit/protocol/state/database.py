"""The interface of the database that holds a state, and its implementation in memory."""

from bisect import bisect_left
from collections.abc import Iterable, Mapping
from typing import Protocol


class Database(Protocol):
    """Blobs by number, and a set of keys in order. Changes are visible at once, and last once they are committed.

    One thread at a time changes it; others may call `blob` and `sync` meanwhile. Every failure is a `StorageError`:
    `StateDamaged` if the content is at fault. `StorageFull` undoes all changes since the last commit.
    """

    def blob(self, number: int) -> bytes | None:
        """Return a blob, or None if there is none with this number."""

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return the first `limit` keys from `start` up to but not including `stop`; with `reverse` the last ones."""

    def change_keys(self, changes: Mapping[bytes, bool]) -> None:
        """Add the keys whose value is true, and remove the others. Either may have happened before."""

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Remove blobs, then store blobs, and commit that together with all changes of keys.

        Crash: the database is as it was after some commit since the last `sync`.
        """

    def sync(self) -> None:
        """Make all commits durable."""

    def close(self) -> None:
        """Undo the changes since the last commit, and release the database. Closing it twice is allowed."""


class MemoryDatabase:
    """A `Database` that lasts as long as this object. It can be used again after `close`."""

    def __init__(self) -> None:
        self.blobs: dict[int, bytes] = {}
        self.sorted_keys: list[bytes] = []
        self._keys_at_commit: dict[bytes, bool] = {}
        """For each key that was changed since the last commit, whether it was there."""

    def blob(self, number: int) -> bytes | None:
        """Return a blob, or None."""
        return self.blobs.get(number)

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return up to `limit` keys of a range."""
        keys = self.sorted_keys
        first, end = bisect_left(keys, start), bisect_left(keys, stop)
        return keys[max(first, end - limit) : end][::-1] if reverse else keys[first : min(end, first + limit)]

    def change_keys(self, changes: Mapping[bytes, bool]) -> None:
        """Add and remove keys."""
        keys = self.sorted_keys
        # In order, so that a load into an empty database only appends.
        for key, is_wanted in sorted(changes.items()):
            place = bisect_left(keys, key)
            is_there = place < len(keys) and keys[place] == key
            if is_there != is_wanted:
                self._keys_at_commit.setdefault(key, is_there)
                keys[place : place + is_there] = [key] if is_wanted else []

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Store and remove blobs, and keep the changes of keys."""
        for number in removed:
            self.blobs.pop(number, None)
        self.blobs.update(blobs)
        self._keys_at_commit = {}

    def sync(self) -> None:
        """Do nothing: there is no disk."""

    def close(self) -> None:
        """Undo the changes of keys since the last commit."""
        self.change_keys(dict(self._keys_at_commit))
        self._keys_at_commit = {}
