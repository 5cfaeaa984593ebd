"""Replay records, which make a signed transaction or a call with an idempotency key execute at most once.

A session deduplicates commands only for the lifetime of one client. A record is part of the replicated state, so it
also covers a retry through another gateway or after a restart (decision 0118).

The agreed time is divided into *periods*. The records of a period, and the counters that charge them to a budget, share
a key prefix and are deleted together at the end of the next period. Expiry therefore needs no index, and no client can
delay it.
"""

from collections.abc import Callable
from enum import IntEnum
from hashlib import sha256
from typing import Annotated, NamedTuple

import msgspec

from bftkit.app.execution.blocks import BlockHeader, block, require_time
from bftkit.app.execution.budget import Budget, authority_of
from bftkit.app.execution.context import CommandContext, caller
from bftkit.app.execution.events import current_events
from bftkit.app.execution.requests import Result
from bftkit.app.execution.user_code import failure_of, is_local
from bftkit.app.typed.keys import encode_value, field_key
from bftkit.app.typed.timers import LIBRARY_FIELDS
from bftkit.app.typed.transaction import ObjectState
from bftkit.core.batch import MAX_TIME_MS, TimeMs
from bftkit.core.bounds import Digest, Number, Payload
from bftkit.core.ids import DECODE_ERRORS

REPEAT_MS = 3_600_000
"""How long a sender may retry a keyed call, and the longest lifetime that a wallet should give to a transaction."""
SKEW_MS = 600_000
"""Maximum difference between the sender's clock when it sends a keyed call and the agreed time of the call's block."""
PERIOD_MS = REPEAT_MS + 2 * SKEW_MS
"""The length of a period, and thus the minimum lifetime of a record."""

KEPT_RESULT_BYTES = 65_536
"""Maximum size of a result that is stored for retries."""
RECORD_BYTES = 256
"""Bytes charged for a record and its counters, in addition to its result."""

RECORDS = LIBRARY_FIELDS + "records."
"""The beginning of the table name of a period's records."""
_USAGE, _PERIODS_ROW = LIBRARY_FIELDS + "usage.", field_key(LIBRARY_FIELDS + "periods")

_encode = msgspec.msgpack.Encoder().encode
_TAG = LIBRARY_FIELDS + "once"
_KEYED = b"\x94" + _encode(_TAG)
_NOT_EXECUTED = b"\xc1"  # no msgpack value, and thus no result of a method, starts with this byte


class ReplayClaim(NamedTuple):
    """A request to execute a call unless its name has a record."""

    caller: bytes
    name: bytes
    """A digest of the caller and its nonce or idempotency key."""
    digest: bytes
    """A digest of the call."""
    valid_ms: range
    """The agreed times at which the call may execute, which span at most one period."""


class KeyedCall(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=_TAG):
    """A call with an idempotency key.

    Its tag cannot collide with an application's method name.
    """

    key: Payload
    sent_ms: Number
    """The sender's wall clock, in milliseconds since 1970."""
    call: Payload

    def claim(self) -> ReplayClaim:
        """Return the current caller's claim to the key."""
        client, valid_ms = caller(), range(self.sent_ms - SKEW_MS, self.sent_ms + SKEW_MS)
        return ReplayClaim(client, sha256(b"key" + client + self.key).digest(), sha256(self.call).digest(), valid_ms)


class ClaimState(IntEnum):
    """How a transaction or a keyed call was handled."""

    EXECUTED = 0
    REPEATED = 1
    REUSED = 2
    """The nonce or idempotency key was already used for a different call."""
    NO_ROOM = 3
    LATE = 4
    EARLY = 5


class ClaimOutcome(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The outcome of a transaction or a keyed call.

    The first execution returns or raises like an ordinary call. In all other cases, the result is the encoded outcome.
    """

    state: ClaimState
    height: Number = 0
    """The height at which the call was executed."""
    result: Result | None = None
    """The call's result, or None if the call was refused or the result was too large to store."""

    def encode(self) -> bytes:
        """Return the result of a call that was not executed."""
        return _NOT_EXECUTED + _encode(self)


class _Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    digest: Digest
    time_ms: TimeMs
    height: Number
    result: Result | None


TOO_EARLY = ClaimOutcome(ClaimState.EARLY).encode()
"""The result of a call whose block has an agreed time far behind the sender's clock."""

_decode_call = msgspec.msgpack.Decoder(KeyedCall).decode
_decode_outcome = msgspec.msgpack.Decoder(ClaimOutcome).decode
_Periods = Annotated[list[Number], msgspec.Meta(max_length=MAX_TIME_MS // PERIOD_MS + 1)]
_decode_periods = msgspec.msgpack.Decoder(_Periods).decode
_decode_record = msgspec.msgpack.Decoder(_Record).decode


def keyed_call_in(command: bytes) -> KeyedCall | None:
    """Decode a command as a `KeyedCall`, or return None if the command has no idempotency key."""
    if not command.startswith(_KEYED):
        return None
    try:
        return _decode_call(command)
    except DECODE_ERRORS:
        return None


def decode_outcome(result: bytes, height: int = 0) -> ClaimOutcome:
    """Interpret the result that a call returned at `height`."""
    if result.startswith(_NOT_EXECUTED):
        return _decode_outcome(result[1:])
    return ClaimOutcome(ClaimState.EXECUTED, height, result)


class ReplayRecords:
    """The replay records in an application's state.

    The rows are written together at the end of each block, so neither a rollback nor `max_row_bytes` can lose a record.
    """

    def __init__(self, state: ObjectState) -> None:
        self._state, self._rows = state, state.rows
        self._periods: list[int] = []
        """The periods that have records, in ascending order: at most two, unless a restore has reset the time."""
        self._generation: int | None = None
        self._new: dict[bytes, bytes] = {}
        """The current block's encoded records, by name."""
        self._usage: dict[bytes, int] = {}
        """The counters that the current block has used, by row key."""
        self._counters: dict[tuple[str, bytes | None, bytes], list[bytes]] = {}
        """The keys in `_usage` for each holder, session key and caller."""

    def find(self, claim: ReplayClaim) -> ClaimOutcome | None:
        """Return the outcome for a claim whose name has a record, or None if the name is unused."""
        return self._state.run(self._find, claim, may_write=False)

    def apply(
        self, claim: ReplayClaim, relay: CommandContext, admit: Callable[[], None] | None, execute: Callable[[], bytes]
    ) -> bytes:
        """Execute a call at most once, and return its result or an encoded `ClaimOutcome`.

        Args:
            claim: Identifies the call.
            relay: The context of the session that carries the call, whose budget pays for the record.
            admit: Runs before a new call. If it raises, the call leaves no record.
            execute: Runs the call. Its exception is recorded, so that a retry cannot succeed after a rejection.
        """
        require_time(relay.limits)
        header = block()
        counters = self._state.run(self._prepare, claim, relay, header.time_ms, may_write=False)
        if isinstance(counters, ClaimOutcome):
            return counters.encode()
        if (events := current_events.get()) is not None:
            events.require_room()
        if admit is not None:
            admit()
        try:
            result = execute()
        except Exception as error:
            if not is_local(error):
                self._record(claim, header, counters, failure_of(error))
            raise
        self._record(claim, header, counters, result)
        return result

    def save(self, time_ms: int) -> None:
        """Write the records and counters of the block that has just been executed."""
        if self._counters:
            if self._new:
                self._state.run(self._put, time_ms // PERIOD_MS, self._new, self._usage, may_write=False)
            self._new, self._usage, self._counters = {}, {}, {}

    def expire(self, time_ms: int) -> None:
        """Delete the records and counters of all periods before the previous period."""
        if self._generation != self._rows.generation:
            self._state.run(self._load, may_write=False)
        while self._periods and self._periods[0] < time_ms // PERIOD_MS - 1:
            self._state.run(self._drop_oldest, may_write=False)

    def insert(self, name: bytes, record: bytes) -> None:
        """Store an imported record, without charging it to any holder of the new cluster.

        If merged groups have used the same name, either record prevents a second execution of both calls.

        Raises:
            DECODE_ERRORS: The record is malformed.
        """
        self._load()
        self._put(_decode_record(record).time_ms // PERIOD_MS, {name: record}, {})

    def _load(self) -> None:
        if self._generation != self._rows.generation:
            data = self._state.read(_PERIODS_ROW)
            self._periods = _decode_periods(data) if data else []
            self._generation = self._rows.generation
            self._new, self._usage, self._counters = {}, {}, {}

    def _find(self, claim: ReplayClaim) -> ClaimOutcome | None:
        self._load()
        data = self._new.get(claim.name)
        for period in self._periods:
            data = data or self._state.read(_prefix(RECORDS, period) + encode_value(claim.name))
        if data is None:
            return None
        record = _decode_record(data)
        if record.digest != claim.digest:
            return ClaimOutcome(ClaimState.REUSED)
        return ClaimOutcome(ClaimState.REPEATED, record.height, record.result)

    def _prepare(self, claim: ReplayClaim, relay: CommandContext, time_ms: int) -> ClaimOutcome | list[bytes]:
        """Return the keys of the counters to charge for a new call, or the outcome if the call must not run."""
        if (earlier := self._find(claim)) is not None:
            return earlier
        if time_ms >= claim.valid_ms.stop:
            return ClaimOutcome(ClaimState.LATE)
        if time_ms < claim.valid_ms.start:
            return ClaimOutcome(ClaimState.EARLY)
        if (counters := self._counters.get(payer := (relay.holder, relay.client, claim.caller))) is None:
            counters = self._counters[payer] = self._read_counters(claim, relay, time_ms // PERIOD_MS)
        # The dynamic threshold of `Budget`, extended to session keys and signers: each owner may use only as much as
        # the enclosing owners have left. Two periods share the budget.
        if sum(map(self._usage.__getitem__, counters)) >= Budget.of(relay.limits).records // 2:
            return ClaimOutcome(ClaimState.NO_ROOM)
        return counters

    def _read_counters(self, claim: ReplayClaim, relay: CommandContext, period: int) -> list[bytes]:
        owners = [authority_of(relay.holder).encode(), relay.holder.encode(), relay.client or b""]
        if claim.caller != relay.client:
            owners.append(claim.caller)
        keys, path = [], bytes(20)
        for owner in owners:
            path = sha256(path + owner).digest()[:20]
            keys.append(key := _prefix(_USAGE, period) + encode_value(path))
            if key not in self._usage:
                self._usage[key] = int.from_bytes(self._state.read(key) or b"")
        return keys

    def _record(self, claim: ReplayClaim, header: BlockHeader, counters: list[bytes], result: Result) -> None:
        is_kept = len(result) <= min(KEPT_RESULT_BYTES, self._state.limits.max_result_bytes - RECORD_BYTES)
        size = RECORD_BYTES + (len(result) if is_kept else 0)
        self._new[claim.name] = _encode(
            _Record(claim.digest, header.time_ms, header.height, result if is_kept else None)
        )
        for key in counters:
            self._usage[key] += size

    def _put(self, period: int, records: dict[bytes, bytes], usage: dict[bytes, int]) -> None:
        prefix = _prefix(RECORDS, period)
        rows = {prefix + encode_value(name): record for name, record in records.items()}
        rows |= {key: used.to_bytes(8) for key, used in usage.items() if used}  # a refused signer gets no row
        if period not in self._periods:
            self._periods = sorted([*self._periods, period])
            rows[_PERIODS_ROW] = _encode(self._periods)
        self._rows.put(rows)

    def _drop_oldest(self) -> None:
        oldest = self._periods.pop(0)
        remaining = _encode(self._periods) if self._periods else None
        self._rows.put({_PERIODS_ROW: remaining}, [_prefix(RECORDS, oldest), _prefix(_USAGE, oldest)])


def _prefix(table: str, period: int) -> bytes:
    return f"{table}{period}\0".encode()
