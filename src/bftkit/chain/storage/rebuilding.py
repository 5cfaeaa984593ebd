"""Write to the database of blocks, and rebuild it if damage to SQLite's own pages prevents that.

SQLite can neither replace nor delete a row on a damaged page. So the rows that can be read are copied to a new file,
which takes the place of the old one. The lost blocks are then merely missing, and the node fetches them like any other.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain

from bftkit.chain.storage import block_rows as rows
from bftkit.chain.storage.damage_check import Unreadable
from bftkit.chain.storage.database import Database, MemoryDatabase
from bftkit.chain.storage.payload_files import PayloadFiles
from bftkit.chain.storage.sqlite import SqliteDatabase
from bftkit.errors import DataDamaged, StateDamaged, StorageError, StorageFull

_OWN_KEYS = rows.LOST_LOG, rows.SIGNERS, rows.FIRST_BLOCK, rows.STATE
"""The rows that no peer can supply. A rebuild that cannot read one fails."""

_LOST_CHANGE = b"lost"
"""Stands for an unreadable header, with a wrong checksum. Without a row, the node would not know what it lacks."""

MAX_UNREADABLE_ROWS = 4_096
"""The most blocks that a rebuild gives up because of I/O errors. A bad sector hides fewer, so more show an outage."""


class RowUnreadable(Unreadable):
    """A rebuild has failed, because it may not give up a row that the disk cannot read."""

    def __init__(self, error: Unreadable, key: int) -> None:
        super().__init__(str(error), error.path)
        self.key: int = key


def commit(database: Database, files: PayloadFiles, blobs: Mapping[int, bytes], pruned: Iterable[int] = ()) -> None:
    """Store rows and delete pruned blocks, atomically."""
    try:
        database.commit(blobs, pruned)
    except (StateDamaged, Unreadable) as error:
        rebuild(database, files, blobs, error)


def rewrite_row(database: Database, files: PayloadFiles, key: int, blob: bytes) -> None:
    """Commit a row in place of a damaged one.

    If that is impossible, nothing changes. The node goes on, and names that when it next inspects the block.
    """
    try:
        database.blob(key)  # a write to a page that cannot be read might spread the damage
        database.commit({key: blob})
        if database.blob(key) != blob:
            raise StateDamaged(f"{rows.BLOCKS_FILE} does not keep a repaired row", rows.BLOCKS_FILE)
    except (StateDamaged, Unreadable) as error:
        if isinstance(database, SqliteDatabase) and not database.has_room_for_copy():
            return
        with suppress(DataDamaged, Unreadable, StorageFull):
            rebuild(database, files, {key: blob}, error, has_peer=True)


def rebuild(
    database: Database, files: PayloadFiles, blobs: Mapping[int, bytes], cause: StorageError, *, has_peer: bool = False
) -> None:
    """Durably replace a database with its readable rows and some new ones. All pruned blocks are deleted.

    An I/O error may pass. So a row that has one is given up only with `has_peer`, when a peer has just supplied a copy.

    Raises:
        RowUnreadable: A row has an I/O error, and is not given up.
        StorageError: The `cause`, if the database is of a kind that cannot be rebuilt, or a failure of the rebuild.
    """
    if not isinstance(database, SqliteDatabase):
        raise cause
    own = MemoryDatabase()
    for key in _OWN_KEYS:
        if (blob := blobs.get(key) or database.blob(key)) is not None:
            own.commit({key: blob})
    first_block = rows.read_first_block(own)
    state = rows.read_state(own)
    if first_block is None or state is None:
        raise cause

    def read(keys: Iterable[int]) -> Iterator[tuple[int, bytes | None]]:
        return _read_rows(database, (key for key in keys if key not in blobs), MAX_UNREADABLE_ROWS if has_peer else 0)

    retained = range(first_block, state.height + 1)
    changes = ((key, blob or _LOST_CHANGE) for key, blob in read(_keys_of_changes(database, retained)))
    # Look up each height, because a walk along damaged keys might skip intact rows.
    blocks = ((height, blob) for height, blob in read(retained) if blob)
    database.replace_content(chain(changes, own.blobs.items(), blocks, blobs.items()))
    files.prune_below(first_block)


def _read_rows(
    database: SqliteDatabase, keys: Iterable[int], max_unreadable: int
) -> Iterator[tuple[int, bytes | None]]:
    """Yield each key with its row, or with None. The keys that have failed come again, until they all fail again.

    In a database that is known to be damaged, a passing I/O error looks like more damage. So no single failure counts,
    and each further round first asks the system whether it can read the file.
    """
    while True:
        failed: list[int] = []
        unreadable = 0
        for key in keys:
            blob = None
            try:
                blob = database.blob(key)
            except StateDamaged:
                failed.append(key)
            except Unreadable as error:
                failed.append(key)
                unreadable += 1
                if unreadable > max_unreadable:
                    raise RowUnreadable(error, key) from error
            yield key, blob
        if not failed or failed == keys:
            return
        keys = failed
        database.doubt_damage()


def _keys_of_changes(database: Database, retained: range) -> Iterator[int]:
    height = 0
    while (found := _next_change(database, height + 1, retained)) is not None:
        height = found
        yield rows.CHANGES + height


def _next_change(database: Database, first: int, retained: range) -> int | None:
    """Return the lowest height from `first` on that changes the validators. Only blocks tell what a lost page had."""
    try:
        return rows.next_change(database, first, retained.stop - 1)
    except StateDamaged, Unreadable:
        if first < retained.start:
            raise
    for height in range(first, retained.stop):
        if rows.read_row(database, height).final.certificate.result.next_validators is not None:
            return height
    return None
