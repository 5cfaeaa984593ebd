"""Idempotency keys, which ensure that only a caller's first call with a given key is executed.

A session deduplicates commands only for the lifetime of one client. Keys are stored in the replicated state, so a
request can also be retried through another gateway or after a restart (decision 0078).
"""

from collections.abc import Callable
from enum import IntEnum
from hashlib import sha256

import msgspec

from bftkit.app.execution.blocks import block
from bftkit.app.execution.context import caller
from bftkit.app.execution.requests import CommandFailure, Result
from bftkit.app.execution.user_code import failure_of, is_local
from bftkit.app.typed.keys import KeyCodec, field_key
from bftkit.app.typed.table import Table
from bftkit.app.typed.timers import LIBRARY_FIELDS
from bftkit.app.typed.transaction import ObjectState
from bftkit.app.typed.values import ValueCodec
from bftkit.core.bounds import Number, Payload
from bftkit.core.ids import DECODE_ERRORS

REPEAT_MS = 3_600_000
"""The deduplication window, in milliseconds.

A retry that is sent within this time of the first call is not executed again.
"""
DELAY_MS = 600_000
"""Maximum delay between sending and ordering a call.

Later calls are refused, because their key may have expired.
"""
AHEAD_MS = 7 * 86_400_000
"""Maximum lead of the sender's clock over the agreed time that counts towards an idempotency key's lifetime.

A lead is allowed because a Byzantine member can hold back the agreed time in an idle group.
"""

KEPT_RESULT_BYTES = 65_536
"""Maximum size of a result that is stored for retries."""
ROW_BYTES = 256
"""Bytes charged for each idempotency key in addition to its result."""
CALLER_BYTES, TOTAL_BYTES = 32 << 20, 256 << 20
"""Storage quotas for idempotency keys, per caller and in total.

Keys are never evicted early, so new keys are refused while a quota is full.
"""
REMOVED_PER_CALL = 4
"""Number of expired idempotency keys that each keyed call removes.

Cleanup thus outpaces insertion without needing a timer.
"""

_TAG = LIBRARY_FIELDS + "once"
_BEGINNING = b"\x94" + msgspec.msgpack.encode(_TAG)


class KeyedCall(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=_TAG):
    """A call with an idempotency key.

    Its tag cannot collide with an application's method name.
    """

    key: Payload
    sent_ms: Number
    """The sender's wall clock, in milliseconds since 1970."""
    call: Payload


class KeyState(IntEnum):
    """How a call with an idempotency key was handled."""

    EXECUTED = 0
    REPEATED = 1
    REUSED = 2
    """The idempotency key was already used with a different method or different arguments."""
    NO_ROOM = 3
    LATE = 4


class KeyedOutcome(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The result of a keyed call.

    If the first execution raises, the exception propagates instead.
    """

    state: KeyState
    height: Number = 0
    """The height at which the call was executed."""
    result: Result | None = None
    """The call's result, or None if the call was refused or the result was too large to store."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    client: bytes
    digest: bytes
    """SHA-256 of the encoded call."""
    until_ms: int
    height: int
    result: bytes | CommandFailure | None


_encode = msgspec.msgpack.Encoder().encode
_decode_call = msgspec.msgpack.Decoder(KeyedCall).decode
decode_outcome: Callable[[bytes], KeyedOutcome] = msgspec.msgpack.Decoder(KeyedOutcome).decode

KEYS_TABLE, _QUEUE, _USED, _TOTAL = (
    LIBRARY_FIELDS + name for name in ("keys", "keys_by_time", "keys_of", "keys_bytes")
)
_NUMBER = ValueCodec(int, _TOTAL)
_ROW = ValueCodec(_Row, KEYS_TABLE)
_BY_NAME = KEYS_TABLE, KeyCodec(KEYS_TABLE, bytes, KEYS_TABLE), _ROW
_BY_TIME = _QUEUE, KeyCodec(_QUEUE, tuple[int, bytes], _QUEUE), _NUMBER
_BY_CALLER = _USED, KeyCodec(_USED, bytes, _USED), _NUMBER
_ZERO = _NUMBER.encode(0)


def keyed_call_in(command: bytes) -> KeyedCall | None:
    """Decode a command as a `KeyedCall`, or return None if the command has no idempotency key."""
    if not command.startswith(_BEGINNING):
        return None
    try:
        return _decode_call(command)
    except DECODE_ERRORS:
        return None


class IdempotencyKeys:
    """The idempotency keys stored in an application's state."""

    def __init__(self, state: ObjectState) -> None:
        self._state = state
        self._rows: Table[bytes, _Row] = Table(state, *_BY_NAME)
        self._by_time: Table[tuple[int, bytes], int] = Table(state, *_BY_TIME)
        self._used: Table[bytes, int] = Table(state, *_BY_CALLER)

    def knows(self, keyed: KeyedCall) -> bool:
        """Return whether the current caller has already used the call's idempotency key."""
        return self._state.run(self._rows.__contains__, _name_of(keyed), may_write=False)

    def apply(self, keyed: KeyedCall, execute: Callable[[], bytes]) -> bytes:
        """Call `execute` if the idempotency key is new, and return the encoded `KeyedOutcome`.

        Exceptions from `execute` propagate.
        """
        # Store the key first: if that exceeds a limit, the command must not run.
        run, name = self._state.run, _name_of(keyed)
        if (outcome := run(self._claim, name, keyed, may_write=True)) is not None:
            return _encode(outcome)
        try:
            result = execute()
        except Exception as error:
            # Store failures too, so that a delayed retry cannot succeed after the caller has seen a rejection.
            if not is_local(error):
                run(self._keep, name, failure_of(error), may_write=True)
            raise
        run(self._keep, name, result, may_write=True)
        return _encode(KeyedOutcome(KeyState.EXECUTED, block().height, result))

    def insert(self, name: bytes, encoded: bytes) -> None:
        """Store an imported row in the current transaction.

        If merged groups have the same idempotency key, the row that expires last is kept. It refuses the other call.

        Raises:
            DECODE_ERRORS: The row is malformed.
        """
        row: _Row = _ROW.decode(encoded)
        if (present := self._rows.get(name)) is not None:
            if present.until_ms >= row.until_ms:
                return
            self._remove(name)
        self._rows[name] = row
        self._by_time[row.until_ms, name] = 0
        self._count(row.client, ROW_BYTES + (0 if row.result is None else len(row.result)))

    def _claim(self, name: bytes, keyed: KeyedCall) -> KeyedOutcome | None:
        """Try to claim the call's idempotency key.

        Returns:
            None if the key was stored and the call should run, or else the outcome to report.
        """
        header, client, digest = block(), caller(), sha256(keyed.call).digest()
        for until_ms, expired in list(self._by_time.keys(limit=REMOVED_PER_CALL)):
            if until_ms <= header.time_ms:
                self._remove(expired)
        row = self._rows.get(name)
        if row is not None and row.until_ms > header.time_ms:
            if row.digest != digest:
                return KeyedOutcome(KeyState.REUSED)
            return KeyedOutcome(KeyState.REPEATED, row.height, row.result)
        if row is not None:
            self._remove(name)
        if header.time_ms >= keyed.sent_ms + DELAY_MS:
            return KeyedOutcome(KeyState.LATE)
        if self._used.get(client, 0) >= CALLER_BYTES or self._total() >= TOTAL_BYTES:
            return KeyedOutcome(KeyState.NO_ROOM)
        until_ms = min(max(header.time_ms, keyed.sent_ms), header.time_ms + AHEAD_MS) + REPEAT_MS + DELAY_MS
        self._rows[name] = _Row(client, digest, until_ms, header.height, None)
        self._by_time[until_ms, name] = 0
        self._count(client, ROW_BYTES)
        return None

    def _keep(self, name: bytes, result: bytes | CommandFailure) -> None:
        if len(result) <= min(KEPT_RESULT_BYTES, self._state.limits.max_row_bytes - ROW_BYTES):
            self._rows[name] = msgspec.structs.replace(self._rows[name], result=result)
            self._count(caller(), len(result))

    def _remove(self, name: bytes) -> None:
        row = self._rows[name]
        del self._rows[name], self._by_time[row.until_ms, name]
        self._count(row.client, -ROW_BYTES - (0 if row.result is None else len(row.result)))

    def _total(self) -> int:
        total: int = self._state.load(field_key(_TOTAL), _NUMBER, _ZERO)
        return total

    def _count(self, client: bytes, more: int) -> None:
        self._state.store(field_key(_TOTAL), _NUMBER, self._total() + more, _ZERO)
        if used := self._used.get(client, 0) + more:
            self._used[client] = used
        else:
            del self._used[client]


def _name_of(keyed: KeyedCall) -> bytes:
    return sha256(caller() + keyed.key).digest()
