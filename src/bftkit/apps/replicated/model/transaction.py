"""Run each call to a typed class as an atomic transaction on its rows.

Assigned values are encoded immediately. Values that a command has read or assigned are encoded again when it returns,
so they may be modified in place. No object survives between commands, so a freshly restarted node behaves exactly
like a long-running one.

Writes reach the tree only when the command succeeds, so failed commands and queries cannot affect its shape.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any, NoReturn

import msgspec

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.meter import require_not_stopped
from bftkit.apps.replicated.model.indexes.assignments import LoadedRows
from bftkit.apps.replicated.model.indexes.entries import RowChange, TableIndexes
from bftkit.apps.replicated.model.keys import after_prefix, decode_key, shown_key
from bftkit.apps.replicated.model.objects import mutable_objects, require_declared
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.apps.replicated.state.nodes import PIECE_BYTES
from bftkit.apps.replicated.state.rows import Rows, StateFailure
from bftkit.apps.replicated.state.tree import Tree
from bftkit.errors import BftkitError, ConfigurationError, StorageError

STATE = "__bftkit_state__"
"""Name of the attribute in which each `Replicated` instance stores its `ObjectState`."""

PART = "__bftkit_part__"
"""Name of the attribute in which a nested `Replicated` instance stores its `Part`."""

APPLICATION = "__bftkit_application__"
"""Name of the attribute in which a nested `Replicated` instance stores the class of the whole application."""

LIBRARY_ATTRIBUTES = frozenset({STATE, PART, APPLICATION})
"""The only attributes that a `Replicated` instance may have."""

LARGE_FIELD_BYTES = 16_384
"""Size in bytes above which a plain field triggers a warning.

Large fields are slow, because every command that accesses one decodes and encodes the whole value.
"""

READ_FRAMES = 9
"""Upper bound on the stack frames used to read a row or a page from the database.

A warm cache needs fewer frames. Each read probes the worst case, so that all nodes overflow at the same point.
"""
WRITE_FRAMES = 32
"""Upper bound on the stack frames used to change a tree."""

MISSING: Any = object()
"""Sentinel for a row that does not exist."""

ReportLargeField = Callable[[str, int], None]
"""Callback that receives the name and size in bytes of an oversized field, once per field."""

_Opened = tuple[Any, ValueCodec, bytes | None]
"""A decoded value, its codec, and its encoded default (None for a table row)."""
_CONVERTED = list, bytearray
"""Mutable types that may be assigned where the annotation has an immutable one."""
_NOTHING_READ = b"", None
_NO_KEY = None, None, b""
_OF_READER = (
    *("thread", "running", "may_write", "limits", "on_access", "last_key", "cleanups"),
    *("_opened", "_loaded", "_last_read", "_constants"),
)
"""The attributes of `ObjectState` that belong to a read-only transaction."""


class ObjectState:
    """The rows of one `Replicated` instance, and the transaction in progress.

    Only the thread that is running the transaction may call the row access methods.
    """

    running: tuple[int, str] | None = None
    """The innermost running command or query: the `id` of its instance, and its name."""

    genesis_hash: bytes = bytes(32)
    """Identifies the chain whose node runs the instance."""

    def __init__(self) -> None:
        self.rows: Rows = Rows()
        self.initial: dict[bytes, bytes] | None = None
        """The instance's rows at the time it was passed to a node, or None if no node has received it yet."""
        self.report_large_field: ReportLargeField = lambda field, size: None
        self.limits: Limits = Limits()
        """The limits of the current or most recent command."""
        self.indexes: dict[bytes, TableIndexes] = {}
        """The indexes to maintain, by the key prefix of their table."""
        self.removed_fields: Collection[str] = ()
        """The retired fields that the active schema no longer has."""
        self.on_access: Callable[[bytes, int], None] | None = None
        """Receives the key and size of each row that a migration, a query or a check reads or writes."""
        self.arguments: tuple[tuple[Any, ...], dict[str, Any]] = (), {}
        """The arguments with which the instance was created."""
        self.thread: int | None = None
        """Identifier of the thread that is running the current transaction, if any."""
        self.tables: dict[object, Any] = {}
        """The `Table` object of each field that has been accessed."""
        self.instances: dict[object, Any] = {}
        """The instance of the application and of each accessed part, by `Part` and class of the application."""
        self.module_objects: dict[int, tuple[str, Any]] = {}  # must not become part of a row
        self.class_variables: list[tuple[type, str]] = []  # a call must not assign them
        self.last_key: tuple[object, object, bytes] = _NO_KEY
        """The table, key and encoded key of the transaction's latest row access."""
        self.page_version: int = 0
        """Counter that is incremented whenever the results of `page` become outdated."""
        self.may_write: bool = False
        """Whether the current transaction may change the state."""
        self._opened: dict[bytes, _Opened] = {}
        """The values that the transaction has read or assigned, and may modify in place, by key."""
        self._assigned: list[bytes] = []  # the keys that the transaction has added to `_opened` by assignment
        self.before_commit: list[Callable[[], None]] = []
        """Functions that can fail the transaction by raising."""
        self.cleanups: list[Callable[[], None]] = []
        """Functions to call when the transaction ends, which must not raise."""
        self._written: dict[bytes, bytes | None] = {}
        self._cleared: tuple[bytes, ...] = ()
        """Key prefixes of the tables that the transaction has cleared."""
        self._scratch: Tree | None = None
        """A fork of the tree with the transaction's set of keys, which is created only when a scan needs it."""
        self._unscanned: list[bytes] = []
        """Added and deleted keys that have not been applied to `_scratch`."""
        self._last_read: tuple[bytes, bytes | None] = _NOTHING_READ
        self._loaded: dict[bytes, LoadedRows] = {}
        """The tracked part of `_opened`, by table prefix. Tracking starts with the first lookup in a table."""
        self._unindexed: dict[bytes, bytes | None] | None = None
        """The previous values of the rows written since the latest lookup, or None before the first lookup."""
        self._constants: list[tuple[type, str, Any]] = []
        """The class variables with their values at the start of the transaction."""
        self._reported: set[bytes] = set()
        self._large: dict[bytes, int] = {}
        """Sizes of large fields that have not been reported yet."""

    def run[R](self, function: Callable[..., R], *arguments: Any, may_write: bool, keeps_objects: bool = False) -> R:
        """Run `function` in the current transaction, starting a new transaction if necessary.

        If `keeps_objects` is true, the next transaction saves any in-place changes to the values that were read.

        Raises:
            StateFailure: A database error occurred, even if `function` caught it.
        """
        rows = self.rows
        with rows.lock:
            if self.thread is not None:
                return function(*arguments)
            self.thread, self._last_read, self.last_key = get_ident(), _NOTHING_READ, _NO_KEY
            self.page_version += 1
            try:
                if self._opened and not keeps_objects:
                    self._save(self._opened)
                    self._opened, self._loaded = {}, {}
                self.may_write = may_write
                self._constants = [(*each, getattr(*each)) for each in self.class_variables]
                try:
                    result = function(*arguments)
                    require_not_stopped()
                finally:
                    self._require_only_rows_changed()
                if may_write and rows.failure is None:
                    for check in self.before_commit:
                        check()
                    self._save({} if keeps_objects else self._opened)
            except BaseException:
                for key in self._assigned:
                    self._opened.pop(key, None)
                self._reset()
                self._loaded = {}
                raise
            finally:
                self.thread = None
                while self.cleanups:
                    self.cleanups.pop()()
                if (self._opened or self._loaded) and not keeps_objects:
                    self._opened, self._loaded = {}, {}
                if rows.failure is not None:
                    raise StateFailure(rows.failure)
            # Report after the call: deep in a recursion, reporting could overflow the stack on this node only.
            while self._large:
                key = next(iter(self._large))
                self.report_large_field(shown_key(key), self._large.pop(key))
            return result

    def run_outside[R](self, function: Callable[..., R], *arguments: Any) -> R:
        """Run a function that accesses the state from outside a command or query.

        Writes are allowed until the instance is given to a node, as in `__init__` or a test. After that, the function
        can only read copies.
        """
        is_own = self.initial is None
        try:
            return self.run(function, *arguments, may_write=is_own, keeps_objects=is_own)
        except StateFailure as failure:
            raise failure.error from None

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Set the running read-only transaction aside, so that other threads can run theirs during a `with` block.

        Raises:
            AttributeError: The transaction has assigned an attribute, which the others would have seen.
        """
        self._require_only_rows_changed()
        own = {name: getattr(self, name) for name in _OF_READER}
        self.thread = self.running = self.on_access = None
        self._opened, self._loaded, self.cleanups = {}, {}, []
        try:
            yield
        finally:
            for name, value in own.items():
                setattr(self, name, value)
            self.page_version += 1

    def _require_only_rows_changed(self) -> None:
        if self._constants:
            _require_constant(self._constants)
        for instance in self.instances.values():
            if not instance.__dict__.keys() <= LIBRARY_ATTRIBUTES:
                self._refuse_attributes()

    def _refuse_attributes(self) -> NoReturn:
        """Remove the attributes that a call has set by bypassing `__setattr__`, and fail the call."""
        instances = self.instances.values()
        found = [(each, name) for each in instances for name in vars(each) if name not in LIBRARY_ATTRIBUTES]
        for instance, name in found:
            vars(instance).pop(name, None)
        raise AttributeError(undeclared_attribute(*found[0]))

    def _save(self, opened: dict[bytes, _Opened]) -> None:
        holders: dict[int, bytes] = {}
        for key, (value, codec, default) in opened.items():
            if codec.is_mutable or type(value) in _CONVERTED:
                self._write(key, data := codec.encode(value), default)
                if codec.can_change:
                    require_declared(objects := mutable_objects(value), codec.decode, data)
                    self._require_unshared(objects)
                    for each in objects:
                        if id(each) in holders:
                            raise TypeError(
                                f"{shown_key(holders[id(each)])} and {shown_key(key)} contain the same "
                                f"{type(each).__name__} object, which later calls would not share: store a "
                                "`copy.deepcopy` of it"
                            )
                        holders[id(each)] = key
        for key in self._written if self.removed_fields else ():
            if (field := decode_key(key)[0]) in self.removed_fields:
                raise RuntimeError(f"cannot write to field {field}: it is retired")
        if self.indexes and self._written:
            self._write_entries(is_saved=opened is self._opened)
        self.rows.put(self._written, self._cleared)
        self._reset()

    def _require_unshared(self, objects: list[Any]) -> None:
        for each in objects if self.module_objects else ():
            if id(each) in self.module_objects:
                raise TypeError(
                    f"cannot store a {type(each).__name__} object of the global {self.module_objects[id(each)][0]}, "
                    "which all calls would share: store a `copy.deepcopy` of it"
                )

    def _reset(self) -> None:
        self._assigned, self.before_commit = [], []
        self._written, self._last_read = {}, _NOTHING_READ
        self._cleared, self._scratch, self._unscanned, self._unindexed = (), None, [], None

    # -- indexes ----------------------------------------------------------------------------------

    def _write_entries(self, *, is_saved: bool) -> None:
        """Add the index entries for the net changes of the transaction, regardless of the lookups that it has made.

        Raises:
            Rejected: A unique index would have a duplicate.
        """
        changed: dict[bytes, list[RowChange]] = {}
        for table in () if is_saved else self.indexes:
            self._save_loaded(table)  # a kept object may have released a unique value
        try:
            for key, data in self._written.items():
                if (table := _table_of(key)) in self.indexes:
                    changed.setdefault(table, []).append((key, self._stored(key), data))
            for table in sorted(changed):
                self._written |= self.indexes[table].writes(changed[table], self._stored_under)
        except StorageError as error:
            self.fail(error)

    def _stored(self, key: bytes) -> bytes | None:
        return None if key.startswith(self._cleared) else self.rows.get(key)

    def _stored_under(self, prefix: bytes) -> list[bytes]:
        return [] if prefix.startswith(self._cleared) else self.rows.application.page(prefix, after_prefix(prefix))[0]

    def _save_loaded(self, table: bytes) -> None:
        """Write the rows of a table that were loaded or changed in place since the last call."""
        if (loaded := self._loaded.get(table)) is None:
            loaded = self._loaded[table] = LoadedRows([key for key in self._opened if key.startswith(table)])
        for key in list(loaded.unsaved):
            if key in self._opened:
                value, codec, _ = self._opened[key]
                self._write(key, codec.encode(value), None)
                loaded.follow(key, value)
        loaded.unsaved.clear()

    def prepare_lookup(self, table: bytes) -> None:
        """Make `page` show the index entries for all changes that the transaction has made to a table."""
        if not self.may_write:
            return
        self._save_loaded(table)
        if self._written if self._unindexed is None else self._unindexed:
            self._update_scratch_entries()

    def _update_scratch_entries(self) -> None:
        try:
            scratch = self._updated_scratch()
            if self._unindexed is None:
                self._unindexed = {key: self._stored(key) for key in self._written if _table_of(key) in self.indexes}
            for key, old in list(self._unindexed.items()):
                for entry, value in self.indexes[_table_of(key)].writes([(key, old, self._written[key])]).items():
                    scratch.put(entry, value)
                    self.page_version += 1
                del self._unindexed[key]  # immediately, because decoding the next row may overflow the stack
        except StorageError as error:
            self.fail(error)
        self._unindexed = {}  # an emptied dictionary is as slow to iterate as it was when full

    # -- within a call ----------------------------------------------------------------------------

    def read(self, key: bytes) -> bytes | None:
        """Return a row's encoded value, or None.

        In-place changes by the current call are not yet included.
        """
        if key in self._written:
            return self._written[key]
        if key != self._last_read[0]:
            if self._cleared and key.startswith(self._cleared):
                return None
            nest(READ_FRAMES)
            try:
                self._last_read = key, self.rows.get(key)
            except StorageError as error:
                self.fail(error)
        if self.on_access is not None:
            self.on_access(key, len(self._last_read[1] or b""))
        return self._last_read[1]

    def page(self, start: bytes, stop: bytes, reverse: bool) -> tuple[list[bytes], list[bytes]]:
        """Return the next keys of a range, and their data for `load_scanned` (see `Tree.page`)."""
        nest(READ_FRAMES)
        try:
            tree = self._updated_scratch() if self._unscanned else self._scratch or self.rows.application
            page = tree.page(start, stop, reverse)
        except StorageError as error:
            self.fail(error)
        if self.on_access is not None:
            for key in page[0]:
                self.on_access(key, 0)
        return page

    def _updated_scratch(self) -> Tree:
        nest(WRITE_FRAMES)
        tree = self._scratch = self._scratch or self.rows.application.fork()
        for key in self._unscanned:
            tree.put(key, None if self._written[key] is None else b"")  # `read` supplies the value
        self._unscanned = []
        return tree

    def load_scanned(self, key: bytes, data: bytes, codec: ValueCodec) -> Any:
        """Return the decoded value of a row from a current page, like `load` but without searching the tree."""
        if len(data) < PIECE_BYTES:
            self._last_read = key, data
        return self.load(key, codec)

    def length(self, key: bytes) -> int:
        """Return the number of rows in a table, given the key of the table's own row."""
        data = self.read(key)
        return 0 if data is None else int.from_bytes(data)

    def fail(self, error: BftkitError) -> NoReturn:
        """Abort the call because this node's state is unusable.

        All later calls fail too.
        """
        raise StateFailure(self.rows.fail(error))

    def load(self, key: bytes, codec: ValueCodec, default: bytes | None = None) -> Any:
        """Return a row's decoded value, or `MISSING` if it has neither a value nor a default.

        Within a command, repeated loads of a mutable value return the same object.
        """
        if key in self._opened:
            return self._opened[key][0]
        data = (self._written[key] if key in self._written else self.read(key)) or default
        if data is None:
            return MISSING
        try:
            value = codec.decode(data)
        except msgspec.DecodeError as error:
            # The bytes have passed their checksum, so the application's own code fails identically on every node.
            if (raised := codec.user_error(error)) is not None:
                raise raised from None
            self.fail(ConfigurationError(f"another program has written {shown_key(key)}: {error}"))
        # Queries do not cache table rows, because they may read more rows than fit in memory.
        if default is not None or (codec.is_mutable and self.may_write):
            if self._loaded and (loaded := self._loaded.get(_table_of(key))):
                loaded.unsaved[key] = None
            self._opened[key] = value, codec, default
        return value

    def store(
        self, key: bytes, codec: ValueCodec, value: Any, default: bytes | None = None, table: bytes = b""
    ) -> None:
        """Store a value, including the changes that the transaction makes to it later.

        A plain field has a `default`. For a table row, `table` is the key of the row that holds the table's length.

        Raises:
            TypeError: The value has the wrong type.
        """
        self._require_writable()
        data, can_change = codec.encode(value), codec.can_change or type(value) in _CONVERTED
        if can_change and self.module_objects:
            self._require_unshared(mutable_objects(value))  # now, before the call can change them through the row
        self._write(key, data, default, table)
        if key in self._opened:
            if self._opened[key][0] is value:
                return
            del self._opened[key]
        if can_change:
            if self._loaded and (loaded := self._loaded.get(_table_of(key))):
                loaded.unsaved[key] = None
            self._opened[key] = value, codec, default
            self._assigned.append(key)

    def delete(self, key: bytes, table: bytes) -> bool:
        """Delete a table row and return whether it existed."""
        self._require_writable()
        existed = self._write(key, None, None, table)
        self._opened.pop(key, None)
        return existed

    def clear(self, prefix: bytes, table: bytes) -> None:
        """Delete all rows of a table, and their index entries, without reading them."""
        self._require_writable()
        if not self.length(table):
            return
        prefixes = (prefix, *self.indexes[prefix].by_prefix) if prefix in self.indexes else (prefix,)
        if self._unindexed:
            self._update_scratch_entries()
        try:
            scratch = self._updated_scratch()
            # Search the whole transaction only once. Afterwards, the table has only rows that the transaction wrote.
            if prefix in self._cleared:
                used = [key for key, _ in scratch.items(prefix, after_prefix(prefix))]
            else:
                used = [key for key in (*self._opened, *self._written) if key.startswith(prefix)]
            for each in prefixes:
                scratch.delete_prefix(each)
        except StorageError as error:
            self.fail(error)
        for key in used:
            self._opened.pop(key, None)
            self._written.pop(key, None)
        self._written[table], self._last_read = None, _NOTHING_READ
        self.page_version += 1
        if prefix not in self._cleared:
            self._cleared += prefixes

    def _write(self, key: bytes, data: bytes | None, default: bytes | None, table: bytes = b"") -> bool:
        """Write a row and return whether it was created or deleted.

        A field equal to its default has no row.
        """
        size = 0 if data is None else len(data)
        if size > self.limits.max_row_bytes:
            code = ErrorCode.ROW_TOO_LARGE if default is None else ErrorCode.FIELD_TOO_LARGE
            raise rejection(code, size, self.limits.max_row_bytes, decode_key(key)[0])
        if default is not None and data is not None:
            if size > LARGE_FIELD_BYTES and key not in self._reported:
                self._reported.add(key)
                self._large[key] = size
            data = None if data == default else data
        if self.on_access is not None:
            self.on_access(key, size)
        old = self.read(key)
        if data == old:
            return False
        has_changed_keys = old is None or data is None
        if has_changed_keys and table:
            # Read the length first: the command may catch a RecursionError, which must not leave half of a change.
            length = self.length(table) + (1 if old is None else -1)
            self._written[table] = length.to_bytes(8) if length else None
            self._unscanned.append(key)
            self.page_version += 1
        if self._unindexed is not None and _table_of(key) in self.indexes:
            self._unindexed.setdefault(key, old)
        self._written[key] = data
        return has_changed_keys

    def _require_writable(self) -> None:
        if not self.may_write:
            raise RuntimeError("the state is read-only outside a command that the cluster has ordered")


def _require_constant(constants: list[tuple[type, str, Any]]) -> None:
    """Undo a call's assignments to class attributes, and fail the call if there were any."""
    if changed := [each for each in constants if getattr(each[0], each[1], MISSING) is not each[2]]:
        for owner, name, value in changed:
            setattr(owner, name, value)
        raise AttributeError(f"cannot assign {owner.__name__}.{name}: class attributes are not replicated; use a field")


def _table_of(key: bytes) -> bytes:
    """Return the key prefix of the table that a row belongs to."""
    return key[: key.find(0) + 1]


def undeclared_attribute(instance: object, name: str) -> str:
    """Return the error message for an attribute that is not a field."""
    return f"{type(instance).__name__} has no field {name}: only annotated fields are replicated"


def large_field_warning(field: str, size: int) -> str:
    """Return the warning for a field that is larger than `LARGE_FIELD_BYTES`."""
    return (
        f"the field {field} has {size:,} bytes, and each call that touches it decodes all of them: make it a Table, "
        "whose rows are read one by one"
    )


def nest(calls: int) -> None:
    """Raise RecursionError unless the stack has room for `calls` more frames."""
    if calls:
        nest(calls - 1)
