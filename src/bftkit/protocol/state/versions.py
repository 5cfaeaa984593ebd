"""Commit a state to its database, keep the states of earlier checkpoints there, and delete the nodes that none needs.

Nodes never change, so a *version* is no more than its two roots: to keep one costs nothing at first, and later the
nodes that were replaced since. Blob numbers rise, so a replaced node belongs to a version if its number is not above
the version's last one. Each version has a list of the nodes that were replaced while it was the newest. When it is
released, each of these is deleted, or moves to the list of the version before it. (ZFS calls them dead lists.)

Blob 0 holds the catalogue of the versions. A list is a chain of blobs with negative numbers.
"""

from collections.abc import Container, Iterator
from hashlib import sha256
from itertools import chain
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from bftkit.core.ids import DIGEST_BYTES, canonical
from bftkit.errors import StateDamaged, StorageFull
from bftkit.protocol.state import tree
from bftkit.protocol.state.database import Database
from bftkit.protocol.state.nodes import PATH_BYTES, NodeStore, open_record
from bftkit.protocol.state.rows import LAST_KEY, Rows
from bftkit.protocol.state.stream import Trees

T = TypeVar("T")

FEWEST_DELETED = 512
"""Nodes of released versions that a commit looks at, at least; else as many as it has replaced itself."""

_CATALOGUE = 0


class Version(msgspec.Struct, frozen=True, array_like=True):
    """A committed state."""

    position: int
    """The checkpoint that it is kept for; -1 for the newest state."""
    height: int
    trees: Trees
    last_number: int = 0
    """No node of it has a higher blob number."""
    replaced: int = 0
    """First blob of its list of replaced nodes; 0 for none."""


class _Catalogue(msgspec.Struct, frozen=True, array_like=True):
    head: Version
    kept: tuple[Version, ...] = ()
    """The oldest one first."""
    released: tuple[tuple[int, int], ...] = ()
    """Lists that are being deleted: the last blob number of their version, and their first blob."""
    last_list: int = 0
    expected: tuple[Version, ...] = ()
    """See `StateVersions.expected`."""


class _ListPart(msgspec.Struct, frozen=True, array_like=True):
    following: int
    numbers: list[int]


def _sealed(number: int, value: msgspec.Struct) -> bytes:
    """Encode a value with a checksum, which also covers its place."""
    data = canonical(value)
    return sha256(b"%d " % number + data).digest() + data


def _unsealed(database: Database, number: int, kind: type[T]) -> T:
    blob = database.blob(number) or b""
    if sha256(b"%d " % number + blob[DIGEST_BYTES:]).digest() != blob[:DIGEST_BYTES]:
        raise StateDamaged("the list of its versions is missing or does not match its checksum")
    return msgspec.msgpack.decode(blob[DIGEST_BYTES:], type=kind)


def stored_versions(database: Database) -> tuple[Version, ...]:
    """Return the versions that a database keeps. Raises StateDamaged."""
    return _unsealed(database, _CATALOGUE, _Catalogue).kept


class StateVersions:
    """The committed versions of one state. All methods raise the errors of the database."""

    def __init__(self, rows: Rows, catalogue: _Catalogue) -> None:
        """Use `open` or `create`."""
        self._rows = rows
        self._catalogue = catalogue
        self._scanned = b""
        """Path up to which the present pass of `scan` has come."""

    @classmethod
    def open(cls, rows: Rows, database: Database) -> "StateVersions":
        """Let `rows` continue from the last commit of a database."""
        catalogue = _unsealed(database, _CATALOGUE, _Catalogue)
        rows.use(NodeStore(database, catalogue.head.last_number), catalogue.head.trees)
        return cls(rows, catalogue)

    @classmethod
    def create(cls, nodes: NodeStore, trees: Trees, position: int, height: int) -> None:
        """Make a state that was loaded into a database its first version, durably."""
        head = Version(-1, height, trees, nodes.last_number)
        catalogue = _Catalogue(head, (replace(head, position=position),))
        nodes.database.commit({**nodes.new, _CATALOGUE: _sealed(_CATALOGUE, catalogue)}, nodes.replaced)
        nodes.database.sync()

    @property
    def head(self) -> Version:
        """Return the state of the last commit."""
        return self._catalogue.head

    @property
    def kept(self) -> tuple[Version, ...]:
        """Return the versions of checkpoints, the oldest one first; any thread may call this."""
        return self._catalogue.kept

    @property
    def expected(self) -> tuple[Version, ...]:
        """Return the versions that `return_to` has given up, and that executing the log must lead to again."""
        return self._catalogue.expected

    @property
    def has_garbage(self) -> bool:
        """Return whether further commits would delete nodes."""
        return bool(self._catalogue.released)

    def at(self, position: int) -> Version | None:
        """Return the version of a checkpoint, or None if it is not kept."""
        return next((version for version in self.kept if version.position == position), None)

    def commit(self, height: int, needed: Container[int], position: int | None = None) -> None:
        """Commit the state at the last `Rows.flush`; with a position, keep it as the version of that checkpoint.

        Versions whose positions are not `needed` are released. After StorageFull nothing has changed.
        """
        rows, nodes, old = self._rows, self._rows.nodes, self._catalogue
        with rows.lock:
            change = _Change(nodes.database, old)
            change.retire(nodes.replaced, old.head.last_number)
            change.release(needed)
            change.collect(max(FEWEST_DELETED, len(nodes.replaced)))
            head = Version(-1, height, rows.trees, nodes.last_number)
            if position is not None and all(version.position != position for version in change.kept):
                # Versions are told apart by their last numbers, also if one has only lost nodes of the one before.
                head = replace(head, last_number=head.last_number + 1)
                change.kept.append(replace(head, position=position))
            expected = tuple(version for version in old.expected if version.height > height)
            self._write(change, head, expected, nodes.new)
            nodes.last_number = head.last_number
            rows.committed()

    def _write(self, change: "_Change", head: Version, expected: tuple[Version, ...], nodes: dict[int, bytes]) -> None:
        catalogue = _Catalogue(head, tuple(change.kept), tuple(change.released), change.last_list, expected)
        blobs = {**nodes, **change.lists, _CATALOGUE: _sealed(_CATALOGUE, catalogue)}
        try:
            self._rows.write_keys()
            self._rows.nodes.database.commit(blobs, change.removed)
        except StorageFull:
            self._rows.rewrite_keys()
            raise
        self._catalogue = catalogue

    def return_to(self, version: Version, expected: tuple[Version, ...] = ()) -> None:
        """Make a kept version the present state, durably, and drop all later ones. Nothing may be uncommitted."""
        rows, old = self._rows, self._catalogue
        nodes, place = rows.nodes, old.kept.index(version)
        for key, is_present in tree.differing_keys(nodes, old.head.trees.application, version.trees.application):
            rows.index(key, is_present)
        change = _Change(nodes.database, old)
        # The nodes that were replaced since this version are in use again, or among the later ones, which all go.
        lists = [later.replaced for later in old.kept[place:]]
        lists += [first for last, first in old.released if last >= version.last_number]
        change.kept[place:] = [replace(version, replaced=0)]
        change.released = [(last, first) for last, first in old.released if last < version.last_number]
        change.removed += chain.from_iterable(map(change.parts_of, lists))
        change.removed += range(version.last_number + 1, old.head.last_number + 1)
        self._write(change, replace(version, position=-1, replaced=0), expected, {})
        nodes.database.sync()
        rows.use(NodeStore(nodes.database, version.last_number), version.trees)

    def move_scan(self) -> None:
        """Let the scan go on at a place that the root decides, so that frequent restarts do not hide rows from it."""
        self._scanned = self.head.trees.application[0]

    def scan(self, most_bytes: int) -> bool:
        """Verify the next rows of the application against the root; return whether that has ended a pass over all.

        It finds damage in rows that no command reads, and keys that their index lacks. Nothing may be uncommitted.
        """
        rows = self._rows
        with rows.lock:
            for records in tree.leaves(rows.nodes, self.head.trees.application, self._scanned):
                if records[-1][:PATH_BYTES] <= self._scanned:
                    continue
                for key, _, _ in map(open_record, records):
                    if rows.keys(key, LAST_KEY, 1) != [key]:
                        raise StateDamaged("the index of the keys lacks a row")
                self._scanned = records[-1][:PATH_BYTES]
                most_bytes -= sum(map(len, records))
                if most_bytes <= 0:
                    return False
        self._scanned = b""
        return True


class _Change:
    """The next catalogue, and the blobs that are written and removed with it."""

    def __init__(self, database: Database, old: _Catalogue) -> None:
        self._database = database
        self.kept = list(old.kept)
        self.released = list(old.released)
        self.last_list = old.last_list
        self.lists: dict[int, bytes] = {}
        self.removed: list[int] = []

    def retire(self, numbers: list[int], last_number: int) -> None:
        """Delete nodes that no version after the one with `last_number` has, unless it or an earlier one has them."""
        place = max((at for at, kept in enumerate(self.kept) if kept.last_number <= last_number), default=None)
        holder = None if place is None else self.kept[place]
        needed_through = 0 if holder is None else holder.last_number
        self.removed += [number for number in numbers if number > needed_through]
        needed = [number for number in numbers if number <= needed_through]
        if needed and place is not None and holder is not None:
            self.last_list -= 1
            self.lists[self.last_list] = _sealed(self.last_list, _ListPart(holder.replaced, needed))
            self.kept[place] = replace(holder, replaced=self.last_list)

    def release(self, needed: Container[int]) -> None:
        """Give up the versions at all other positions."""
        gone = [version for version in self.kept if version.position not in needed]
        self.kept = [version for version in self.kept if version.position in needed]
        self.released += [(version.last_number, version.replaced) for version in gone if version.replaced]

    def collect(self, count: int) -> None:
        """Look at about so many nodes of released versions."""
        while count > 0 and self.released and self.released[0][1] not in self.lists:
            last_number, first = self.released[0]
            part = _unsealed(self._database, first, _ListPart)
            self.removed.append(first)
            self.released[:1] = [(last_number, part.following)] if part.following else []
            before = len(self.removed)
            self.retire(part.numbers, last_number)
            # A node that only moves to another list is no work for the database.
            count -= 1 + len(self.removed) - before + len(part.numbers) // 16

    def parts_of(self, first: int) -> Iterator[int]:
        """Yield the blob numbers of a list."""
        while first:
            yield first
            first = _unsealed(self._database, first, _ListPart).following
