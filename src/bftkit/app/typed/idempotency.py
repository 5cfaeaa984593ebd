"""Commands with an idempotency key: of all calls of one caller with one key, only the first is executed.

A session does this for one client while it runs. A key outlives the client, because the state has a row for it: so a
request may be repeated through another gateway, or after a restart (decision 0078).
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
"""A call that is sent within this time after the first one with its key is not executed again."""
DELAY_MS = 600_000
"""A call that is ordered so long after it was sent is refused: its key might be gone."""
AHEAD_MS = 7 * 86_400_000
"""How far the sender's clock counts beyond the agreed time, which a Byzantine origin can hold back in an idle group."""

KEPT_RESULT_BYTES = 65_536
"""A longer result is not kept for repeats."""
ROW_BYTES = 256
"""What a key counts beside its result."""
CALLER_BYTES, TOTAL_BYTES = 32 << 20, 256 << 20
"""From here on, new keys of one caller, or of all, are refused. No key leaves early."""
REMOVED_PER_CALL = 4
"""Expired keys that each call with a key removes: more than it adds, and without a timer."""

_TAG = LIBRARY_FIELDS + "once"
_BEGINNING = b"\x94" + msgspec.msgpack.encode(_TAG)


class KeyedCall(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=_TAG):
    """A call with an idempotency key. No method of an application has its tag as a name."""

    key: Payload
    sent_ms: Number
    """The sender's wall clock, in milliseconds since 1970."""
    call: Payload


class KeyState(IntEnum):
    """What has become of a call with a key."""

    EXECUTED = 0
    REPEATED = 1
    REUSED = 2
    """The key belongs to another call."""
    NO_ROOM = 3
    LATE = 4


class KeyedOutcome(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What a call with a key returns. If it is executed and raises, it raises."""

    state: KeyState
    height: Number = 0
    """Where the call was executed."""
    result: Result | None = None
    """None if it is too long to keep."""


class _Row(msgspec.Struct, frozen=True, array_like=True):
    client: bytes
    digest: bytes
    """Of the call."""
    until_ms: int
    height: int
    result: bytes | CommandFailure | None


_encode = msgspec.msgpack.Encoder().encode
_decode_call = msgspec.msgpack.Decoder(KeyedCall).decode
decode_outcome: Callable[[bytes], KeyedOutcome] = msgspec.msgpack.Decoder(KeyedOutcome).decode

_ROWS, _QUEUE, _USED, _TOTAL = (LIBRARY_FIELDS + name for name in ("keys", "keys_by_time", "keys_of", "keys_bytes"))
_NUMBER = ValueCodec(int, _TOTAL)
_BY_NAME = _ROWS, KeyCodec(_ROWS, bytes, _ROWS), ValueCodec(_Row, _ROWS)
_BY_TIME = _QUEUE, KeyCodec(_QUEUE, tuple[int, bytes], _QUEUE), _NUMBER
_BY_CALLER = _USED, KeyCodec(_USED, bytes, _USED), _NUMBER
_ZERO = _NUMBER.encode(0)


def keyed_call_in(command: bytes) -> KeyedCall | None:
    """Return the call with a key that a command is, or None."""
    if not command.startswith(_BEGINNING):
        return None
    try:
        return _decode_call(command)
    except DECODE_ERRORS:
        return None


class IdempotencyKeys:
    """The keys in one state."""

    def __init__(self, state: ObjectState) -> None:
        self._state = state
        self._rows: Table[bytes, _Row] = Table(state, *_BY_NAME)
        self._by_time: Table[tuple[int, bytes], int] = Table(state, *_BY_TIME)
        self._used: Table[bytes, int] = Table(state, *_BY_CALLER)

    def knows(self, keyed: KeyedCall) -> bool:
        """Return whether the present caller has used this key."""
        return self._state.run(self._rows.__contains__, _name_of(keyed), may_write=False)

    def apply(self, keyed: KeyedCall, execute: Callable[[], bytes]) -> bytes:
        """Call `execute` unless the key is used; return the encoded `KeyedOutcome`, or raise what that raises."""
        # The key comes first: where limits leave no room for its rows, the command must not run.
        run, name = self._state.run, _name_of(keyed)
        if (outcome := run(self._claim, name, keyed, may_write=True)) is not None:
            return _encode(outcome)
        try:
            result = execute()
        except Exception as error:
            # A caller that has heard of a refusal must not find that a delayed repeat has succeeded.
            if not is_local(error):
                run(self._keep, name, failure_of(error), may_write=True)
            raise
        run(self._keep, name, result, may_write=True)
        return _encode(KeyedOutcome(KeyState.EXECUTED, block().height, result))

    def _claim(self, name: bytes, keyed: KeyedCall) -> KeyedOutcome | None:
        """Store a new key and return None, or return why the call is not executed."""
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
