"""States for tests: in a database that counts its work, and with what a checkpoint would say of them."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from bftkit.core.checkpoint import Checkpoint
from bftkit.errors import StorageFull
from bftkit.protocol.state import tree
from bftkit.protocol.state.database import Database, MemoryDatabase
from bftkit.protocol.state.nodes import PIECE_BYTES, NodeStore
from bftkit.protocol.state.rows import Rows
from bftkit.protocol.state.stream import Trees, load
from bftkit.protocol.state.versions import StateVersions

Changes = Mapping[bytes, bytes | None]


class CountingDatabase(MemoryDatabase):
    """Counts the blobs that pass its interface. While it `is_full`, commits fail."""

    def __init__(self) -> None:
        super().__init__()
        self.reads = self.writes = 0
        self.is_full = False

    def blob(self, number: int) -> bytes | None:
        self.reads += 1
        return super().blob(number)

    def commit(self, blobs: Mapping[int, bytes], removed: Iterable[int] = ()) -> None:
        if self.is_full:
            raise StorageFull("on purpose")
        self.writes += len(blobs)
        super().commit(blobs, removed)


def move_into(database: Database, rows: Rows) -> StateVersions:
    """Let rows continue in an empty database, as a node does with its first state and with a fetched one."""
    rows.flush()
    StateVersions.create(*load(database, rows.stream()), 0, 0)
    return StateVersions.open(rows, database)


def change(rows: Rows, changes: Changes) -> Trees:
    rows.put(changes)
    return rows.flush()


def rows_with(content: Changes) -> Rows:
    rows = Rows()
    change(rows, content)
    return rows


def stored(content: Changes) -> tuple[CountingDatabase, Rows, StateVersions]:
    """Return a committed state with cold caches."""
    database, rows = CountingDatabase(), rows_with(content)
    versions = move_into(database, rows)
    database.reads = database.writes = 0
    return database, rows, versions


def content_of(rows: Rows) -> dict[bytes, bytes | None]:
    return dict(rows.application.items())


def view_of(database: Database, trees: Trees) -> Rows:
    """Return the rows of a version, with cold caches."""
    rows = Rows()
    rows.use(NodeStore(database), trees)
    return rows


def checkpoint_of(trees: Trees) -> Checkpoint:
    return Checkpoint(1, 1, bytes(32), *trees.roots)


def sample(count: int, size: int = 200, *, has_pieces: bool = False) -> dict[bytes, bytes]:
    """Return rows with random values, which are the same at each call."""
    random = Random(count)
    content = {b"row %06d" % number: random.randbytes(size) for number in range(count)}
    return content | ({b"long": random.randbytes(2 * PIECE_BYTES + 9)} if has_pieces else {})


def flipped(data: bytes, place: int, bit: int = 0) -> bytes:
    return data[:place] + bytes([data[place] ^ 1 << bit]) + data[place + 1 :]


@contextmanager
def small_nodes() -> Iterator[None]:
    """Reduce the node sizes, so that a few dozen rows form a tree of several levels."""
    with patch.multiple(tree, MAX_CHILDREN=4, MIN_CHILDREN=2, LEAF_BYTES=200, MIN_LEAF_BYTES=60):
        yield
