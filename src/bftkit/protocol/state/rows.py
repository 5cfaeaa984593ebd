"""The present state of a typed application: its rows by key and in the order of their keys, and its roots."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from threading import RLock

from bftkit.errors import BftkitError, StateDamaged, StorageError, StorageFull
from bftkit.protocol.state import tree
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.nodes import NodeStore
from bftkit.protocol.state.stream import Trees, load, whole_stream

LAST_KEY = b"\xff"
"""Greater than every key: a key begins with the name of a field in UTF-8, or with a zero."""


class StateFailure(BaseException):
    """Carries an error of the database through the user's command, which must not take it for an error of its own."""

    def __init__(self, error: BftkitError) -> None:
        super().__init__(error)
        self.error = error


class Rows:
    """Values by key, on top of two trees. It begins empty, in a database in memory.

    Changes wait in memory until `flush` hashes them into the trees; `bftkit.protocol.state.versions` commits them. The
    tree orders rows by the hashes of their keys, so the database keeps the keys a second time, in their own order.
    """

    def __init__(self) -> None:
        self.lock: RLock = RLock()
        """Held by each command, query and commit: the program around a node may read the state from any thread."""
        self.failure: BftkitError | None = None
        """The first error of the database. The state must not be used after it."""
        self.key_changes: int = 0
        """Rises whenever `keys` may return something else than before."""
        self.generation: int = 0
        """Rises whenever another state takes the place of the present one."""
        self.read: set[bytes | None] | None = None
        """While it is set, it gets the key of each row that is read, and None for a scan."""
        self.written: deque[tuple[bytes, ...]] | None = None
        """While it is set, it gets the keys of each change; another thread may take them out."""
        self.clear()

    def fail(self, error: BftkitError) -> BftkitError:
        """Record an error after which the state must not be used; return the first one."""
        if self.failure is None:
            # Callers would try again after StorageFull, and a command cannot continue from its middle.
            self.failure = StorageError(str(error)) if isinstance(error, StorageFull) else error
        return self.failure

    def clear(self) -> None:
        """Continue with an empty state in memory."""
        self.use(NodeStore(MemoryDatabase()), Trees())

    def use(self, nodes: NodeStore, trees: Trees) -> None:
        """Continue with another state, whose keys are in its database; all waiting changes are dropped."""
        with self.lock:
            self.key_changes += 1
            self.generation += 1
            self.nodes: NodeStore = nodes
            self.trees: Trees = trees
            """The state at the last `flush`."""
            self.changed: dict[bytes, bytes | None] = {}
            """Rows of the application that have changed since then; None for a deleted one."""
            self.flushed: int = 0
            self.changed_bytes: int = 0
            """Rows that were flushed, and bytes of all rows that have changed, since the last commit."""
            self.changed_keys: dict[bytes, bool] = {}
            """Keys that were added (true) or removed since the last commit."""
            self._unwritten_keys: dict[bytes, bool] = {}
            """Those of them that the database has not seen."""

    def restore(self, stream: Iterable[bytes | memoryview]) -> None:
        """Continue with the state of a stream, in memory; raises StateDamaged if it is malformed."""
        self.use(*load(MemoryDatabase(), stream))

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a row of the application, or None."""
        if (read := self.read) is not None:
            read.add(key)
        if key in self.changed:
            return self.changed[key]
        return tree.read(self.nodes, self.trees.application, key)

    def put(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Change rows of the application. The caller passes new and deleted keys to `index` as well."""
        self.changed.update(rows)
        if (written := self.written) is not None:
            written.append(tuple(rows))
        self.changed_bytes += sum(map(len, filter(None, rows.values())))

    def index(self, key: bytes, is_present: bool) -> None:
        """Add a key to those that `keys` returns, or remove it."""
        self.changed_keys[key] = self._unwritten_keys[key] = is_present
        self.key_changes += 1

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return keys of the application in order, as `Database.keys` does; the caller checks that they have rows."""
        if (read := self.read) is not None:
            read.add(None)
        self.write_keys()
        keys = self.nodes.database.keys(start, stop, limit, reverse)
        in_order = sorted(dict.fromkeys(keys), reverse=reverse)
        if keys != in_order or (keys and not start <= min(keys[0], keys[-1]) <= max(keys[0], keys[-1]) < stop):
            raise StateDamaged("the index of the keys is out of order")
        return keys

    def write_keys(self) -> None:
        """Pass the changed keys on to the database, which does not commit them yet."""
        if self._unwritten_keys:
            self.nodes.database.change_keys(self._unwritten_keys)
            self._unwritten_keys = {}

    def rewrite_keys(self) -> None:
        """Record that the database has undone all changes of keys since the last commit."""
        self._unwritten_keys = self.changed_keys.copy()

    def committed(self) -> None:
        """Record that the database has committed all nodes and keys."""
        self.nodes.new, self.nodes.replaced, self.changed_keys = {}, [], {}
        self.flushed = self.changed_bytes = 0

    def flush(self, library: Mapping[bytes, bytes | None] | None = None) -> Trees:
        """Hash the waiting changes into the trees, with these changes of the library's rows; return the trees."""
        with self.lock:
            nodes, old = self.nodes, self.trees
            self.trees = Trees(
                tree.write(nodes, old.library, library or {}), tree.write(nodes, old.application, self.changed)
            )
            self.changed, self.flushed = {}, self.flushed + len(self.changed)
            return self.trees

    def stream(self) -> Iterator[bytes]:
        """Yield the state at the last `flush`; it must not change before the last byte is read."""
        return whole_stream(self.nodes, self.trees)
