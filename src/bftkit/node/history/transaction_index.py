"""An index from transaction hashes to the blocks of a node's history (decision 0119).

The index is a cache. It follows the store by comparing the segments that it covers with the segments that exist, so
appending, trimming, discarding, backfilling and crashes need no special handling. An entry is only a hint, which is
checked against the block. The newest segments are indexed in memory, and only when a lookup needs them.

The database has three kinds of blobs. A *key*, which is 63 bits of a hash, maps to heights. The first negative numbers
hold the catalog of covered segments, and the lower numbers hold each segment's keys.
"""

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TypeVar

import msgspec

from bftkit.app.execution.blocks import BlockBody, BlockSummary, StoredBlock
from bftkit.core.ids import DECODE_ERRORS, canonical
from bftkit.errors import NotReady, StateDamaged, StorageError
from bftkit.node.history.store import DIRECTORY, BlockStore, Extent
from bftkit.protocol.state.database import Database

T = TypeVar("T")

PATH = f"{DIRECTORY}/transactions.sqlite"
CATALOG_BLOBS = 64
"""Number of blobs over which the catalog is spread, so that one segment does not rewrite all of it."""

_decode_body = msgspec.msgpack.Decoder(BlockBody).decode
_log = logging.getLogger("bftkit")


def _key_of(digest: bytes) -> int:
    return int.from_bytes(digest[:8]) >> 1


def _entries(blocks: Iterable[StoredBlock]) -> Iterator[tuple[bytes, int]]:
    for summary, body in blocks:
        for transaction in _decode_body(body).executed_transactions().values():
            yield transaction.hash, summary.header.height


class TransactionIndex:
    """Finds executed transactions in a block store.

    All methods may block, and only one thread may use the index at a time.
    """

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._database: Database | None = None
        self._covered: set[Extent] = set()
        self._version: int | None = None
        """The version of the store for which `_stale` and `_missing` were computed."""
        self._stale: list[Extent] = []
        self._missing: list[Extent] = []
        self._recent: list[tuple[BlockSummary, dict[bytes, int]]] = []
        """The last indexed block and the entries of each segment in memory."""
        self._problem, self._is_damaged = "", False

    @property
    def is_current(self) -> bool:
        """Whether the index covers exactly the finished segments. Any thread may read this property."""
        return not self._store.is_on_disk or (self._version == self._store.version and not self._has_work)

    @property
    def _has_work(self) -> bool:
        return bool(self._stale or self._missing)

    def find(self, digest: bytes) -> tuple[StoredBlock, BlockBody, int] | None:
        """Return the block that executed a transaction, its decoded body, and the transaction's index in it.

        Raises:
            NotReady: The transaction was not found, but the index is incomplete.
        """
        heights = self._recent_heights(digest)  # first, because a segment may move to the disk meanwhile
        self.update()
        try:
            heights += self._read(_key_of(digest), list[int]) if self._store.is_on_disk else []
        except StorageError as error:
            self._fail(error)
        for block in (block for height in heights for block in self._store.read(height, 1)):
            body = _decode_body(block[1])
            for index, transaction in body.executed_transactions().items():
                if transaction.hash == digest:
                    return block, body, index
        if not self.is_current:
            raise NotReady("the transaction index is incomplete: try again later")
        return None

    def _recent_heights(self, digest: bytes) -> list[int]:
        known, self._recent = self._recent, []
        for blocks in filter(None, self._store.recent()):
            count, entries = 0, dict[bytes, int]()
            for last, earlier in known:
                place = last.header.height - blocks[0][0].header.height
                if 0 <= place < len(blocks) and blocks[place][0] is last:
                    count, entries = place + 1, earlier
            entries.update(_entries(blocks[count:]))
            self._recent.append((blocks[-1][0], entries))
        return [entries[digest] for _, entries in self._recent if digest in entries]

    def update(self) -> bool:
        """Remove or add the entries of one segment, and return whether any work was done.

        Disk errors are logged instead of raised. A damaged index is deleted and rebuilt.
        """
        if self.is_current:
            return False
        try:
            self._plan()
            if not self._has_work:
                return False
            if self._stale:
                self._remove(self._stale.pop())
            else:
                self._add(self._missing.pop())
        except StorageError as error:
            self._fail(error)
            return False
        self._problem = ""
        return True

    def _plan(self) -> None:
        version = self._store.version
        if version != self._version and (extents := self._store.extents()) is not None:
            if self._version is None:
                self._covered = {each for blob in range(CATALOG_BLOBS) for each in self._read(~blob, list[Extent])}
            self._stale = sorted(self._covered.difference(extents))
            self._missing, self._version = [each for each in extents if each not in self._covered], version

    def _add(self, extent: Extent) -> None:
        blocks = self._store.read(extent.first, extent.last + 1 - extent.first)
        if not blocks or blocks[0][0].header.height != extent.first:  # the file has just been trimmed or damaged
            return
        heights = defaultdict[int, list[int]](list)
        for digest, height in _entries(blocks):
            heights[_key_of(digest)].append(height)
        blobs = {key: self._read(key, list[int]) + added for key, added in heights.items()}
        # Record what was read, which a later comparison replaces if it differs from the segment.
        self._covered.add(Extent.between(blocks[0][0], blocks[-1][0]))
        self._commit(extent, blobs | {_keys_blob(extent): list(heights)})

    def _remove(self, extent: Extent) -> None:
        blobs = {
            key: [height for height in self._read(key, list[int]) if not extent.first <= height <= extent.last]
            for key in self._read(_keys_blob(extent), list[int])
        }
        self._covered.discard(extent)
        self._commit(extent, blobs | {_keys_blob(extent): []})

    def _commit(self, extent: Extent, blobs: dict[int, list[int]]) -> None:
        """Atomically write a segment's entries and its part of the catalog. An empty list removes a blob."""
        part = extent.first % CATALOG_BLOBS
        catalog = sorted(each for each in self._covered if each.first % CATALOG_BLOBS == part)
        written = {number: canonical(items) for number, items in blobs.items() if items}
        self._open().commit(written | {~part: canonical(catalog)}, blobs.keys() - written.keys())

    def _read(self, number: int, kind: type[list[T]]) -> list[T]:
        data = self._open().blob(number)
        try:
            return [] if data is None else msgspec.msgpack.decode(data, type=kind)
        except DECODE_ERRORS as error:
            raise StateDamaged(f"corrupt entry in {PATH}: {error}", PATH) from error

    def _open(self) -> Database:
        if self._database is None:
            if self._is_damaged:
                self._store.storage.remove_database(PATH)
                self._is_damaged = False
            self._database = self._store.storage.open_database(PATH)
        return self._database

    def _fail(self, error: StorageError) -> None:
        if self._problem != str(error):
            _log.error("the transaction index is unavailable until it can be brought up to date: %s", error)
        self._problem = str(error)
        self._is_damaged |= isinstance(error, StateDamaged)
        self.close()

    def close(self) -> None:
        """Close the database. A later call opens it again."""
        database, self._database = self._database, None
        self._version, self._stale, self._missing = None, [], []
        if database is not None:
            database.close()


def _keys_blob(extent: Extent) -> int:
    return ~(CATALOG_BLOBS + extent.first)
