"""Keep fetched tree nodes in a scratch database until their state is installed.

Nodes are stored by digest, so a node that was fetched for one snapshot also serves later snapshots. The database is
never synced: each node is verified when it is read, and a lost node is fetched again.

Blob 0 holds a header. Blobs with negative numbers form a journal of the stored nodes, which pruning needs.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from hashlib import sha256

import msgspec
from msgspec.structs import replace

from bftkit.errors import StateDamaged
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import Node, open_node
from bftkit.protocol.state.subtrees import Subtree
from bftkit.protocol.state.versions import sealed, unsealed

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


class _JournalPart(msgspec.Struct, frozen=True, array_like=True):
    nodes: list[tuple[Subtree, int]]
    """The subtree and the length of each node."""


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

    def _number(self, subtree: Subtree) -> int:
        return 1 + (int.from_bytes(sha256(self._header.salt + subtree.ref.digest).digest()[:8]) >> 2)

    def read(self, subtree: Subtree) -> Node | None:
        """Return the top node of a subtree, or None if the node is missing or corrupt."""
        with _as_staging_damage():
            blob = self._database.blob(self._number(subtree))
        try:
            return None if blob is None else open_node(subtree.ref.digest, blob)
        except StateDamaged:
            return None

    def add(self, nodes: Sequence[tuple[Subtree, bytes]]) -> None:
        """Store verified nodes in one commit."""
        if nodes:
            blobs = {self._number(subtree): data for subtree, data in nodes}
            self._commit(self._header, [(subtree, len(data)) for subtree, data in nodes], blobs, ())

    def prune(self, is_needed: Callable[[Subtree], bool]) -> None:
        """Delete the unneeded nodes of the oldest journal part, and move the other nodes to a new part."""
        old = self._header
        with _as_staging_damage():
            entries = unsealed(self._database, -old.first_part, _JournalPart).nodes
        kept, removed = [], [-old.first_part]
        for subtree, length in entries:
            if is_needed(subtree):
                kept.append((subtree, length))
            else:
                removed.append(self._number(subtree))
        stored_bytes = old.stored_bytes - sum(length for _, length in entries)
        self._commit(replace(old, first_part=old.first_part + 1, stored_bytes=stored_bytes), kept, {}, removed)

    def _commit(
        self, header: _Header, entries: list[tuple[Subtree, int]], blobs: dict[int, bytes], removed: Iterable[int]
    ) -> None:
        if entries:
            blobs[-header.next_part] = sealed(-header.next_part, _JournalPart(entries))
            stored_bytes = header.stored_bytes + sum(length for _, length in entries)
            header = replace(header, next_part=header.next_part + 1, stored_bytes=stored_bytes)
        with _as_staging_damage():
            self._database.commit({**blobs, _HEADER: sealed(_HEADER, header)}, removed)
        self._header = header
