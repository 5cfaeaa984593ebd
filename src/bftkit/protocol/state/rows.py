"""The current state of a typed application, with key lookups, range scans and Merkle roots."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from threading import RLock

from bftkit.errors import BftkitError, StateDamaged, StorageError, StorageFull
from bftkit.protocol.state import tree
from bftkit.protocol.state.database import MemoryDatabase
from bftkit.protocol.state.nodes import NodeStore
from bftkit.protocol.state.stream import Trees, load, whole_stream

LAST_KEY = b"\xff"
"""Upper bound for all keys, which start with either a UTF-8 field name or a zero byte."""


class StateFailure(BaseException):
    """Wraps a database error so that `except Exception` in a user's command does not catch it."""

    def __init__(self, error: BftkitError) -> None:
        super().__init__(error)
        self.error = error


class Rows:
    """A key-value store backed by two Merkle trees.

    It starts empty, with an in-memory database.

    Changes are buffered until `flush` hashes them into the trees, and `bftkit.protocol.state.versions` commits them.
    The tree orders rows by key hash, so the database keeps a separate sorted key index for range scans.
    """

    def __init__(self) -> None:
        self.lock: RLock = RLock()
        """Lock held by every command, query and commit, since the host program may read from any thread."""
        self.failure: BftkitError | None = None
        """The first database error, after which the state must not be used, or None if no error has occurred."""
        self.key_changes: int = 0
        """Counter that is incremented whenever the result of `keys` may have changed."""
        self.generation: int = 0
        """Counter that is incremented whenever the whole state is replaced."""
        self.read: set[bytes | None] | None = None
        """The keys of all rows that were read, or None if reads are not being tracked.

        A range scan adds None to the set.
        """
        self.written: deque[tuple[bytes, ...]] | None = None
        """A queue with the keys of each write, or None if writes are not being tracked.

        Another thread may consume the queue.
        """
        self.clear()

    def fail(self, error: BftkitError) -> BftkitError:
        """Mark the state as unusable, and return the first recorded error."""
        if self.failure is None:
            # Callers retry after StorageFull, but a partially executed command cannot be resumed.
            self.failure = StorageError(str(error)) if isinstance(error, StorageFull) else error
        return self.failure

    def clear(self) -> None:
        """Replace the state with an empty in-memory state."""
        self.use(NodeStore(MemoryDatabase()), Trees())

    def use(self, nodes: NodeStore, trees: Trees) -> None:
        """Replace the current state and drop all pending changes.

        The new state's database must already contain the key index.
        """
        with self.lock:
            self.key_changes += 1
            self.generation += 1
            self.nodes: NodeStore = nodes
            self.trees: Trees = trees
            """The state at the last `flush`."""
            self.changed: dict[bytes, bytes | None] = {}
            """Application rows changed since the last `flush`.

            None marks a deletion.
            """
            self.flushed: int = 0
            self.changed_bytes: int = 0
            """Total size of the values written since the last commit."""
            self.changed_keys: dict[bytes, bool] = {}
            """Keys that were added (true) or removed since the last commit."""
            self._unwritten_keys: dict[bytes, bool] = {}
            """The subset of `changed_keys` that has not been written to the database."""

    def restore(self, stream: Iterable[bytes | memoryview]) -> None:
        """Replace the state by loading a stream into memory.

        Raises:
            StateDamaged: The stream is malformed.
        """
        self.use(*load(MemoryDatabase(), stream))

    def get(self, key: bytes) -> bytes | None:
        """Return the value of an application row, or None if it does not exist."""
        if (read := self.read) is not None:
            read.add(key)
        if key in self.changed:
            return self.changed[key]
        return tree.read(self.nodes, self.trees.application, key)

    def put(self, rows: Mapping[bytes, bytes | None]) -> None:
        """Write application rows.

        The caller must also pass new and deleted keys to `index`.
        """
        self.changed.update(rows)
        if (written := self.written) is not None:
            written.append(tuple(rows))
        self.changed_bytes += sum(map(len, filter(None, rows.values())))

    def index(self, key: bytes, is_present: bool) -> None:
        """Add a key to the key index, or remove it."""
        self.changed_keys[key] = self._unwritten_keys[key] = is_present
        self.key_changes += 1

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool = False) -> list[bytes]:
        """Return a range of application keys, like `Database.keys`.

        The caller must check that their rows exist.
        """
        if (read := self.read) is not None:
            read.add(None)
        self.write_keys()
        keys = self.nodes.database.keys(start, stop, limit, reverse)
        in_order = sorted(dict.fromkeys(keys), reverse=reverse)
        if keys != in_order or (keys and not start <= min(keys[0], keys[-1]) <= max(keys[0], keys[-1]) < stop):
            raise StateDamaged("corrupt state database: the key index is out of order")
        return keys

    def write_keys(self) -> None:
        """Write the pending key changes to the database without committing them."""
        if self._unwritten_keys:
            self.nodes.database.change_keys(self._unwritten_keys)
            self._unwritten_keys = {}

    def rewrite_keys(self) -> None:
        """Mark all uncommitted key changes as unwritten after a database rollback."""
        self._unwritten_keys = self.changed_keys.copy()

    def committed(self) -> None:
        """Record that the database has committed all nodes and keys."""
        self.nodes.new, self.nodes.replaced, self.changed_keys = {}, [], {}
        self.flushed = self.changed_bytes = 0

    def flush(self, library: Mapping[bytes, bytes | None] | None = None) -> Trees:
        """Apply the buffered changes and the given library rows to the trees, and return the new trees."""
        with self.lock:
            nodes, old = self.nodes, self.trees
            self.trees = Trees(
                tree.write(nodes, old.library, library or {}), tree.write(nodes, old.application, self.changed)
            )
            self.changed, self.flushed = {}, self.flushed + len(self.changed)
            return self.trees

    def stream(self) -> Iterator[bytes]:
        """Stream the state as of the last `flush`.

        The state must not change until the stream is consumed.
        """
        return whole_stream(self.nodes, self.trees)
