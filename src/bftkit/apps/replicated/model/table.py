"""`Table`, the field type for collections that can grow without bound."""

import operator
import sys
from collections.abc import Callable, ItemsView, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from functools import cache, partial
from threading import get_ident
from typing import Any, ClassVar, TypedDict, Unpack, cast, overload

from bftkit.apps.replicated.execution.error_codes import ErrorCode, rejection
from bftkit.apps.replicated.model.indexes.backfill import BACKFILL_ROW, backfills_in
from bftkit.apps.replicated.model.indexes.entries import IndexSchema
from bftkit.apps.replicated.model.indexes.lookup import Lookup
from bftkit.apps.replicated.model.keys import KeyCodec, field_key
from bftkit.apps.replicated.model.schema import decode_field_schema, schema_row_of
from bftkit.apps.replicated.model.transaction import MISSING, ObjectState
from bftkit.apps.replicated.model.values import ValueCodec
from bftkit.errors import Rejected


class Scan(TypedDict, total=False):
    """The options of `Table.items`, `keys` and `values`.

    Passing None is the same as omitting an option.

    Attributes:
        start: Inclusive lower bound.

            With tuple keys, `start` and `stop` may be partial tuples.
        stop: Exclusive upper bound.
        prefix: Required key prefix: the start of a string or bytes key, or the leading elements of a tuple key.
        reverse: Whether to iterate in descending key order.
        limit: Maximum number of rows to return.
    """

    start: Any
    stop: Any
    prefix: Any
    reverse: bool
    limit: int | None


class Table[K, V](MutableMapping[K, V]):
    """A sorted mapping of any size, used as a field of a `Replicated` class.

    A table starts empty.

    ::

        class Bank(Replicated):
            accounts: Table[str, Account]

            @command
            def deposit(self, name: str, amount: int) -> None:
                self.accounts[name].balance += amount

    Keys are `str`, `bytes`, `int`, `UUID`, `date`, `datetime`, `Decimal`, enums, or tuples or NamedTuples of them; a
    key of another type raises TypeError. Rows have any type that a field may have. They are stored in the node's
    database, and an operation loads only the rows that it uses. The library creates the table from the annotation; do
    not call the constructor. To find rows by their attributes, declare an `Index`.

    An assignment raises TypeError if the value has the wrong type. A row that a command has read or assigned is stored
    again when the command returns, so it can be changed in place. At that point, two rows must not share a mutable
    object. A scan sees the changes that are made while it runs.

    Args:
        state: The application state that stores the rows.
        field: The stored field name.
        keys: The key codec.
        rows: The value codec.
        lookup: The lookup without conditions, which the library's own tables do not have.
    """

    __slots__ = ("_field", "_keys", "_length", "_lookup", "_rows", "_state")
    __hash__: ClassVar[Any] = None

    def __init__(
        self, state: ObjectState, field: str, keys: KeyCodec, rows: ValueCodec, lookup: Lookup | None = None
    ) -> None:
        self._state = state
        self._field = field
        self._keys = keys
        self._rows = rows
        self._lookup = lookup
        self._length = field_key(field)

    def _row_of(self, key: object) -> bytes:
        """Encode a key, unless the transaction has just encoded it."""
        table, last, row = self._state.last_key
        if last is not key or table is not self:
            self._state.last_key = self, key, (row := self._keys.locate(key))
        return row

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get(self, key: K, default: V, /) -> V: ...
    @overload
    def get[T](self, key: K, default: T, /) -> V | T: ...
    def get(self, key: K, default: Any = None, /) -> Any:
        """Look up a row.

        Args:
            key: The key of the row.
            default: The value to return if the key is absent.

        Returns:
            The row, or `default`.
        """
        if self._state.thread != get_ident():
            return self._state.run_outside(self.get, key, default)
        value = self._state.load(self._row_of(key), self._rows)
        return default if value is MISSING else value

    def __getitem__(self, key: K) -> V:
        if self._state.thread != get_ident():
            return self._state.run_outside(self.__getitem__, key)
        value: V = self._state.load(self._row_of(key), self._rows)
        if value is MISSING:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        if self._state.thread != get_ident():
            return self._state.run_outside(self.__contains__, key)
        return self._state.read(self._row_of(key)) is not None

    def __setitem__(self, key: K, value: V) -> None:
        if self._state.thread != get_ident():
            self._state.run_outside(self.__setitem__, key, value)
            return
        row = self._row_of(key)
        if len(row) > self._state.limits.max_key_bytes:
            raise rejection(ErrorCode.KEY_TOO_LARGE, len(row), self._state.limits.max_key_bytes, self._field)
        if self._keys.has_literals:
            self._keys.encode(key)  # refuses an undeclared value
        self._state.store(row, self._rows, value, None, self._length)

    def __delitem__(self, key: K) -> None:
        if self._state.thread != get_ident():
            self._state.run_outside(self.__delitem__, key)
        elif not self._state.delete(self._row_of(key), self._length):
            raise KeyError(key)

    def __len__(self) -> int:
        if self._state.thread != get_ident():
            return self._state.run_outside(self.__len__)
        return self._state.length(self._length)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Mapping):
            return NotImplemented
        # Unlike the inherited method, this does not load the whole table in order to compare it with a small mapping.
        return other is self or (
            len(self) == len(other) and all(other.get(key, MISSING) == row for key, row in self.items())
        )

    def clear(self) -> None:
        """Delete all rows.

        The rows are not read, so the call is fast for a table of any size. Their space is freed in the background.
        """
        if self._state.thread != get_ident():
            self._state.run_outside(self.clear)
        else:
            self._state.clear(self._keys.prefix, self._length)

    def setdefault(self, key: K, default: Any = None, /) -> V:
        """Insert a row if the key is absent.

        Args:
            key: The key of the row.
            default: The value to insert.

        Returns:
            The stored row, which can be modified in place.
        """
        if key not in self:
            self[key] = default
        return self[key]

    def __iter__(self) -> Iterator[K]:
        return self._scan({}, self._key)

    def __reversed__(self) -> Iterator[K]:
        return self._scan({"reverse": True}, self._key)

    @overload
    def keys(self) -> KeysView[K]: ...
    @overload
    def keys(self, **scan: Unpack[Scan]) -> Iterator[K]: ...
    def keys(self, **scan: Unpack[Scan]) -> KeysView[K] | Iterator[K]:
        """Iterate over the keys in order.

        Args:
            **scan: Range options; see `items`.

        Returns:
            A view of all keys, or an iterator if any option is given.
        """
        return self._scan(scan, self._key) if scan else KeysView(self)

    @overload
    def values(self) -> ValuesView[V]: ...
    @overload
    def values(self, **scan: Unpack[Scan]) -> Iterator[V]: ...
    def values(self, **scan: Unpack[Scan]) -> ValuesView[V] | Iterator[V]:
        """Iterate over the rows in key order.

        Args:
            **scan: Range options; see `items`.

        Returns:
            A view of all rows, or an iterator if any option is given.
        """
        return self._scan(scan, self._value) if scan else _Values(self)

    @overload
    def items(self) -> ItemsView[K, V]: ...
    @overload
    def items(self, **scan: Unpack[Scan]) -> Iterator[tuple[K, V]]: ...
    def items(self, **scan: Unpack[Scan]) -> ItemsView[K, V] | Iterator[tuple[K, V]]:
        """Iterate over (key, row) pairs in key order: ``items(start="eve", limit=100)``.

        The cost of a scan is proportional to the number of rows returned.

        Args:
            **scan: `start` (inclusive), `stop` (exclusive), `prefix`, `reverse` and `limit`; see `Scan`.

        Returns:
            A view of all pairs, or an iterator if any option is given.

        Raises:
            TypeError: An option is unknown or has the wrong type.
            ValueError: `limit` is negative.
        """
        return self._scan(scan, self._item) if scan else _Items(self)

    def filter(self, /, **values: object) -> Selection[K, V]:
        """Select the rows whose attributes have the given values: ``users.filter(city="Bern")``.

        Args:
            **values: The values by attribute name. An `Index` must start with these attributes, in any order.

        Returns:
            The selection, which reads no rows until it is used.

        Raises:
            TypeError: An attribute is unknown, or a value has the wrong type.
        """
        if self._lookup is None:
            raise TypeError(f"missing index: {self._field} is not a table of the application")
        return Selection(self._state, self._keys, self._rows, self._lookup.filter(values))

    def order_by(self, attribute: str, /, *others: str) -> Selection[K, V]:
        """Select all rows in the order of an `Index`: ``users.order_by("born").values(limit=10)``.

        Args:
            attribute: The first attribute of the index.
            *others: Any number of the attributes that follow it.

        Returns:
            The selection, which reads no rows until it is used.

        Raises:
            TypeError: An attribute is unknown.
        """
        return self.filter().order_by(attribute, *others)

    def __bftkit_assign__(self, rows: Mapping[K, V]) -> Table[K, V]:
        """Assign a mapping to the table's field, and return the table that the field has from now on.

        In plain Python, the field would become `rows`, and this table would keep the old rows. The transaction fails
        if it relies on either.
        """
        state, field = self._state, self._field
        if isinstance(rows, Table):
            raise TypeError(f"cannot assign a table to {field}: two fields cannot share a table; assign `dict(table)`")
        items = list(rows.items())
        self.clear()
        self.update(items)

        def require_unchanged() -> None:
            if isinstance(rows, dict) and list(rows.items()) != items:
                raise TypeError(f"a dict was changed after it was assigned to {field}: change the table instead")

        state.before_commit.append(require_unchanged)
        state.cleanups.append(partial(setattr, self, "_state", state))
        self._state = cast(ObjectState, _Replaced(state, field))
        return Table(state, field, self._keys, self._rows, self._lookup)

    def _key(self, row: bytes, data: bytes) -> Any:
        return self._keys.decode(row)

    def _value(self, row: bytes, data: bytes) -> Any:
        return self._state.load_scanned(row, data, self._rows)

    def _item(self, row: bytes, data: bytes) -> Any:
        return self._keys.decode(row), self._state.load_scanned(row, data, self._rows)

    def _scan(self, scan: Scan, result: Callable[[bytes, bytes], Any]) -> Iterator[Any]:
        limit = _limit_of(scan)
        bounds = self._keys.bounds(scan.get("start"), scan.get("stop"), scan.get("prefix"))
        return _Cursor(self._state, bounds, limit, scan.get("reverse", False), result)

    def __repr__(self) -> str:
        return f"<Table {self._field}>"


class _Replaced:
    """Takes the place of a table's state from an assignment to its field until the end of the transaction."""

    def __init__(self, state: ObjectState, field: str) -> None:
        self._state, self._field = state, field

    def __getattr__(self, name: str) -> Any:
        if self._state.thread == get_ident():
            raise RuntimeError(f"the table {self._field} was replaced: copy its rows with `dict` before the assignment")
        return getattr(self._state, name)  # another thread waits for the transaction


def _limit_of(scan: Scan) -> int:
    """Validate the options of a scan, and return its maximum number of rows."""
    if unknown := [name for name in scan if name not in Scan.__optional_keys__]:
        raise TypeError(f"unknown scan option: {unknown[0]}; expected start, stop, prefix, reverse or limit")
    limit = scan.get("limit")
    if limit is not None and operator.index(limit) < 0:
        raise ValueError(f"scan limit must not be negative, got {limit}")
    return sys.maxsize if limit is None else limit


class Selection[K, V]:
    """The rows that `Table.filter` or `Table.order_by` finds through an `Index`.

    Iterating yields the rows, which a command can change in place. They are sorted by the attributes of the index and
    then by key. A selection is true if it has any row. A scan sees the changes that its command has made so far, but
    never returns a row twice, so a loop may change the attribute that it is sorted by.

    Using a selection raises TypeError if no index fits, and `Rejected` if the index is still being built.

    Args:
        state: The application state that stores the rows.
        keys: The table's key codec.
        rows: The table's value codec.
        lookup: The conditions and the sort order.
    """

    def __init__(self, state: ObjectState, keys: KeyCodec, rows: ValueCodec, lookup: Lookup) -> None:
        self._state = state
        self._keys = keys
        self._rows = rows
        self._lookup = lookup

    def order_by(self, attribute: str, /, *others: str) -> Selection[K, V]:
        """Sort the rows: ``users.filter(city="Bern").order_by("born")``.

        Args:
            attribute: The attribute that follows those of the filter in an `Index`.
            *others: Any number of the attributes that follow it.

        Returns:
            A new selection, whose range options refer to these attributes.

        Raises:
            TypeError: An attribute is unknown.
        """
        return Selection(self._state, self._keys, self._rows, self._lookup.order_by((attribute, *others)))

    def first(self) -> V | None:
        """Read the first row.

        Returns:
            The row, or None if the selection is empty.
        """
        return next(self.values(), None)

    def keys(self, **scan: Unpack[Scan]) -> Iterator[K]:
        """Iterate over the keys of the rows, without loading the rows.

        Args:
            **scan: Range options; see `items`.

        Returns:
            An iterator of keys.
        """
        return self._scan(scan, self._keys.decode)

    def values(self, **scan: Unpack[Scan]) -> Iterator[V]:
        """Iterate over the rows.

        Args:
            **scan: Range options; see `items`.

        Returns:
            An iterator of rows.
        """
        return self._scan(scan, lambda row: self._state.load(row, self._rows))

    def items(self, **scan: Unpack[Scan]) -> Iterator[tuple[K, V]]:
        """Iterate over (key, row) pairs: ``users.order_by("born").items(start=date(2000, 1, 1), limit=100)``.

        After `order_by`, a bound is a value of its first attribute, or a tuple of values of its attributes. To resume
        a scan among equal values, append the row's key to that tuple. Without `order_by`, a bound is a key. A bound can
        have a key only if the selection names all attributes of an index.

        Args:
            **scan: `start` (inclusive), `stop` (exclusive), `prefix`, `reverse` and `limit`; see `Scan`.

        Returns:
            An iterator of pairs.

        Raises:
            TypeError: An option is unknown or has the wrong type.
            ValueError: `limit` is negative, or `prefix` has more than 1,023 bytes.
        """
        return self._scan(scan, lambda row: (self._keys.decode(row), self._state.load(row, self._rows)))

    def __iter__(self) -> Iterator[V]:
        return self.values()

    def __bool__(self) -> bool:
        return next(self.keys(), None) is not None

    def __contains__(self, row: V) -> bool:
        if not isinstance(row, self._lookup.columns.owner or ()):
            raise TypeError(f"expected a row, got {type(row).__name__}: to find a key, write `key in selection.keys()`")
        return row in self.values()

    def _usable(self) -> list[IndexSchema]:
        schema = self._state.read(schema_row_of(self._keys.prefix))
        active = self._lookup.declared if schema is None else indexes_in(schema)
        return self._lookup.usable(active, backfills_in(self._state.read(BACKFILL_ROW)))

    def _scan(self, scan: Scan, result: Callable[[bytes], Any]) -> Iterator[Any]:
        state, table = self._state, self._keys.prefix
        if state.thread != get_ident():
            return state.run_outside(self._scan, scan, result)
        remaining, index, seen = _limit_of(scan), self._usable()[0], set[bytes]()
        bounds = self._lookup.bounds(index, self._keys, scan.get("start"), scan.get("stop"), scan.get("prefix"))
        rows = _Cursor(state, bounds, sys.maxsize, scan.get("reverse", False), lambda entry, key: table + key)

        def advance(is_new_transaction: bool = False) -> Any:
            nonlocal remaining
            if state.thread != get_ident():
                return state.run_outside(advance, True)
            if not remaining:
                raise StopIteration
            if is_new_transaction and index not in self._usable():
                raise Rejected(f"scan interrupted: an upgrade has changed {index.title(self._lookup.table)}")
            state.prepare_lookup(table)
            while (row := next(rows)) in seen:
                pass
            if state.may_write:
                seen.add(row)
            remaining -= 1
            return result(row)

        return _Steps(advance)


class _ScanIterator(Iterator[Any]):
    """An iterator without a truth value: `if table.keys(prefix=p)` would be true even for an empty range."""

    def __bool__(self) -> bool:
        raise TypeError("a scan has no truth value: to test for a row, pass limit=1 and convert the scan to a list")


class _Steps(_ScanIterator):
    """Calls a function for each item. Unlike a generator, the iterator does not end after an exception."""

    def __init__(self, advance: Callable[[], Any]) -> None:
        self._advance = advance

    def __next__(self) -> Any:
        return self._advance()


@cache
def indexes_in(schema: bytes) -> tuple[IndexSchema, ...]:
    """Return the indexes in the encoded schema of a table."""
    return decode_field_schema(schema).indexes


class _Items[K, V](ItemsView[K, V]):
    _mapping: Table[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.items(limit=None)


class _Values[V](ValuesView[V]):
    _mapping: Table[Any, V]

    def __iter__(self) -> Iterator[V]:
        return self._mapping.values(limit=None)


class _Cursor(_ScanIterator):
    """Iterates over a key range, yielding `result(key, data)` for each row.

    A key and its row are read atomically. Outside a transaction, a command could otherwise delete the row in between.
    """

    def __init__(
        self,
        state: ObjectState,
        bounds: tuple[bytes, bytes],
        limit: int,
        reverse: bool,
        result: Callable[[bytes, bytes], Any],
    ) -> None:
        self._state = state
        self._start, self._stop = bounds
        self._limit, self._reverse, self._result = limit, reverse, result
        self._page: Iterator[tuple[bytes, bytes]] = iter(())
        self._page_version = -1
        self._last: bytes | None = None
        """The key of the latest row."""

    def __next__(self) -> Any:
        state = self._state
        if state.thread != get_ident():
            return state.run_outside(self.__next__)
        row = next(self._page, None) if self._page_version == state.page_version else None
        if not self._limit or (row := row or self._next_page()) is None:
            self._limit = 0
            raise StopIteration
        self._last, data = row
        self._limit -= 1
        return self._result(self._last, data)

    def _next_page(self) -> tuple[bytes, bytes] | None:
        """Fetch the page after the latest row, and return its first row."""
        start, stop = self._start, self._stop
        if self._last is not None:
            start, stop = (start, self._last) if self._reverse else (self._last + b"\x00", stop)
        keys, values = self._state.page(start, stop, self._reverse)
        if self._reverse:
            keys.reverse()
            values.reverse()
        self._page, self._page_version = zip(keys, values, strict=True), self._state.page_version
        return next(self._page, None)
