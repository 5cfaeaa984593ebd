"""Commit the state to a database, and delete the tree nodes that it no longer uses.

Tree nodes have positive blob numbers, and blob 0 holds the catalogue. A commit deletes the nodes that it replaces. A
subtree that was deleted as a whole can be large, so it waits on a stack, and each commit or `collect` takes a bounded
part of it apart. The stack is a chain of blobs numbered -1, -2 and so on.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, TypeVar

import msgspec
from msgspec.structs import replace

from bftkit.apps.replicated.state.nodes import NodeStore, Ref
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.stream import Trees, load
from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import StateDamaged

if TYPE_CHECKING:
    from bftkit.chain import Database

T = TypeVar("T")

MIN_GC_NODES = 512
"""Number of unused nodes that a commit deletes from the stack. A larger commit deletes as many as it writes."""

_CATALOGUE = 0


class _Catalogue(msgspec.Struct, frozen=True, array_like=True):
    trees: Trees
    last_number: int
    """The highest blob number that a tree node has had."""
    garbage: int
    """Number of blobs on the stack of unused subtrees."""
    label: bytes


def sealed(number: int, value: object) -> bytes:
    """Encode a value with a checksum that also covers its blob number."""
    data = canonical(value)
    return sha256(b"%d " % number + data).digest() + data


def unsealed(database: "Database", number: int, kind: type[T]) -> T:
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


def stored_label(database: "Database") -> bytes:
    """Return the label of the last commit, or empty bytes if the database has no state.

    Raises:
        StateDamaged: The catalogue is corrupt.
    """
    return b"" if database.blob(_CATALOGUE) is None else unsealed(database, _CATALOGUE, _Catalogue).label


class StateStore:
    """Points `rows` at the last committed state of a database, and commits their changes.

    All methods propagate database errors.

    Raises:
        StateDamaged: The catalogue is missing or corrupt.
    """

    def __init__(self, rows: Rows, database: "Database") -> None:
        self._rows = rows
        self._database = database
        self._catalogue = catalogue = unsealed(database, _CATALOGUE, _Catalogue)
        rows.use(NodeStore(database, catalogue.last_number), catalogue.trees)

    @classmethod
    def create(cls, rows: Rows, database: "Database") -> "StateStore":
        """Move rows into a database, in place of any state that it has. The first state has an empty label."""
        if database.blob(_CATALOGUE) is not None:
            old = unsealed(database, _CATALOGUE, _Catalogue)
            database.commit({}, range(-old.garbage, old.last_number + 1))
        rows.flush()
        nodes, trees = load(database, rows.stream())
        database.commit({_CATALOGUE: sealed(_CATALOGUE, _Catalogue(trees, nodes.last_number, 0, b""))})
        return cls(rows, database)

    def commit(self, label: bytes = b"", blobs: Mapping[int, bytes] | None = None) -> None:
        """Hash all changes, and write them atomically together with a label and other blobs, which no root covers.

        Raises:
            StorageFull: The disk is full, in which case the database has not changed.
        """
        with self._rows.lock:
            trees, nodes = self._rows.flush(), self._rows.nodes
            catalogue = _Catalogue(trees, nodes.last_number, 0, label)
            self._write({**nodes.new, **(blobs or {})}, nodes.replaced, nodes.detached, catalogue)
            nodes.new, nodes.replaced, nodes.detached = {}, [], []

    @property
    def has_garbage(self) -> bool:
        """Whether unused subtrees are waiting to be deleted."""
        return self._catalogue.garbage > 0

    def collect(self) -> None:
        """Delete a bounded part of the unused subtrees. Changes since the last commit are not written."""
        with self._rows.lock:
            self._write({}, [], [], self._catalogue)

    def _write(self, new: dict[int, bytes], replaced: list[int], detached: list[Ref], catalogue: _Catalogue) -> None:
        removed, subtrees, garbage = self._collect(list(detached), max(MIN_GC_NODES, len(new)))
        blobs = dict(new)
        if subtrees:
            garbage += 1
            blobs[-garbage] = sealed(-garbage, subtrees)
        catalogue = replace(catalogue, garbage=garbage)
        blobs[_CATALOGUE] = sealed(_CATALOGUE, catalogue)
        self._database.commit(blobs, replaced + removed)
        self._catalogue = catalogue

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
