"""Committing the state, retaining the states of earlier checkpoints, and garbage-collecting unused nodes.

Nodes are immutable, so a *version* is just a set of roots. Retaining a version costs only the nodes that have been
replaced since. Blob numbers increase monotonically, so a replaced node belongs to a version if its number is at most
the version's `last_number`.

As in ZFS, each version has a *dead list* of the nodes that were replaced while it was the newest version. When a
version is released, each node on its list is either deleted or moved to the previous version's list. A
subtree that was deleted as a whole waits on a list of its own, and is taken apart over several commits.

A fetched state is written to *spare* blobs, whose numbers follow those in use. The catalogue counts the spare blobs, so
they are deleted if the installation does not finish.

Blob 0 holds the version catalogue. A dead list is a chain of blobs with negative numbers.
"""

from collections.abc import Container, Iterable, Iterator
from hashlib import sha256
from itertools import chain, islice
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from bftkit.core.checkpoint import Checkpoint
from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import StateDamaged
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import NodeStore, Ref
from bftkit.protocol.state.rows import Rows
from bftkit.protocol.state.stream import Trees, walk

T = TypeVar("T")

MIN_GC_NODES = 512
"""Minimum garbage collection budget per commit, in nodes.

The budget grows with the size of the commit.
"""

_CATALOGUE = 0


class Version(msgspec.Struct, frozen=True, array_like=True):
    """An immutable, committed version of the state."""

    position: int
    """Position of the version's checkpoint, or -1 for the head version.

    A version that is retained only for proofs has its position negated.
    """
    height: int
    trees: Trees
    last_number: int = 0
    """Upper bound on the blob numbers of this version's nodes."""
    replaced: int = 0
    """First blob number of this version's dead list, or 0 if the list is empty."""


class _Catalogue(msgspec.Struct, frozen=True, array_like=True):
    head: Version
    kept: tuple[Version, ...] = ()
    """The retained checkpoint versions, oldest first."""
    released: tuple[tuple[int, int], ...] = ()
    """Dead lists awaiting garbage collection, as (the version's last blob number, the list's first blob)."""
    last_list: int = 0
    expected: tuple[Version, ...] = ()
    """Rolled-back versions that replaying the log must reproduce."""
    spare_nodes: int = 0
    spare_lists: int = 0
    prepared: "_Catalogue | None" = None
    """The catalogue that takes over the spare blobs once the snapshot of its newest version is durable."""


class _ListPart(msgspec.Struct, frozen=True, array_like=True):
    following: int
    numbers: list[int]
    subtrees: list[Ref] = []


def sealed(number: int, value: msgspec.Struct) -> bytes:
    """Encode a value with a checksum that also covers its blob number."""
    data = canonical(value)
    return sha256(b"%d " % number + data).digest() + data


def unsealed(database: Database, number: int, kind: type[T]) -> T:
    """Read a value that `sealed` has encoded.

    Raises:
        StateDamaged: The blob is missing or corrupt.
    """
    blob = database.blob(number) or b""
    if sha256(b"%d " % number + blob[DIGEST_BYTES:]).digest() != blob[:DIGEST_BYTES]:
        raise StateDamaged(f"corrupt version catalogue: blob {number} is missing or does not match its checksum")
    return msgspec.msgpack.decode(blob[DIGEST_BYTES:], type=kind)


def stored_versions(database: Database) -> tuple[Version, ...]:
    """Return all complete versions in a database, oldest first.

    Raises:
        StateDamaged: The version catalogue is corrupt.
    """
    catalogue = unsealed(database, _CATALOGUE, _Catalogue)
    return (*catalogue.kept, catalogue.head, *(catalogue.prepared.kept[-1:] if catalogue.prepared else ()))


def _prepared_for(catalogue: _Catalogue, snapshot: Checkpoint) -> _Catalogue | None:
    if (prepared := catalogue.prepared) is None or prepared.kept[-1].position != snapshot.position:
        return None
    return prepared if prepared.head.trees.are_of(snapshot) else None


class StateVersions:
    """The committed versions of one state.

    All methods propagate database errors.
    """

    def __init__(self, rows: Rows, catalogue: _Catalogue) -> None:
        """Wrap an existing catalogue.

        Call `open` instead of using this constructor directly.
        """
        self._rows = rows
        self._catalogue = catalogue
        self._scanned = 0
        """Offset in the state stream up to which the current `scan` pass has verified the nodes."""

    @classmethod
    def open(cls, rows: Rows, database: Database, snapshot: Checkpoint | None = None) -> "StateVersions":
        """Open a database and point `rows` at its last committed state, or at the state prepared for `snapshot`."""
        catalogue = unsealed(database, _CATALOGUE, _Catalogue)
        if snapshot is not None:
            catalogue = _prepared_for(catalogue, snapshot) or catalogue
        rows.use(NodeStore(database, catalogue.head.last_number), catalogue.head.trees)
        return cls(rows, catalogue)

    @classmethod
    def create(cls, nodes: NodeStore, trees: Trees, position: int, height: int) -> None:
        """Durably record a freshly loaded state as the database's first version."""
        head = Version(-1, height, trees, nodes.last_number)
        catalogue = _Catalogue(head, (replace(head, position=position),))
        nodes.database.commit({**nodes.new, _CATALOGUE: sealed(_CATALOGUE, catalogue)}, nodes.replaced)
        nodes.database.sync()

    @property
    def head(self) -> Version:
        """Return the most recently committed version."""
        return self._catalogue.head

    @property
    def kept(self) -> tuple[Version, ...]:
        """Return the retained checkpoint versions, oldest first.

        This property is thread-safe.
        """
        return self._catalogue.kept

    @property
    def expected(self) -> tuple[Version, ...]:
        """Return the versions that `return_to` rolled back and that replaying the log must reproduce."""
        return self._catalogue.expected

    @property
    def has_garbage(self) -> bool:
        """Return whether released versions or spare blobs are still awaiting garbage collection."""
        return bool(self._catalogue.released or self._catalogue.spare_nodes or self._catalogue.spare_lists)

    def at(self, position: int) -> Version | None:
        """Return the state version for the checkpoint at `position`, or None if that version is not retained."""
        return next((version for version in self.kept if version.position == position), None)

    def commit(self, height: int, needed: Container[int], position: int | None = None) -> None:
        """Commit the state as of the last `Rows.flush`.

        Args:
            height: The state's block height.
            needed: The checkpoint positions whose versions must be retained. All other versions are released.
            position: If given, the state is also retained as the version for the checkpoint at this position.

        Raises:
            StorageFull: The disk is full, in which case nothing has changed.
        """
        self.discard_spare()
        rows, nodes, old = self._rows, self._rows.nodes, self._catalogue
        with rows.lock:
            change = _Change(nodes.database, old)
            change.retire(nodes.replaced, old.head.last_number)
            change.detach(nodes.detached, old.head.last_number)
            change.release(needed)
            change.collect(max(MIN_GC_NODES, len(nodes.replaced), len(nodes.new)))
            head = Version(-1, height, rows.trees, nodes.last_number)
            if position is not None and all(version.position != position for version in change.kept):
                # Each version needs a distinct last number, even if it only deleted nodes.
                head = replace(head, last_number=head.last_number + 1)
                change.kept.append(replace(head, position=position))
            expected = tuple(version for version in old.expected if version.height > height)
            self._write(change, head, expected, nodes.new)
            nodes.last_number = head.last_number
            rows.committed()

    def _write(self, change: "_Change", head: Version, expected: tuple[Version, ...], nodes: dict[int, bytes]) -> None:
        catalogue = _Catalogue(head, tuple(change.kept), tuple(change.released), change.last_list, expected)
        self._commit(catalogue, {**nodes, **change.lists}, change.removed)

    def _commit(self, catalogue: _Catalogue, blobs: dict[int, bytes], removed: Iterable[int] = ()) -> None:
        self._rows.nodes.database.commit({**blobs, _CATALOGUE: sealed(_CATALOGUE, catalogue)}, removed)
        self._catalogue = catalogue

    def return_to(self, version: Version, expected: tuple[Version, ...] = ()) -> None:
        """Durably roll back to a retained version, dropping all later versions.

        There must be no uncommitted changes.
        """
        self.discard_spare()
        rows, old = self._rows, self._catalogue
        nodes, place = rows.nodes, old.kept.index(version)
        change = _Change(nodes.database, old)
        # Nodes replaced since this version are either in use again or newer than it, and all newer nodes are deleted.
        lists = [later.replaced for later in old.kept[place:]]
        lists += [first for last, first in old.released if last >= version.last_number]
        change.kept[place:] = [replace(version, replaced=0)]
        change.released = [(last, first) for last, first in old.released if last < version.last_number]
        change.removed += chain.from_iterable(map(change.parts_of, lists))
        change.removed += range(version.last_number + 1, old.head.last_number + 1)
        self._write(change, replace(version, position=-1, replaced=0), expected, {})
        nodes.database.sync()
        rows.use(NodeStore(nodes.database, version.last_number), version.trees)

    def spare_store(self) -> NodeStore:
        """Return a store that reads the committed nodes, and gives new nodes the numbers of spare blobs."""
        return NodeStore(self._rows.nodes.database, self.head.last_number + self._catalogue.spare_nodes)

    def add_spare(self, nodes: NodeStore) -> None:
        """Commit the new nodes of a `spare_store` without changing any version."""
        self._commit(replace(self._catalogue, spare_nodes=nodes.last_number - self.head.last_number), nodes.new)
        nodes.new = {}

    def prepare(self, position: int, height: int, trees: Trees, unshared: Iterator[int]) -> None:
        """Record a state that consists of spare nodes and nodes of the head version.

        The state takes effect when `open` is called with its checkpoint. Until then, any commit discards the state.
        `unshared` yields the head version's other nodes.
        """
        first = 0
        while numbers := list(islice(unshared, MIN_GC_NODES)):
            catalogue = replace(self._catalogue, spare_lists=self._catalogue.spare_lists + 1)
            part, first = _ListPart(first, numbers), catalogue.last_list - catalogue.spare_lists
            self._commit(catalogue, {first: sealed(first, part)})
        old = self._catalogue
        change = _Change(self._rows.nodes.database, old)
        # Later versions come from a log that was discarded, and their positions will be used again.
        change.release([kept.position for kept in old.kept if 0 <= kept.position < position and kept.height <= height])
        if first:
            change.released.append((old.head.last_number, first))
        head = Version(-1, height, trees, old.head.last_number + old.spare_nodes + 1)
        versions = (*change.kept, replace(head, position=position))
        prepared = _Catalogue(head, versions, tuple(change.released), old.last_list - old.spare_lists)
        self._commit(replace(old, prepared=prepared), {})

    def is_prepared(self, snapshot: Checkpoint) -> bool:
        """Return whether `prepare` has recorded the state of this checkpoint."""
        return _prepared_for(self._catalogue, snapshot) is not None

    def discard_spare(self) -> None:
        """Delete the blobs of an unfinished installation, in commits of bounded size."""
        while (old := self._catalogue).spare_nodes or old.spare_lists or old.prepared:
            nodes, lists = max(0, old.spare_nodes - MIN_GC_NODES), max(0, old.spare_lists - MIN_GC_NODES)
            removed = [old.head.last_number + 1 + each for each in range(nodes, old.spare_nodes)]
            removed += [old.last_list - 1 - each for each in range(lists, old.spare_lists)]
            self._commit(replace(old, spare_nodes=nodes, spare_lists=lists, prepared=None), {}, removed)

    def move_scan(self) -> None:
        """Move the scan to an offset derived from the root, so that frequent restarts do not leave rows unscanned."""
        self._scanned = int.from_bytes(self.head.trees.application.digest) % self.head.trees.size

    def scan(self, most_bytes: int) -> bool:
        """Verify the next nodes of the head version against its roots, and return whether a full pass is complete.

        The scan detects corruption in rows that no command reads.
        """
        with self._rows.lock:
            trees, stop = self.head.trees, self._scanned + most_bytes
            for _ in walk(self._rows.nodes.read, trees, self._scanned, stop):
                pass
        self._scanned = stop if stop < trees.size else 0
        return not self._scanned


class _Change:
    """A pending update to the version catalogue, with the blobs to write and remove in the same commit."""

    def __init__(self, database: Database, old: _Catalogue) -> None:
        self._database = database
        self.kept = list(old.kept)
        self.released = list(old.released)
        self.last_list = old.last_list
        self.lists: dict[int, bytes] = {}
        self.removed: list[int] = []

    def retire(self, numbers: list[int], last_number: int) -> None:
        """Retire nodes that are unused after the version with `last_number`.

        Nodes that a retained version still needs move to its dead list. The rest are deleted.
        """
        place = max((at for at, kept in enumerate(self.kept) if kept.last_number <= last_number), default=None)
        holder = None if place is None else self.kept[place]
        needed_through = 0 if holder is None else holder.last_number
        self.removed += [number for number in numbers if number > needed_through]
        needed = [number for number in numbers if number <= needed_through]
        if needed and place is not None and holder is not None:
            first = holder.replaced
            for at in range(0, len(needed), MIN_GC_NODES):
                first = self._store(_ListPart(first, needed[at : at + MIN_GC_NODES]))
            self.kept[place] = replace(holder, replaced=first)

    def detach(self, subtrees: list[Ref], last_number: int) -> None:
        """Queue subtrees that are unused after the version with `last_number` for garbage collection."""
        if subtrees:
            self.released.append((last_number, self._store(_ListPart(0, [], subtrees))))

    def _store(self, part: _ListPart) -> int:
        self.last_list -= 1
        self.lists[self.last_list] = sealed(self.last_list, part)
        return self.last_list

    def release(self, needed: Container[int]) -> None:
        """Release every version whose position is not in `needed`."""
        gone = [version for version in self.kept if version.position not in needed]
        self.kept = [version for version in self.kept if version.position in needed]
        self.released += [(version.last_number, version.replaced) for version in gone if version.replaced]

    def collect(self, count: int) -> None:
        """Garbage-collect about `count` nodes from released versions."""
        while count > 0 and self.released and self.released[0][1] not in self.lists:
            last_number, first = self.released[0]
            part = unsealed(self._database, first, _ListPart)
            self.removed.append(first)
            numbers, subtrees = part.numbers, part.subtrees
            while subtrees and len(numbers) < count:
                node = NodeStore(self._database).read(ref := subtrees.pop())
                numbers.append(ref.number)
                if node.level == 1:
                    numbers += node.values
                else:
                    subtrees += node.children()
            rest = self._store(_ListPart(part.following, [], subtrees)) if subtrees else part.following
            self.released[:1] = [(last_number, rest)] if rest else []
            before = len(self.removed)
            self.retire(numbers, last_number)
            # Moving a node to another dead list is much cheaper than deleting it.
            count -= 1 + len(self.removed) - before + len(numbers) // 16

    def parts_of(self, first: int) -> Iterator[int]:
        """Yield the numbers of the blobs that store a dead list."""
        while first:
            yield first
            first = unsealed(self._database, first, _ListPart).following
