"""States for tests: in a database that counts its work."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from bftkit.apps.replicated.state import tree
from bftkit.apps.replicated.state.nodes import PIECE_BYTES, NodeStore
from bftkit.apps.replicated.state.rows import Rows
from bftkit.apps.replicated.state.store import StateStore
from bftkit.apps.replicated.state.stream import Trees
from bftkit.chain import Database, MemoryDatabase
from bftkit.errors import StorageFull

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


class WatchedDatabase(MemoryDatabase):
    """A view of other blobs that notes which of them are read."""

    def __init__(self, blobs: dict[int, bytes]) -> None:
        self.blobs, self.seen = blobs, set[int]()

    def blob(self, number: int) -> bytes | None:
        self.seen.add(number)
        return super().blob(number)


def reachable(database: MemoryDatabase) -> set[int]:
    """Return the numbers of the catalogue and of the nodes that the committed state uses."""
    view, rows = WatchedDatabase(database.blobs), Rows()
    StateStore(rows, view)
    list(rows.stream())
    return view.seen


def collect_garbage(database: MemoryDatabase, store: StateStore) -> None:
    """Commit until the stack of unused subtrees is empty."""
    for _ in range(1_000):
        store.commit()
        if min(database.blobs) == 0:
            return
    raise AssertionError("the garbage does not end")


def change(rows: Rows, changes: Changes) -> Trees:
    rows.put(changes)
    return rows.flush()


def rows_with(content: Changes) -> Rows:
    rows = Rows()
    change(rows, content)
    return rows


def stored(content: Changes) -> tuple[CountingDatabase, Rows, StateStore]:
    """Return a committed state with cold caches."""
    database, rows = CountingDatabase(), rows_with(content)
    store = StateStore.create(rows, database)
    database.reads = database.writes = 0
    return database, rows, store


def content_of(rows: Rows) -> dict[bytes, bytes | None]:
    return dict(rows.application.items())


def view_of(database: Database, trees: Trees) -> Rows:
    """Return the rows of these trees, with cold caches."""
    rows = Rows()
    rows.use(NodeStore(database), trees)
    return rows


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
