"""Commit the state to a database, and delete the tree nodes that it no longer uses.

Tree nodes have positive blob numbers, and blob 0 holds the catalogue. A commit deletes the nodes that it replaces. A
subtree that was deleted as a whole can be large, so it waits on a stack, and each commit or `collect` takes a bounded
part of it apart. The stack is a chain of blobs numbered -1, -2 and so on.

A *snapshot* is an earlier state whose nodes stay in the database. Blob numbers only grow, so a snapshot can use only
nodes up to the last number at its commit. A commit does not delete such nodes, but appends their numbers to a queue.
The entries that are older than the oldest snapshot are deleted in bounded parts too.

A long query *pins* the state on which it has begun. A commit then lists that state's nodes in a further blob instead
of deleting them. These lists are deleted with their nodes once the query has ended, or the process has.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from hashlib import sha256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from bftkit.apps.replicated.state.nodes import NodeStore, Ref
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.stream import Trees, load
from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import StateDamaged
lazy from bftkit.chain import Database

MIN_GC_NODES = 512
"""Number of unused nodes that a commit deletes from the stack. A larger commit deletes as many as it writes."""

KEPT_SNAPSHOTS = 2
"""Number of snapshots in a database. The older one stays for the downloads that have begun with it."""

_CATALOGUE = 0
_QUEUE = 1 << 59
"""The blob number of the first entry of the queue. No tree node has so high a number."""
_SPARED = 1 << 58
"""Likewise for the lists of the nodes that were spared for a query."""


class Snapshot(NamedTuple):
    """A committed state whose nodes are not deleted."""

    height: int
    trees: Trees
    last_number: int
    """The highest blob number that it may use."""
    queued: int
    """The first entry of the queue that may list one of its nodes."""


class _Pin(NamedTuple):
    last_number: int
    """The highest blob number that the pinned state may use."""
    first_list: int
    """The first list of spared nodes that may have one of its nodes."""


class _Catalogue(msgspec.Struct, frozen=True, array_like=True):
    trees: Trees
    last_number: int
    """The highest blob number that a tree node has had."""
    garbage: int
    """Number of blobs on the stack of unused subtrees."""
    label: bytes
    snapshots: tuple[Snapshot, ...] = ()
    """Oldest first."""
    head: int = _QUEUE
    tail: int = _QUEUE
    """The blob numbers of the queue's first entry, and of the next one to be written."""

    @property
    def released(self) -> int:
        """The end of the entries whose nodes no snapshot uses."""
        return self.snapshots[0].queued if self.snapshots else self.tail


def sealed(number: int, value: object) -> bytes:
    """Encode a value with a checksum that also covers its blob number."""
    data = canonical(value)
    return sha256(b"%d " % number + data).digest() + data


def unsealed[T](database: Database, number: int, kind: type[T]) -> T:
    """Read a blob that `sealed` has encoded.

    Raises:
        StateDamaged: The blob is missing or corrupt.
    """
    blob = database.blob(number) or b""
    if sha256(b"%d " % number + blob[DIGEST_BYTES:]).digest() != blob[:DIGEST_BYTES]:
        raise StateDamaged(
            f"corrupt catalogue or events of the state: blob {number} is missing or does not match its checksum"
        )
    return msgspec.msgpack.decode(blob[DIGEST_BYTES:], type=kind)


def stored_label(database: Database) -> bytes:
    """Return the label of the last commit, or empty bytes if the database has no state.

    Raises:
        StateDamaged: The catalogue is corrupt.
    """
    return b"" if database.blob(_CATALOGUE) is None else unsealed(database, _CATALOGUE, _Catalogue).label


def replace_state(
    database: Database, stream: Iterable[bytes], label: bytes = b"", snapshot: int | None = None
) -> Trees:
    """Replace a database's content with a stream, in bounded memory. With a height, the state is also a snapshot.

    The catalogue is deleted first and written last. After a crash or an error, the database therefore has the old
    state, no state, or the new one.

    Raises:
        StateDamaged: The stream is malformed.
    """
    removed, number = [_CATALOGUE], -1 << 62
    while (found := database.next_number(number + 1)) is not None:
        removed.append(number := found)
        if len(removed) > MIN_GC_NODES:
            database.commit({}, removed)
            removed = []
    database.commit({}, removed)
    nodes, trees = load(database, stream)
    snapshots = () if snapshot is None else (Snapshot(snapshot, trees, nodes.last_number, _QUEUE),)
    database.commit({_CATALOGUE: sealed(_CATALOGUE, _Catalogue(trees, nodes.last_number, 0, label, snapshots))})
    return trees


class StateStore:
    """Points `rows` at the last committed state of a database, and commits their changes.

    All methods propagate database errors.

    Raises:
        StateDamaged: The catalogue is missing or corrupt.
    """

    def __init__(self, rows: Rows, database: Database) -> None:
        self._rows = rows
        self._database = database
        self._catalogue = catalogue = unsealed(database, _CATALOGUE, _Catalogue)
        self._pins: list[_Pin] = []
        """Oldest first."""
        self._first_list = self._next_list = _SPARED
        """The blob numbers of the first list of spared nodes, and of the next one to be written."""
        while (found := database.next_number(self._next_list)) is not None and found < _QUEUE:
            self._first_list = found if self._next_list == _SPARED else self._first_list
            self._next_list = found + 1
        rows.use(NodeStore(database, catalogue.last_number), catalogue.trees)

    @classmethod
    def create(cls, rows: Rows, database: Database) -> StateStore:
        """Move rows into a database, in place of any state that it has. The first state has an empty label."""
        rows.flush()
        replace_state(database, rows.stream())
        return cls(rows, database)

    @property
    def trees(self) -> Trees:
        """The committed state. Any thread may read this property and the next."""
        return self._catalogue.trees

    @property
    def snapshots(self) -> tuple[Snapshot, ...]:
        """The snapshots, oldest first. All but the newest are durable."""
        return self._catalogue.snapshots

    @contextmanager
    def pinned(self) -> Iterator[None]:
        """Keep the nodes of the committed state in the database. Hold the lock of the rows at both ends."""
        self._pins.append(pin := _Pin(self._catalogue.last_number, self._next_list))
        try:
            yield
        finally:
            self._pins.remove(pin)

    def commit(
        self,
        label: bytes = b"",
        blobs: Mapping[int, bytes] | None = None,
        removed: Iterable[int] = (),
        snapshot: int | None = None,
    ) -> None:
        """Hash all changes, and write them atomically together with a label and other blobs, which no root covers.

        Args:
            label: What `stored_label` returns from now on.
            blobs: The other blobs to write.
            removed: The other blobs to delete.
            snapshot: The height under which the new state becomes a snapshot, in place of the oldest, or None.

        Raises:
            StorageFull: The disk is full, in which case the database has not changed.
        """
        with self._rows.lock:
            trees, nodes = self._rows.flush(), self._rows.nodes
            if snapshot is not None:
                self._database.sync()
            catalogue = replace(self._catalogue, trees=trees, last_number=nodes.last_number, label=label)
            self._write(
                {**nodes.new, **(blobs or {})}, [*nodes.replaced, *removed], nodes.detached, catalogue, snapshot
            )
            nodes.new, nodes.replaced, nodes.detached = {}, [], []

    @property
    def has_garbage(self) -> bool:
        """Whether unused nodes are waiting to be deleted."""
        catalogue = self._catalogue
        return catalogue.garbage > 0 or catalogue.head < catalogue.released or bool(self._released_lists())

    def _released_lists(self) -> range:
        """Return the blob numbers of the lists whose nodes no pinned state uses."""
        oldest = self._pins[:1]  # a copy, because any thread may ask
        return range(self._first_list, oldest[0].first_list if oldest else self._next_list)

    def collect(self) -> None:
        """Delete a bounded part of the unused nodes. Changes since the last commit are not written."""
        with self._rows.lock:
            self._write({}, [], [], self._catalogue, None)

    def _write(
        self, new: dict[int, bytes], replaced: list[int], detached: list[Ref], catalogue: _Catalogue, height: int | None
    ) -> None:
        unused, subtrees, garbage = self._collect(list(detached), count := max(MIN_GC_NODES, len(new)))
        blobs = dict(new)
        if subtrees:
            garbage += 1
            blobs[-garbage] = sealed(-garbage, subtrees)
        head, tail, snapshots, removed = catalogue.head, catalogue.tail, catalogue.snapshots, list[int]()
        while len(removed) < count and head < catalogue.released:
            removed += [head, *unsealed(self._database, head, list[int])]
            head += 1
        kept, queued = snapshots[-1].last_number if snapshots else 0, list[int]()
        for number in replaced + unused:
            self._rows.nodes.evict(number)  # a reader of the previous state may have cached it again
            (queued if 0 < number <= kept else removed).append(number)
        next_list, first_list = self._next_list, self._first_list
        if self._pins and (spared := [each for each in removed if 0 < each <= self._pins[-1].last_number]):
            removed = sorted({*removed} - {*spared})
            blobs[next_list] = sealed(next_list, spared)
            next_list += 1
        room = len(removed) + count
        while first_list in self._released_lists() and len(removed) < room:
            removed += [first_list, *unsealed(self._database, first_list, list[int])]
            first_list += 1
        if queued:
            blobs[tail] = sealed(tail, queued)
            tail += 1
        if height is not None:
            snapshots = (*snapshots, Snapshot(height, catalogue.trees, catalogue.last_number, tail))[-KEPT_SNAPSHOTS:]
        catalogue = replace(catalogue, garbage=garbage, snapshots=snapshots, head=head, tail=tail)
        blobs[_CATALOGUE] = sealed(_CATALOGUE, catalogue)
        self._database.commit(blobs, removed)
        self._catalogue, self._first_list, self._next_list = catalogue, first_list, next_list

    def _collect(self, subtrees: list[Ref], count: int) -> tuple[list[int], list[Ref], int]:
        """Return about `count` blobs to delete, the subtrees that are left, and the size of the stack below them."""
        removed: list[int] = []
        garbage = self._catalogue.garbage
        while len(removed) < count and (subtrees or garbage):
            if not subtrees:
                subtrees = unsealed(self._database, -garbage, list[Ref])
                removed.append(-garbage)
                garbage -= 1
            node = self._rows.nodes.read(ref := subtrees.pop())
            removed.append(ref.number)
            if node.level == 1:
                removed += node.values
            else:
                subtrees += node.children()
        return removed, subtrees, garbage
