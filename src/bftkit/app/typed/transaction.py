"""Run each call to a typed class as an atomic transaction on its rows.

A command works on copies. Assigned values are encoded immediately. Values that the command reads are encoded again when
it returns, so they may be modified in place. No object survives between commands, so a freshly restarted replica
behaves exactly like a long-running one.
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
"""Name of the attribute in which each `Replicated` instance stores its `ObjectState`."""

LARGE_FIELD_BYTES = 16_384
"""Size in bytes above which a plain field triggers a warning.

Large fields are slow, because every command that accesses one decodes and encodes the whole value.
"""

DATABASE_CALLS = 20
"""Upper bound on the stack frames used by a database read."""

MISSING: Any = object()
"""Sentinel for a row that does not exist."""

ReportLargeField = Callable[[str, int], None]
"""Callback that receives the name and size in bytes of an oversized field, once per field."""

_Opened = tuple[Any, ValueCodec, bytes | None]
"""A decoded value, its codec, and its encoded default (None for a table row)."""
_NOTHING_READ = b"", None


class ObjectState:
    """The rows of one `Replicated` instance, and the transaction in progress.

    Only the thread that is running the transaction may call the row access methods.
    """

    def __init__(self) -> None:
        self.rows: Rows = Rows()
        self.initial: dict[bytes, bytes | None] | None = None
        """The instance's rows at the time it was passed to a node, or None if no node has received it yet."""
        self.report_large_field: ReportLargeField = lambda field, size: None
        self.limits: Limits = Limits()
        """The limits of the current or most recent command."""
        self.restricted: dict[ValueCodec, tuple[ValueCodec, bytes | None]] = {}
        """The codec and default to write with, for each field whose type is newer than the active schema.

        The keys are the fields' own codecs.
        """
        self.absent_fields: dict[str, bool] = {}
        """The fields absent from the active schema, mapped to True if retired and False if new.

        No size limit applies to them: a write that is never stored must not fail where the old program succeeds.
        """
        self.thread: int | None = None
        """Identifier of the thread that is running the current transaction, if any."""
        self._may_write = False
        self._opened: dict[bytes, _Opened] = {}
        """Decoded values that the transaction has read and may modify in place, by key."""
        self._written: dict[bytes, bytes | None] = {}
        self._indexed: list[tuple[bytes, bool]] = []
        """Undo log of added (True) and removed (False) keys.

        The index is updated eagerly so that scans see the changes.
        """
        self._last_read: tuple[bytes, bytes | None] = _NOTHING_READ
        self._reported: set[bytes] = set()
        self._large: dict[bytes, int] = {}
        """Sizes of large fields that have not been reported yet."""

    def run(self, function: Callable[..., R], *arguments: Any, may_write: bool, keeps_objects: bool = False) -> R:
        """Run `function` in the current transaction, starting a new transaction if necessary.

        If `keeps_objects` is true, the next transaction saves any in-place changes to the values that were read.

        Raises:
            StateFailure: A database error occurred, even if `function` caught it.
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
            # Report after the call: deep in a recursion, reporting could overflow the stack on this replica only.
            while self._large:
                key = next(iter(self._large))
                self.report_large_field(shown_key(key), self._large.pop(key))
            return result

    def run_outside(self, function: Callable[..., R], *arguments: Any) -> R:
        """Run a function that accesses the state from outside a command or query.

        Writes are allowed until the instance is given to a node, as in `__init__` or a test. After that, the function
        can only read copies.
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
        """Discard writes to fields outside the active schema, to match members that still run the old program."""
        for key in list(self._written):
            if (field := decode_key(key)[0]) in self.absent_fields:
                if self.absent_fields[field]:
                    raise RuntimeError(f"cannot write to field {field}: it is retired")
                del self._written[key]
                self.rows.index(key, False)

    def _undo(self) -> None:
        for key, is_added in reversed(self._indexed):
            self.rows.index(key, not is_added)
        self._written, self._indexed = {}, []

    # -- within a call ----------------------------------------------------------------------------

    def read(self, key: bytes) -> bytes | None:
        """Return a row's encoded value, or None.

        In-place changes by the current call are not yet included.
        """
        if key in self._written:
            return self._written[key]
        if key != self._last_read[0]:
            self._last_read = key, self._from_database(self.rows.get, key)
        return self._last_read[1]

    def keys(self, start: bytes, stop: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Return the row keys in a range, in order (see `Rows.keys`)."""
        return self._from_database(self.rows.keys, start, stop, limit, reverse)

    def _from_database(self, function: Callable[..., R], *arguments: Any) -> R:
        # A warm cache needs fewer frames. Probe the worst case so that all replicas overflow at the same point.
        nest(DATABASE_CALLS)
        try:
            return function(*arguments)
        except BftkitError as error:
            self.fail(error)

    def fail(self, error: BftkitError) -> NoReturn:
        """Abort the call because this replica's state is unusable.

        All later calls fail too.
        """
        raise StateFailure(self.rows.fail(error))

    def require_row(self, key: bytes) -> None:
        """Mark the state as damaged if a key returned by `keys` has no row."""
        if self.read(key) is None:
            self.fail(StateDamaged("the key index refers to a missing row"))

    def load(self, key: bytes, codec: ValueCodec, default: bytes | None = None) -> Any:
        """Return a row's decoded value, or `MISSING` if it has neither a value nor a default.

        Within a command, repeated loads of a mutable value return the same object.
        """
        opened = self._opened.get(key)
        if opened is not None:
            return opened[0]
        data = self.read(key) or default
        if data is None:
            return MISSING
        try:
            value = codec.decode(data)
        except msgspec.DecodeError as error:
            # The bytes have passed their checksum, so the application's own code fails identically on every member.
            if (raised := codec.user_error(error)) is not None:
                raise raised from None
            self.fail(ConfigurationError(f"another program has written {shown_key(key)}: {error}"))
        # Queries do not cache table rows, because they may read more rows than fit in memory.
        if default is not None or (codec.is_mutable and self._may_write):
            self._opened[key] = value, codec, default
        return value

    def store(self, key: bytes, codec: ValueCodec, value: Any, default: bytes | None = None) -> bool:
        """Store a copy of a value and return whether the row is new.

        Raises:
            TypeError: The value has the wrong type.
        """
        self._require_writable()
        if codec in self.restricted:
            codec, default = self.restricted[codec]
        data = codec.encode(value)
        # After `row = table[key]` and `table[key] = row`, later changes to `row` are still saved.
        if key in self._opened and self._opened[key][0] is not value:
            del self._opened[key]
        return self._write(key, data, default)

    def delete(self, key: bytes) -> bool:
        """Delete a row and return whether it existed."""
        self._require_writable()
        self._opened.pop(key, None)
        return self._write(key, None, None)

    def _write(self, key: bytes, data: bytes | None, default: bytes | None) -> bool:
        """Write a row and return whether it was created or deleted.

        A field equal to its default has no row.
        """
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
            raise RuntimeError("the state is read-only outside a command that the cluster has ordered")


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
