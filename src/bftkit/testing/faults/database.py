"""A database on a simulated disk, subject to power loss."""

from collections.abc import Callable, Iterable, Mapping
from random import Random

from bftkit.chain.storage.database import MemoryDatabase

_Undo = dict[int, bytes | None]
"""An undo record that holds the previous values of the blobs changed by a commit."""


class DatabaseOnDisk(MemoryDatabase):
    """The content of a database, with undo records for the commits that are not yet durable."""

    def __init__(self) -> None:
        super().__init__()
        self._unsynced: list[_Undo] = []

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Commit the changes and store an undo record."""
        removed = list(removed)
        self._unsynced.append({number: self.blobs.get(number) for number in (*blobs, *removed)})
        super().commit(blobs, removed)

    def sync(self) -> None:
        """Make all commits durable."""
        self._unsynced.clear()

    def lose_power(self, random: Random | None) -> bool:
        """Undo a random suffix of the unsynced commits, and return whether any commit was unsynced.

        If `random` is None, all unsynced commits are undone.
        """
        had_unsynced = bool(self._unsynced)
        kept = 0 if random is None else random.randint(0, len(self._unsynced))
        for blobs in reversed(self._unsynced[kept:]):
            old = {number: blob for number, blob in blobs.items() if blob is not None}
            super().commit(old, [number for number in blobs if number not in old])
        self._unsynced.clear()
        return had_unsynced


class SimulatedDatabase:
    """An open database whose commits and syncs are subject to the faults of a `SimulatedDisk`."""

    def __init__(self, content: DatabaseOnDisk, before: Callable[[str], None], after: Callable[[str], None]) -> None:
        """Wrap a database so that `before` and `after` are called around each commit and sync."""
        self._content = content
        self._before = before
        self._after = after
        self.blob: Callable[[int], bytes | None] = content.blob
        self.next_number: Callable[[int], int | None] = content.next_number
        self.close: Callable[[], None] = content.close

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        """Commit the changes unless the disk is full."""
        self._before("write")
        self._content.commit(blobs, removed)
        self._after("write")

    def sync(self) -> None:
        """Make all commits durable."""
        self._before("sync")
        self._content.sync()
        self._after("sync")
