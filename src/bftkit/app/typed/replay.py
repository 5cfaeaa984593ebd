"""Replay records, which make a signed transaction or a call with an idempotency key execute at most once.

A session deduplicates commands only for the lifetime of one client. A record is part of the replicated state, so it
also covers a retry through another gateway or after a restart (decision 0118).

The agreed time is divided into *periods*. The records of a period, and the counters that charge them to a budget, share
a key prefix and are deleted together at the end of the next period. Expiry therefore reads no record, and no client can
delay it. The prefix names the time of the deletion, so a change of `Limits.replay_s` affects only later records.

Names are random, so a table sorted by name would read and rewrite a database page for every call. A period instead
stores its records in small, consecutive *runs*, and finds a name's run with an index in memory (decision 0125).
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import IntEnum
from functools import lru_cache
from hashlib import sha256
from secrets import token_bytes
from struct import Struct
from typing import Annotated

import msgspec

from bftkit.app.execution.blocks import BlockHeader, block, note_block_use, require_time
from bftkit.app.execution.budget import authority_of
from bftkit.app.execution.context import CommandContext
from bftkit.app.execution.events import current_events
from bftkit.app.execution.requests import Result
from bftkit.app.execution.user_code import failure_of, is_local
from bftkit.app.typed.keys import after_prefix, decode_key, encode_bytes, encode_value, field_key
from bftkit.app.typed.timers import LIBRARY_FIELDS
from bftkit.app.typed.transaction import ObjectState
from bftkit.core.batch import MAX_TIME_MS
from bftkit.core.bounds import Digest, Number, Payload
from bftkit.core.epoch import Limits
from bftkit.core.ids import DECODE_ERRORS, DIGEST_BYTES
from bftkit.errors import Rejected, StorageError
from bftkit.protocol.error_codes import ErrorCode, rejection

SKEW_MS = 600_000
"""Maximum difference between the sender's clock when it sends a keyed call and the agreed time of the call's block."""

KEPT_RESULT_BYTES = 65_536
"""Maximum size of a result that is stored for retries."""
RECORD_BYTES = 256
"""Bytes charged for a record and its counters, in addition to its result."""

RECORDS = LIBRARY_FIELDS + "records."
"""The beginning of the table name of a period's records."""
_USAGE, _PERIODS_ROW = LIBRARY_FIELDS + "usage.", field_key(LIBRARY_FIELDS + "periods")
_RUNS = LIBRARY_FIELDS + "runs."

RUN_RECORDS = 256
"""Number of records in a full run."""
_FINGERPRINT_BYTES = 8
"""Length of the part of a name by which the index finds its run."""
_FULL_RUN = Struct(f"{_FINGERPRINT_BYTES}s" * RUN_RECORDS)
_BUCKETS, _ENTRY, _HIGH_BITS = 1 << 14, Struct("<iI"), Struct("<i")
_SALT = token_bytes(16)
"""A secret of this process, which keeps clients from filling one bucket of the index. No result depends on it."""

_encode = msgspec.msgpack.Encoder().encode
_TAG = LIBRARY_FIELDS + "once"
KEYED_CALL: bytes = b"\x94" + _encode(_TAG)
"""The bytes with which an encoded `KeyedCall` starts."""
_NOT_EXECUTED = b"\xc1"  # no msgpack value, and thus no result of a method, starts with this byte


def period_ms(limits: Limits) -> int:
    """Return the length of a period, which is the minimum lifetime of a record."""
    return 1_000 * limits.replay_s + 2 * SKEW_MS


class ReplayClaim(msgspec.Struct, frozen=True, gc=False):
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

    def claim(self, client: bytes) -> ReplayClaim:
        """Return a caller's claim to the key."""
        name = sha256(b"key" + client + self.key).digest()
        valid_ms = range(self.sent_ms - SKEW_MS, self.sent_ms + SKEW_MS)
        return ReplayClaim(client, name, sha256(self.call).digest(), valid_ms)


class ClaimState(IntEnum):
    """How a transaction or a keyed call was handled."""

    EXECUTED = 0
    REPEATED = 1
    REUSED = 2
    """The nonce or idempotency key was already used for a different call."""
    NO_ROOM = 3
    LATE = 4
    EARLY = 5


SKIP_CODES = {
    ClaimState.REPEATED: ErrorCode.REPEATED,
    ClaimState.REUSED: ErrorCode.NONCE_REUSED,
    ClaimState.NO_ROOM: ErrorCode.TOO_MANY_CALLS,
    ClaimState.LATE: ErrorCode.EXPIRED,
    ClaimState.EARLY: ErrorCode.NOT_VALID_YET,
}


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

    def error(self) -> Rejected:
        """Return the reason why the call was not executed."""
        heights = [self.height] if self.state is ClaimState.REPEATED else []
        return rejection(SKIP_CODES[self.state], *heights)


class _Record(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    digest: Digest
    expires_ms: Number
    height: Number
    result: Result | None


class _Counter(msgspec.Struct, gc=False):
    used: int
    """The bytes that are charged to one owner in the current period."""


TOO_EARLY = ClaimOutcome(ClaimState.EARLY).encode()
"""The result of a call whose block has an agreed time far behind the sender's clock."""

_decode_call = msgspec.msgpack.Decoder(KeyedCall).decode
_decode_outcome = msgspec.msgpack.Decoder(ClaimOutcome).decode
_Periods = Annotated[list[Number], msgspec.Meta(max_length=MAX_TIME_MS // SKEW_MS)]
_decode_periods = msgspec.msgpack.Decoder(_Periods).decode
_decode_record = msgspec.msgpack.Decoder(_Record).decode


def keyed_call_in(command: bytes) -> KeyedCall | None:
    """Decode a command as a `KeyedCall`, or return None if the command has no idempotency key."""
    if not command.startswith(KEYED_CALL):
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


class _RunIndex:
    """A hash table from fingerprints to runs, which needs a tenth of the memory of a dictionary.

    The low bits of a fingerprint's hash select a bucket. An entry holds the high 32 bits and the number of the run.
    """

    def __init__(self) -> None:
        self._buckets = defaultdict[int, bytearray](bytearray)

    def add(self, fingerprints: Iterable[bytes], run: int) -> None:
        for fingerprint in fingerprints:
            code = hash(_SALT + fingerprint)
            self._buckets[code % _BUCKETS].extend(_ENTRY.pack(code >> 32, run))

    def candidates(self, fingerprint: bytes) -> list[int]:
        """Return all runs that have the fingerprint, and rarely a run that does not."""
        code = hash(_SALT + fingerprint)
        bucket, high = self._buckets[code % _BUCKETS], _HIGH_BITS.pack(code >> 32)
        runs, at = [], -1
        while (at := bucket.find(high, at + 1)) >= 0:
            if at % _ENTRY.size == 0:
                runs.append(_ENTRY.unpack_from(bucket, at)[1])
        return runs


class _Period:
    """The row keys and the index of one period's records.

    The key of a record is its run followed by its name. A full run has an additional row with its fingerprints, so the
    index can be rebuilt without reading the records.
    """

    def __init__(self, scan: Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]], expires_ms: int) -> None:
        """Build the index from the period's rows, if there are any."""
        self._records, self._runs = _prefix(RECORDS, expires_ms), _prefix(_RUNS, expires_ms)
        self.index = _RunIndex()
        self._run = 0
        """The number of the run that is being filled."""
        for _, full in scan(self._runs, after_prefix(self._runs)):
            self.index.add(_FULL_RUN.unpack(full), self._run)
            self._run += 1
        newest = scan(self.key(self._run, b""), after_prefix(self._records))
        self._fingerprints = [name_in(decode_key(key)[1])[:_FINGERPRINT_BYTES] for key, _ in newest]
        self.index.add(self._fingerprints, self._run)

    def key(self, run: int, name: bytes) -> bytes:
        return self._records + encode_bytes(run.to_bytes(4) + name)

    def extend(self, records: dict[bytes, bytes]) -> dict[bytes, bytes]:
        """Index new records, and return the rows to write."""
        rows, indexed = {}, len(self._fingerprints)
        for name, record in records.items():
            rows[self.key(self._run, name)] = record
            self._fingerprints.append(name[:_FINGERPRINT_BYTES])
            if len(self._fingerprints) == RUN_RECORDS:
                # Sorted, because a restarted replica does not know the order in which the records were added.
                rows[self._runs + encode_value(self._run)] = _FULL_RUN.pack(*sorted(self._fingerprints))
                self.index.add(self._fingerprints[indexed:], self._run)
                self._run, self._fingerprints, indexed = self._run + 1, [], 0
        self.index.add(self._fingerprints[indexed:], self._run)
        return rows


def name_in(key: bytes) -> bytes:
    """Return the name of a record, given its key in a table of `RECORDS`."""
    return key[-DIGEST_BYTES:]


class ReplayRecords:
    """The replay records in an application's state.

    The rows are written together at the end of each block, so neither a rollback nor `max_row_bytes` can lose a record.
    """

    def __init__(self, state: ObjectState) -> None:
        self._state, self._rows = state, state.rows
        self._periods: dict[int, _Period] = {}
        """The periods that have records, by the time of their deletion.

        There are at most two periods, unless the limits have changed or a restore has reset the time.
        """
        self._generation: int | None = None
        self._header = BlockHeader()
        self._expires_ms = 0
        """The time at which the current block's records will be deleted."""
        self._new: dict[bytes, bytes] = {}
        """The current block's encoded records, by name."""
        self._usage: dict[bytes, _Counter] = {}
        """The counters that the current block has used, by row key."""
        self._counters: dict[tuple[str, bytes | None, bytes], list[_Counter]] = {}
        """The counters to charge for each holder, session key and caller."""

    def load(self) -> None:
        """Rebuild the indexes if the state has been replaced, which takes time in proportion to the records."""
        if self._generation != self._rows.generation:
            self._periods, self._new, self._usage, self._counters = {}, {}, {}, {}
            if data := self._read(_PERIODS_ROW):
                self._periods = {each: _Period(self._scan, each) for each in _decode_periods(data)}
            self._generation = self._rows.generation

    def find(self, claim: ReplayClaim) -> ClaimOutcome | None:
        """Return the outcome for a claim whose name has a record, or None if the name is unused."""
        note_block_use()  # a watched query reads no row for an unused name
        self.load()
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
        counters, events = self._prepare(claim, relay), current_events.get()
        if not isinstance(counters, list):
            if events is not None:
                events.skip(failure_of(counters.error()))
            return counters.encode()
        if events is not None:
            events.require_room()
        if admit is not None:
            admit()
        try:
            result = execute()
        except Exception as error:
            if not is_local(error):
                self._record(claim, counters, failure_of(error))
            raise
        self._record(claim, counters, result)
        return result

    def save(self) -> None:
        """Write the records and counters of the block that has just been executed."""
        if self._counters:
            if self._new:
                self._state.run(self._put, self._expires_ms, self._new, self._usage, may_write=False)
            self._new, self._usage, self._counters = {}, {}, {}

    def expire(self, time_ms: int) -> None:
        """Delete the records and counters that have expired at the agreed time."""
        self.load()
        while self._periods and (oldest := min(self._periods)) <= time_ms:
            self._state.run(self._drop, oldest, may_write=False)

    def insert(self, name: bytes, record: bytes) -> None:
        """Store an imported record, without charging it to any holder of the new cluster.

        Raises:
            DECODE_ERRORS: The record is malformed.
        """
        self.load()
        expires_ms = _decode_record(record).expires_ms
        if expires_ms not in self._periods or self._stored(self._periods[expires_ms], name) is None:
            self._put(expires_ms, {name: record}, {})

    def _read(self, key: bytes) -> bytes | None:
        """Read a row without the cost of a transaction, which only application code needs."""
        with self._rows.lock:
            try:
                return self._rows.get(key)
            except StorageError as error:
                self._state.fail(error)

    def _scan(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield a range of rows, releasing the lock in between so that the host program can still read."""
        items = self._rows.application.items(start, stop)
        while True:
            with self._rows.lock:
                try:
                    item = next(items, None)
                except StorageError as error:
                    self._state.fail(error)
            if item is None:
                return
            yield item

    def _stored(self, period: _Period, name: bytes) -> bytes | None:
        for run in period.index.candidates(name[:_FINGERPRINT_BYTES]):
            if (data := self._read(period.key(run, name))) is not None:
                return data
        return None

    def _find(self, claim: ReplayClaim) -> ClaimOutcome | None:
        data = self._new.get(claim.name)
        for period in self._periods.values():
            data = data or self._stored(period, claim.name)
        if data is None:
            return None
        record = _decode_record(data)
        if record.digest != claim.digest:
            return ClaimOutcome(ClaimState.REUSED)
        return ClaimOutcome(ClaimState.REPEATED, record.height, record.result)

    def _begin_block(self, limits: Limits) -> None:
        require_time(limits)
        self.load()
        self._header, length_ms = block(), period_ms(limits)
        self._expires_ms = (self._header.time_ms // length_ms + 2) * length_ms

    def _prepare(self, claim: ReplayClaim, relay: CommandContext) -> ClaimOutcome | list[_Counter]:
        """Return the counters to charge for a new call, or the outcome if the call must not run."""
        if not self._counters:
            self._begin_block(relay.limits)
        if (earlier := self._find(claim)) is not None:
            return earlier
        time_ms = self._header.time_ms
        if time_ms >= claim.valid_ms.stop:
            return ClaimOutcome(ClaimState.LATE)
        if time_ms < claim.valid_ms.start:
            return ClaimOutcome(ClaimState.EARLY)
        if (counters := self._counters.get(payer := (relay.holder, relay.client, claim.caller))) is None:
            counters = self._counters[payer] = self._read_counters(claim, relay)
        # The dynamic threshold of `Budget`, extended to session keys and signers: each owner may use only as much as
        # the enclosing owners have left. Two periods share the budget.
        room = relay.limits.replay_bytes // 2
        for counter in counters:
            room -= counter.used
        return counters if room > 0 else ClaimOutcome(ClaimState.NO_ROOM)

    def _read_counters(self, claim: ReplayClaim, relay: CommandContext) -> list[_Counter]:
        owners = [authority_of(relay.holder).encode(), relay.holder.encode(), relay.client or b""]
        if claim.caller != relay.client:
            owners.append(claim.caller)
        counters = []
        for key in _counter_keys(self._expires_ms, *owners):
            if key not in self._usage:
                self._usage[key] = _Counter(int.from_bytes(self._read(key) or b""))
            counters.append(self._usage[key])
        return counters

    def _record(self, claim: ReplayClaim, counters: list[_Counter], result: Result) -> None:
        size = len(result)
        is_kept = size <= KEPT_RESULT_BYTES and size + RECORD_BYTES <= self._state.limits.max_result_bytes
        kept, charged = (result, RECORD_BYTES + size) if is_kept else (None, RECORD_BYTES)
        self._new[claim.name] = _encode(_Record(claim.digest, self._expires_ms, self._header.height, kept))
        for counter in counters:
            counter.used += charged

    def _put(self, expires_ms: int, records: dict[bytes, bytes], usage: dict[bytes, _Counter]) -> None:
        rows = {key: each.used.to_bytes(8) for key, each in usage.items() if each.used}  # a refused signer gets no row
        if expires_ms not in self._periods:
            self._periods[expires_ms] = _Period(self._scan, expires_ms)
            rows[_PERIODS_ROW] = _encode(list(self._periods))
        self._rows.put(rows | self._periods[expires_ms].extend(records))

    def _drop(self, expires_ms: int) -> None:
        del self._periods[expires_ms]
        remaining = _encode(list(self._periods)) if self._periods else None
        self._rows.put({_PERIODS_ROW: remaining}, [_prefix(table, expires_ms) for table in (RECORDS, _RUNS, _USAGE)])


def _prefix(table: str, expires_ms: int) -> bytes:
    return f"{table}{expires_ms}\0".encode()


@lru_cache(maxsize=1_024)
def _counter_keys(expires_ms: int, *owners: bytes) -> tuple[bytes, ...]:
    """Return the row keys of a period's counters for nested owners, the outermost first."""
    keys, path = [], bytes(20)
    for owner in owners:
        path = sha256(path + owner).digest()[:20]
        keys.append(_prefix(_USAGE, expires_ms) + encode_value(path))
    return tuple(keys)
