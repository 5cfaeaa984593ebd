"""Keep fetched tree nodes in a scratch database until their state is installed.

Nodes are found by digest, so a node that was fetched for one snapshot also serves later snapshots. The database is
never synced: each node is verified when it is read, and a lost node is fetched again.

Blob 0 holds a header. Nodes are appended under rising blob numbers, and an index of small blobs maps digests to those
numbers. Blobs with negative numbers form a journal of the stored nodes, for pruning and for recovering the newest part
of the index.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from bftkit.errors import StateDamaged
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import Node, open_node
from bftkit.protocol.state.subtrees import Subtree
from bftkit.protocol.state.versions import sealed, unsealed

INDEX_BATCH = 16_384
"""Number of index entries that are written together.

The entries are in random order, so a small batch would rewrite one database page for each entry.
"""

FIRST_NODE = 1 << 62
"""Blob number of the first node, which is higher than the numbers of the index."""

_HEADER = 0


class StagingDamaged(Exception):
    """The scratch database is corrupt and must be deleted, which does not affect the node's own state."""


class _Header(msgspec.Struct, frozen=True, array_like=True):
    salt: bytes
    position: int = 0
    largest: int = 0
    """Size of the largest snapshot for which nodes were stored."""
    stored_bytes: int = 0
    first_part: int = 1
    next_part: int = 1
    unindexed_part: int = 1
    """The first journal part whose index entries have not been written."""
    next_node: int = FIRST_NODE


class _Entry(NamedTuple):
    subtree: Subtree
    length: int
    number: int


class _JournalPart(msgspec.Struct, frozen=True, array_like=True):
    entries: list[_Entry]


@contextmanager
def _as_staging_damage() -> Iterator[None]:
    try:
        yield
    except StateDamaged as error:
        raise StagingDamaged(str(error)) from error


class StagedNodes:
    """The verified nodes of one or more snapshots.

    Methods raise `StagingDamaged` instead of `StateDamaged`, and propagate other database errors.
    """

    def __init__(self, database: Database, salt: bytes | None = None) -> None:
        """Open an existing scratch database, or start an empty database with a random `salt`.

        Blob numbers are shorter than digests. Without the salt, a client could write rows whose nodes collide.
        """
        self._database = database
        with _as_staging_damage():
            self._header = unsealed(database, _HEADER, _Header) if salt is None else _Header(salt)
        self._unindexed: dict[int, bytes] = {}
        for part in range(self._header.unindexed_part, self._header.next_part):
            self._unindexed |= self._index_of(self._entries(part))

    @property
    def position(self) -> int:
        """Return the position of the snapshot that was last being fetched."""
        return self._header.position

    @property
    def fill(self) -> float:
        """Return the size of the stored nodes as a multiple of the largest snapshot."""
        return self._header.stored_bytes / max(1, self._header.largest)

    @property
    def journal_parts(self) -> int:
        """Return how many calls to `prune` it takes to examine every node."""
        return self._header.next_part - self._header.first_part

    def aim_at(self, position: int, size: int) -> None:
        """Record the position and the verified size of the snapshot that is being fetched."""
        self._header = replace(self._header, position=position, largest=max(size, self._header.largest))

    def _slot(self, subtree: Subtree) -> int:
        return 1 + int.from_bytes(sha256(self._header.salt + subtree.ref.digest).digest()) % (FIRST_NODE - 1)

    def _index_of(self, entries: list[_Entry]) -> dict[int, bytes]:
        return {self._slot(entry.subtree): entry.number.to_bytes(8) for entry in entries}

    def _entries(self, part: int) -> list[_Entry]:
        with _as_staging_damage():
            return unsealed(self._database, -part, _JournalPart).entries

    def read(self, subtree: Subtree) -> Node | None:
        """Return the top node of a subtree, or None if the node is missing or corrupt."""
        slot = self._slot(subtree)
        with _as_staging_damage():
            number = int.from_bytes(self._unindexed.get(slot) or self._database.blob(slot) or b"")
            blob = self._database.blob(number) if FIRST_NODE <= number < self._header.next_node else None
        try:
            return None if blob is None else open_node(subtree.ref.digest, blob)
        except StateDamaged:
            return None

    def add(self, nodes: Sequence[tuple[Subtree, bytes]]) -> None:
        """Store verified nodes in one commit."""
        if not nodes:
            return
        first = self._header.next_node
        entries = [_Entry(subtree, len(data), number) for number, (subtree, data) in enumerate(nodes, first)]
        blobs = {number: data for number, (_, data) in enumerate(nodes, first)}
        self._commit(replace(self._header, next_node=first + len(nodes)), entries, blobs)
        self._unindexed |= self._index_of(entries)
        if len(self._unindexed) >= INDEX_BATCH:
            self._write_index()

    def _write_index(self) -> None:
        self._commit(replace(self._header, unindexed_part=self._header.next_part), [], self._unindexed)
        self._unindexed = {}

    def prune(self, is_needed: Callable[[Subtree], bool]) -> None:
        """Delete the unneeded nodes of the oldest journal part, and move the other nodes to a new part."""
        if self._unindexed:
            self._write_index()
        old = self._header
        entries, kept, removed = self._entries(old.first_part), [], [-old.first_part]
        for entry in entries:
            if is_needed(entry.subtree):
                kept.append(entry)
            else:
                removed += (self._slot(entry.subtree), entry.number)
        header = replace(
            old,
            first_part=old.first_part + 1,
            unindexed_part=old.next_part + bool(kept),
            stored_bytes=old.stored_bytes - sum(entry.length for entry in entries),
        )
        self._commit(header, kept, {}, removed)

    def _commit(
        self, header: _Header, entries: list[_Entry], blobs: dict[int, bytes], removed: Iterable[int] = ()
    ) -> None:
        if entries:
            blobs[-header.next_part] = sealed(-header.next_part, _JournalPart(entries))
            stored_bytes = header.stored_bytes + sum(entry.length for entry in entries)
            header = replace(header, next_part=header.next_part + 1, stored_bytes=stored_bytes)
        with _as_staging_damage():
            self._database.commit({**blobs, _HEADER: sealed(_HEADER, header)}, removed)
        self._header = header
