"""Merge the commits of several blocks into one transaction of the database.

Each block replaces the roots, the catalogue and often the same leaves, so most blobs are obsolete before they would be
written. A crash loses only whole commits, and only the last ones, as a power failure always could.
"""

from collections.abc import Iterable, Mapping
from contextlib import closing, suppress

from bftkit.chain import Database
from bftkit.errors import StorageError

MAX_HELD_BYTES = 1 << 20
"""The size of the commits from which they are written, with `ENTRY_BYTES` for each stored or removed blob."""

ENTRY_BYTES = 256


class BatchingDatabase:
    """A `Database` that keeps commits in memory while it `is_holding`. Readers see them at once."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.is_holding: bool = False
        self._held: Mapping[int, bytes | None] = {}
        """The unwritten changes, with None for a removal. Other threads read it, so it is replaced, never changed."""
        self._held_bytes = 0

    @property
    def is_behind(self) -> bool:
        """Whether a commit is only in memory."""
        return bool(self._held)

    def blob(self, number: int) -> bytes | None:
        """Return the blob with the given number, or None if it does not exist."""
        return held[number] if number in (held := self._held) else self._database.blob(number)

    def next_number(self, lowest: int) -> int | None:
        """Return the lowest number of a blob from `lowest` on, or None if there is none."""
        held, found = self._held, self._database.next_number(lowest)
        while found is not None and found in held and held[found] is None:
            found = self._database.next_number(found + 1)
        numbers = [number for number, blob in held.items() if number >= lowest and blob is not None]
        return min(numbers if found is None else [found, *numbers], default=None)

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Remove and store blobs. Unless the commit is held, write it together with all earlier ones."""
        changes: dict[int, bytes | None] = {**dict.fromkeys(removed), **blobs}
        size = self._held_bytes + sum(map(len, blobs.values())) + ENTRY_BYTES * len(changes)
        changes = {**self._held, **changes}
        if changes and not (self.is_holding and size < MAX_HELD_BYTES):
            stored = {number: blob for number, blob in changes.items() if blob is not None}
            self._database.commit(stored, changes.keys() - stored.keys())
            changes, size = {}, 0
        self._held, self._held_bytes = changes, size

    def write(self) -> None:
        """Stop holding, and write all commits."""
        self.is_holding = False
        self.commit({})

    def sync(self) -> None:
        """Stop holding, and make all commits durable."""
        self.write()
        self._database.sync()

    def close(self) -> None:
        """Write all commits if the disk takes them, and close the database."""
        with closing(self._database), suppress(StorageError):  # after the next start, their blocks are executed again
            self.write()
        self._held = {}
