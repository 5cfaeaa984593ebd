"""Each call of a typed class is a transaction on its rows: all of its changes take effect, or none.

A command works on copies. A value that it assigns is encoded at once. A value that it reads is decoded, and is encoded
again when the command returns, so it may be changed in place. No object lives from one command to the next. So a
replica that has just restarted behaves like one that has run for years.
"""

from collections.abc import Callable
from threading import get_ident
from typing import Any, NoReturn, TypeVar

import msgspec

from bftkit.app.typed.keys import decode_key, shown_key
from bftkit.app.typed.values import ValueCodec
from bftkit.core.epoch import Limits
from bftkit.core.limits import excess
from bftkit.errors import BftkitError, ConfigurationError, Rejected, StateDamaged
from bftkit.protocol.state.rows import Rows, StateFailure

R = TypeVar("R")

STATE = "__bftkit_state__"
"""Attribute of each object of a typed class: its `ObjectState`."""

LARGE_FIELD_BYTES = 16_384
"""A plain field above this size is reported: each command that touches it decodes and encodes all of it."""

DATABASE_CALLS = 20
"""More calls than a read of the database nests."""

MISSING: Any = object()
"""Stands for the value of a row that does not exist."""

ReportLargeField = Callable[[str, int], None]
"""Is called with the name of a field and its size in bytes, once for each field."""

_Opened = tuple[Any, ValueCodec, bytes | None]
"""A value with its codec, and with its default if it is a field."""
_NOTHING_READ = b"", None


class ObjectState:
    """The rows of one object of a typed class, and the call that is using them.

    Only the thread in `thread` may use the methods below `run`.
    """

    def __init__(self) -> None:
        self.rows: Rows = Rows()
        self.initial: dict[bytes, bytes | None] | None = None
        """The rows that the object had when it was given to a node; None before that."""
        self.report_large_field: ReportLargeField = lambda field, size: None
        self.limits: Limits = Limits()
        """Those of the command that runs, or has run last."""
        self.restricted: dict[ValueCodec, tuple[ValueCodec, bytes | None]] = {}
        """By the codec of each field that is newer than the schema in force: the codec and default to write with."""
        self.absent_fields: dict[str, bool] = {}
        """The fields that the schema in force lacks, and whether each is retired. Otherwise it is new.

        No size limit applies to them: a write that is never stored must not fail where the old program succeeds.
        """
        self.thread: int | None = None
        """The thread in which a call runs."""
        self._may_write = False
        self._opened: dict[bytes, _Opened] = {}
        """Values that the call has got and may change in place, by key."""
        self._written: dict[bytes, bytes | None] = {}
        self._indexed: list[tuple[bytes, bool]] = []
        """Keys that the call has added (true) or removed. Its own scans must see them, so `rows` has them already."""
        self._last_read: tuple[bytes, bytes | None] = _NOTHING_READ
        self._reported: set[bytes] = set()
        self._large: dict[bytes, int] = {}
        """Sizes of large fields that are not reported yet."""

    def run(self, function: Callable[..., R], *arguments: Any, may_write: bool, keeps_objects: bool = False) -> R:
        """Call a function as one transaction, or as a part of the one that is running.

        With `keeps_objects`, changes in place of the values that it has read take effect with the next transaction.
        Raises StateFailure after an error of the database, also if the function has caught it.
        """
        rows = self.rows
        with rows.lock:
            if self.thread is not None:
                return function(*arguments)
            self.thread, self._last_read = get_ident(), _NOTHING_READ
            try:
                if self._opened and not keeps_objects:
                    self._save(self._opened)
                    self._opened = {}
                self._may_write = may_write
                result = function(*arguments)
                if may_write and rows.failure is None:
                    self._save({} if keeps_objects else self._opened)
            except BaseException:
                self._undo()
                raise
            finally:
                self.thread = None
                if not keeps_objects:
                    self._opened = {}
                if rows.failure is not None:
                    raise StateFailure(rows.failure)
            # Not within the call: deep in a recursion, a report could fail on the one replica that makes it.
            while self._large:
                key = next(iter(self._large))
                self.report_large_field(shown_key(key), self._large.pop(key))
            return result

    def run_outside(self, function: Callable[..., R], *arguments: Any) -> R:
        """Call a function that uses the state, for code that is no command or query.

        It may change an object that no node has: in `__init__`, or in a test. Otherwise it reads copies.
        """
        is_own = self.initial is None
        try:
            return self.run(function, *arguments, may_write=is_own, keeps_objects=is_own)
        except StateFailure as failure:
            raise failure.error from None

    def _save(self, opened: dict[bytes, _Opened]) -> None:
        for key, (value, codec, default) in opened.items():
            if codec.is_mutable:
                writer, absent = self.restricted.get(codec, (codec, default)) if self.restricted else (codec, default)
                self._write(key, writer.encode(value), absent)
        if self.absent_fields:
            self._drop_absent()
        self.rows.put(self._written)
        self._written, self._indexed, self._last_read = {}, [], _NOTHING_READ

    def _drop_absent(self) -> None:
        """Discard the writes to new fields, which the members with the old program do not make."""
        for key in list(self._written):
            if (field := decode_key(key)[0]) in self.absent_fields:
                if self.absent_fields[field]:
                    raise RuntimeError(f"the field {field} is retired, and cannot be written")
                del self._written[key]
                self.rows.index(key, False)

    def _undo(self) -> None:
        for key, is_added in reversed(self._indexed):
            self.rows.index(key, not is_added)
        self._written, self._indexed = {}, []

    # -- within a call ----------------------------------------------------------------------------

    def read(self, key: bytes) -> bytes | None:
        """Return the encoded value of a row, or None; without the changes in place of this call."""
        if key in self._written:
            return self._written[key]
        if key != self._last_read[0]:
            self._last_read = key, self._from_database(self.rows.get, key)
        return self._last_read[1]

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Return keys in order, see `Rows.keys`."""
        return self._from_database(self.rows.keys, start, stop, limit, reverse)

    def _from_database(self, function: Callable[..., R], *arguments: Any) -> R:
        # A replica with a warm cache nests fewer calls. A recursion must end at the same place on all of them.
        nest(DATABASE_CALLS)
        try:
            return function(*arguments)
        except BftkitError as error:
            self.fail(error)

    def fail(self, error: BftkitError) -> NoReturn:
        """End the call because of an error of this replica's state; no later call succeeds."""
        raise StateFailure(self.rows.fail(error))

    def require_row(self, key: bytes) -> None:
        """Check that a key which `keys` has returned has a row."""
        if self.read(key) is None:
            self.fail(StateDamaged("the index of the keys has one without a row"))

    def load(self, key: bytes, codec: ValueCodec, default: bytes | None = None) -> Any:
        """Return the value of a row, the same object throughout a command; `MISSING` without a row or a default."""
        opened = self._opened.get(key)
        if opened is not None:
            return opened[0]
        data = self.read(key) or default
        if data is None:
            return MISSING
        try:
            value = codec.decode(data)
        except msgspec.DecodeError as error:
            # The bytes have passed their checksum, so the application's own code raises alike on every member.
            if (raised := codec.user_error(error)) is not None:
                raise raised from None
            self.fail(ConfigurationError(f"another program has written {shown_key(key)}: {error}"))
        # A query keeps no rows of tables: it may read more of them than fit into the memory.
        if default is not None or (codec.is_mutable and self._may_write):
            self._opened[key] = value, codec, default
        return value

    def store(self, key: bytes, codec: ValueCodec, value: Any, default: bytes | None = None) -> bool:
        """Store a copy of a value; return whether the row is new. Raises TypeError if the value does not fit."""
        self._require_writable()
        if codec in self.restricted:
            codec, default = self.restricted[codec]
        data = codec.encode(value)
        # After `row = table[key]` and `table[key] = row`, further changes of `row` still count.
        if key in self._opened and self._opened[key][0] is not value:
            del self._opened[key]
        return self._write(key, data, default)

    def delete(self, key: bytes) -> bool:
        """Delete a row; return whether there was one."""
        self._require_writable()
        self._opened.pop(key, None)
        return self._write(key, None, None)

    def _write(self, key: bytes, data: bytes | None, default: bytes | None) -> bool:
        """Set the bytes of a row; return whether that has added or deleted it. A field with its default has no row."""
        size = 0 if data is None else len(data)
        if size > self.limits.max_row_bytes and decode_key(key)[0] not in self.absent_fields:
            what = f"{'a row of' if default is None else 'the field'} {decode_key(key)[0]}"
            raise Rejected(excess(what, size, self.limits, "max_row_bytes"))
        if default is not None and data is not None:
            if size > LARGE_FIELD_BYTES and key not in self._reported:
                self._reported.add(key)
                self._large[key] = size
            data = None if data == default else data
        old = self.read(key)
        if data != old:
            self._written[key] = data
        if (old is None) == (data is None):
            return False
        self._indexed.append((key, old is None))
        self.rows.index(key, old is None)
        return True

    def _require_writable(self) -> None:
        if not self._may_write:
            raise RuntimeError("only a command that the cluster has ordered can change the state")


def large_field_warning(field: str, size: int) -> str:
    """Return what the author of a class is told about a field above `LARGE_FIELD_BYTES`."""
    return (
        f"the field {field} has {size:,} bytes, and each call that touches it decodes all of them: make it a Table, "
        "whose rows are read one by one"
    )


def nest(calls: int) -> None:
    """Raise RecursionError unless so many calls may be nested."""
    if calls:
        nest(calls - 1)
