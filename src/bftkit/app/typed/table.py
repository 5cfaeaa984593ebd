"""`Table`, the field type for collections that can grow without bound."""

import operator
import sys
from collections import deque
from collections.abc import Callable, ItemsView, Iterator, KeysView, MutableMapping, ValuesView
from threading import get_ident
from typing import Any, TypedDict, TypeVar, Unpack, overload

from bftkit.app.typed.keys import KeyCodec, decode_key, field_key
from bftkit.app.typed.transaction import MISSING, ObjectState
from bftkit.app.typed.values import ValueCodec
from bftkit.core.limits import excess
from bftkit.errors import Rejected

K = TypeVar("K")
V = TypeVar("V")
T = TypeVar("T")

FIRST_PAGE, MAX_PAGE = 4, 512
"""Initial and maximum number of keys fetched per page.

Pages start small so that short scans stay cheap.
"""

_LENGTH = ValueCodec(int, "the length of a table")
_NO_ROWS = _LENGTH.encode(0)


class Scan(TypedDict, total=False):
    """The options of `Table.items`, `keys` and `values`.

    Passing None is the same as omitting an option.
    """

    start: Any
    """Inclusive lower bound.

    With tuple keys, `start` and `stop` may be partial tuples.
    """
    stop: Any
    """Exclusive upper bound."""
    prefix: Any
    """Required key prefix: the start of a string or bytes key, or the leading elements of a tuple key."""
    reverse: bool
    """Whether to iterate in descending key order."""
    limit: int | None
    """Maximum number of rows to return."""


class Table(MutableMapping[K, V]):
    """A sorted mapping of any size, used as a field of a `Replicated` class.

    A table starts empty.

    ::

        class Bank(Replicated):
            accounts: Table[str, Account]

            @command
            def deposit(self, name: str, amount: int) -> None:
                self.accounts[name].balance += amount

    Keys are `str`, `bytes`, `int`, `UUID`, or tuples of them; a key of another type raises TypeError. Rows have any
    type that a field may have. They are stored in the node's database, and an operation loads only the rows that it
    uses. The library creates the table from the annotation; do not call the constructor.

    An assignment stores a copy, and raises TypeError if the value has the wrong type. A row that a command has read is
    stored again when the command returns, so it can be changed in place. A scan sees the changes that are made while it
    runs.

    Args:
        state: The application state that stores the rows.
        field: The stored field name.
        keys: The key codec.
        rows: The value codec.
    """

    __slots__ = ("_field", "_keys", "_length", "_rows", "_state")

    def __init__(self, state: ObjectState, field: str, keys: KeyCodec, rows: ValueCodec) -> None:
        self._state = state
        self._field = field
        self._keys = keys
        self._rows = rows
        self._length = field_key(field)

    @overload
    def get(self, key: K, /) -> V | None: ...
    @overload
    def get(self, key: K, default: V, /) -> V: ...
    @overload
    def get(self, key: K, default: T, /) -> V | T: ...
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
        value = self._state.load(self._keys.encode(key), self._rows)
        return default if value is MISSING else value

    def __getitem__(self, key: K) -> V:
        value: V = self.get(key, MISSING)
        if value is MISSING:
            raise KeyError(key)
        return value

    def __contains__(self, key: object) -> bool:
        if self._state.thread != get_ident():
            return self._state.run_outside(self.__contains__, key)
        return self._state.read(self._keys.encode(key)) is not None

    def __setitem__(self, key: K, value: V) -> None:
        if self._state.thread != get_ident():
            self._state.run_outside(self.__setitem__, key, value)
            return
        row = self._keys.encode(key)
        if len(row) > self._state.limits.max_key_bytes and self._field not in self._state.absent_fields:
            raise Rejected(excess(f"a key of {self._field}", len(row), self._state.limits, "max_key_bytes"))
        if self._state.store(row, self._rows, value):
            self._state.store(self._length, _LENGTH, len(self) + 1, _NO_ROWS)

    def __delitem__(self, key: K) -> None:
        if self._state.thread != get_ident():
            self._state.run_outside(self.__delitem__, key)
        elif self._state.delete(self._keys.encode(key)):
            self._state.store(self._length, _LENGTH, len(self) - 1, _NO_ROWS)
        else:
            raise KeyError(key)

    def __len__(self) -> int:
        if self._state.thread != get_ident():
            return self._state.run_outside(self.__len__)
        length: int = self._state.load(self._length, _LENGTH, _NO_ROWS)
        return length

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
        return self._scan({})

    def __reversed__(self) -> Iterator[K]:
        return self._scan({"reverse": True})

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
        return self._scan(scan) if scan else KeysView(self)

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
        return self._scan(scan, self.__getitem__) if scan else _Values(self)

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
        return self._scan(scan, lambda key: (key, self[key])) if scan else _Items(self)

    def _scan(self, scan: Scan, result: Callable[[K], Any] = lambda key: key) -> Iterator[Any]:
        if unknown := [name for name in scan if name not in Scan.__optional_keys__]:
            raise TypeError(f"unknown scan option: {unknown[0]}; expected start, stop, prefix, reverse or limit")
        limit = scan.get("limit")
        if limit is not None and operator.index(limit) < 0:
            raise ValueError(f"scan limit must not be negative, got {limit}")
        bounds = self._keys.bounds(scan.get("start"), scan.get("stop"), scan.get("prefix"))
        return _Cursor(self._state, bounds, sys.maxsize if limit is None else limit, scan.get("reverse", False), result)

    def __repr__(self) -> str:
        return f"<Table {self._field}>"


class _Items(ItemsView[K, V]):
    _mapping: Table[K, V]

    def __iter__(self) -> Iterator[tuple[K, V]]:
        return self._mapping.items(limit=None)


class _Values(ValuesView[V]):
    _mapping: Table[Any, V]

    def __iter__(self) -> Iterator[V]:
        return self._mapping.values(limit=None)


class _Cursor(Iterator[Any]):
    """Iterates over a key range, yielding `result(key)` for each key.

    A key and its row are read atomically. Outside a transaction, a command could otherwise delete the row in between.
    """

    def __init__(
        self, state: ObjectState, bounds: tuple[bytes, bytes], limit: int, reverse: bool, result: Callable[[Any], Any]
    ) -> None:
        self._state = state
        self._start, self._stop = bounds
        self._limit, self._reverse, self._result = limit, reverse, result
        self._page: deque[bytes] = deque()
        self._page_size = 0
        self._key_changes = -1
        """The value of `Rows.key_changes` when the current page was fetched."""

    def __next__(self) -> Any:
        state = self._state
        if state.thread != get_ident():
            return state.run_outside(self.__next__)
        if self._key_changes != state.rows.key_changes:
            self._key_changes, self._page_size = state.rows.key_changes, FIRST_PAGE
            self._page.clear()
        if not self._page and self._page_size and self._limit:
            wanted = min(self._page_size, self._limit)
            self._page += state.keys(self._start, self._stop, wanted, self._reverse)
            self._page_size = min(2 * self._page_size, MAX_PAGE) if len(self._page) == wanted else 0
        if not self._page:
            self._limit = 0
            raise StopIteration
        key, self._limit = self._page.popleft(), self._limit - 1
        state.require_row(key)
        self._start, self._stop = (self._start, key) if self._reverse else (key + b"\x00", self._stop)
        return self._result(decode_key(key)[1])
