"""Add the existing rows of a table to a new index, in one bounded step per block.

Commands maintain an index from the upgrade on, so a step only adds the entries of rows as they are at that moment.
The progress is a row of the replicated state, which restarts and snapshots preserve.
"""

from collections.abc import Mapping

import msgspec

from bftkit.apps.replicated.model.indexes.entries import TableIndexes
from bftkit.apps.replicated.model.keys import after_prefix, field_key
from bftkit.apps.replicated.state.rows import Rows
from bftkit.core.ids import canonical

BACKFILL_ROW = field_key("bftkit.backfill")
"""Key of the row that lists the incomplete indexes, which exists only while there are any."""

ROWS_PER_BLOCK = 1_000
"""Maximum number of rows that one block adds to new indexes."""

BYTES_PER_BLOCK = 1 << 20
"""Size of the rows and entries after which a block stops adding rows to new indexes."""


class IndexBackfill(msgspec.Struct, frozen=True, array_like=True):
    """The range of row keys that an index still lacks."""

    index: bytes
    """The key prefix of the index."""
    table: bytes
    """The key prefix of the table."""
    start: bytes
    stop: bytes
    """The end of the table at the upgrade, so that appending rows cannot prolong the backfill."""


_decode = msgspec.msgpack.Decoder(list[IndexBackfill]).decode


def backfills_in(data: bytes | None) -> list[IndexBackfill]:
    """Decode the value of `BACKFILL_ROW`."""
    return [] if data is None else _decode(data)


def change_indexes(rows: Rows, old: Mapping[bytes, TableIndexes], new: Mapping[bytes, TableIndexes]) -> None:
    """Delete the indexes that an upgrade drops, and start to fill those that it adds.

    Both mappings have table prefixes as their keys.
    """
    before, after = ({index: table for table in each for index in each[table].by_prefix} for each in (old, new))
    if before == after:
        return
    pending = [each for each in backfills_in(rows.get(BACKFILL_ROW)) if each.index in after]
    for index, table in sorted(after.items()):
        if index not in before and (last := rows.application.page(table, after_prefix(table), True)[0]):
            pending.append(IndexBackfill(index, table, table, last[-1] + b"\x00"))
    rows.put({BACKFILL_ROW: canonical(pending) if pending else None}, sorted(before.keys() - after.keys()))
    fill_some(rows, new)


def fill_some(rows: Rows, indexes: Mapping[bytes, TableIndexes]) -> None:
    """Run one step of the pending backfills."""
    pending, size = backfills_in(rows.get(BACKFILL_ROW)), 0
    entries: dict[bytes, bytes | None] = {}
    while pending and len(entries) < ROWS_PER_BLOCK and size < BYTES_PER_BLOCK:
        first = pending[0]
        keys, _ = rows.application.page(first.start, first.stop, False)
        if not keys:
            del pending[0]
        for key in keys[: ROWS_PER_BLOCK - len(entries)]:
            data = rows.get(key) or b""
            entry = indexes[first.table].entries(key, data)[first.index]
            entries[entry.key] = entry.value
            pending[0] = IndexBackfill(first.index, first.table, key + b"\x00", first.stop)
            size += len(data) + len(entry.key) + len(entry.value)
            if size >= BYTES_PER_BLOCK:
                break
    rows.put(entries | {BACKFILL_ROW: canonical(pending) if pending else None})
