"""Run each call at most once, within its account's quotas.

A caller puts each call into a *lane* of its choice, with a number and an expiry. One row for each lane holds its last
number and result. A call runs if its number is higher, and if it expires within one period after the block's time. The
rows of the last two periods count, so a row outlives every copy of its call, and nothing opens or closes a lane.

The rows are in the library's tree, under a prefix for their period::

    l LANE       the last call of a lane
    s SHARE      the bytes of the rows of one account, or of all keys without an account
    c CALLER     the bytes of the rows of one caller
    b ...        the same two for built-in calls, so that an account whose quota is used up can still govern
    e            the lowest and the highest expiry of the period's calls, in seconds

A restart of the chain can set the time back, so that calls have not expired although their rows are
deleted. The row `forgotten` therefore keeps the expiries of the last deleted periods, and no such call runs.
A caller may repeat a call for an hour, so a restart drops the expiries that no block accepts within the next hour.
"""

from collections.abc import Callable
from enum import Enum, auto
from hashlib import sha256
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from bftkit.apps.replicated.execution.context import Caller
from bftkit.apps.replicated.execution.error_codes import ErrorCode
from bftkit.apps.replicated.execution.limits import Limits
from bftkit.apps.replicated.execution.results import CommandFailure, Result
from bftkit.apps.replicated.execution.rules import active_rules
from bftkit.apps.replicated.state.rows import Rows
from bftkit.core.bounds import Digest, Number, Payload, Positive, WireStruct
from bftkit.core.ids import canonical

PERIOD_MS: Final = 3_600_000
"""How far ahead of a block's time a call may expire, in milliseconds."""

FORGOTTEN_PERIODS: Final = 24
"""The number of deleted periods whose expiries are kept."""

ROW_OVERHEAD_BYTES: Final = 128
"""What a row counts towards `Limits.max_lane_bytes`, besides its value."""

FREE_ROW_BYTES: Final = 320
"""The length up to which an account's row does not count. It has room for a result of 256 bytes."""

BYTES_PER_CALL: Final = 16_384
"""The length of a result that counts as a further call towards `Limits.max_calls_per_block`."""

BUILT_IN_CALLS: Final = 32
"""The further calls as which a built-in one counts. It may read all accounts and validators."""


class Call(WireStruct, frozen=True):
    """A command with its identity, which stays the same when the call is sent again, also through another node.

    Attributes:
        name: The caller's name within its account.
        lane: The idempotency key. Each caller has lanes of its own.
        number: The call runs only if all earlier calls in its lane have lower numbers.
        expires_ms: The Unix time in milliseconds from which no block runs the call. It may be at most one hour ahead.
        command: The result of `encode_call`.
    """

    name: Annotated[str, Meta(max_length=255)]
    lane: Annotated[str, Meta(min_length=1, max_length=255)]
    number: Positive
    expires_ms: Number
    command: Payload


class LaneRow(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The last call of a lane."""

    number: Positive
    digest: Digest
    """The SHA-256 digest of the command."""
    result: Result

    def is_of(self, call: Call) -> bool:
        """Return whether this row has the result of a call in its lane."""
        return (self.number, self.digest) == (call.number, sha256(call.command).digest())


class Fate(Enum):
    """What a block does with a call. Unless it runs, nothing is written."""

    RUNS = auto()
    USED = auto()
    """The lane has a call with this number or a higher one."""
    EXPIRED = auto()
    EARLY = auto()
    """The call expires more than a period ahead."""
    BLOCK_FULL = auto()
    OVER_QUOTA = auto()
    """The caller's rows are too long for the rest of the period."""


_UINT_8: Final = 0xCC
"""The first of msgpack's tags for unsigned integers of 1, 2, 4 and 8 bytes."""

decode_row: Callable[[bytes], LaneRow] = msgspec.msgpack.Decoder(LaneRow).decode
_FORGOTTEN: Final = b"forgotten"
_decode_spans: Callable[[bytes], list[tuple[int, int]]] = msgspec.msgpack.Decoder(
    Annotated[list[tuple[Number, Number]], Meta(max_length=FORGOTTEN_PERIODS)]
).decode
_encode = msgspec.msgpack.Encoder().encode


def is_built_in(call: bytes) -> bool:
    """Return whether an encoded call names a built-in method. Such a name is short, and has few arguments."""
    return call.startswith(b"bftkit.", 2)


def lane_id(caller: Caller, lane: str) -> bytes:
    """Return the 24 bytes that identify a caller's lane."""
    return sha256(_encode((caller.account, caller.name, lane))).digest()[:24]


def _prefix(period: int) -> bytes:
    return b"period %d/" % period


def row_key(period: int, lane: bytes) -> bytes:
    """Return the key of a lane's row in one period."""
    return b"period %d/l%b" % (period, lane)


class _Memo[K, V](dict[K, V]):
    """Computes a missing value from its key."""

    def __init__(self, compute: Callable[[K], V]) -> None:
        self._compute = compute

    def __missing__(self, key: K) -> V:
        return self.setdefault(key, self._compute(key))


class Lanes:
    """The lanes of a state, during one block or between two.

    Args:
        rows: The state.
        time_ms: The time of the last block that has had calls or timers.
        limits: The quotas.
    """

    def __init__(self, rows: Rows, time_ms: int, limits: Limits) -> None:
        self._rows, self._limits, self._period = rows, limits, time_ms // PERIOD_MS
        self._calls: dict[str, int] = {}
        """What each share has used of this block."""
        self._long: dict[Caller, int] = {}
        """What each caller's long results count. Of its share's quota, one takes at most half of what is left."""
        self._forgotten = _spans(rows, _FORGOTTEN)
        # All calls of a block need the same few rows, so each is looked up once.
        self._expiries: dict[int, list[tuple[int, int]]] = _Memo(lambda period: _spans(rows, _prefix(period) + b"e"))
        """The row `e` of each period. A period without it has no rows."""
        self._usage: dict[bytes, int] = _Memo(lambda key: int.from_bytes(rows.library.get(key) or b""))
        self._lane_ids: dict[tuple[Caller, str], bytes] = _Memo(lambda of: lane_id(*of))
        self._usage_keys: dict[tuple[int, str, Caller, bool], tuple[bytes, bytes]] = _Memo(lambda of: _usage_keys(*of))

    def begin(self, time_ms: int) -> None:
        """Start a block, and delete the periods in which no call that may still run can have its row."""
        before, self._period = self._period, time_ms // PERIOD_MS
        for period in (before - 1, before):
            if period < self._period - 1:
                if spans := self._expiries[period]:
                    self._forgotten = (self._forgotten + spans)[-FORGOTTEN_PERIODS:]
                    self._rows.library.put(_FORGOTTEN, canonical(self._forgotten))
                self._rows.library.delete_prefix(_prefix(period))
        self._expiries.clear()
        self._usage.clear()

    def allow_distant_expiries(self, time_ms: int) -> None:
        """Stop refusing the forgotten expiries that are too far ahead for any block of the period after this time."""
        last = (time_ms + 2 * PERIOD_MS) // 1_000
        near = [(low, min(high, last)) for low, high in self._forgotten if low <= last]
        if near != self._forgotten:
            self._forgotten = near
            self._rows.library.put(_FORGOTTEN, canonical(near) if near else None)

    def row(self, caller: Caller, call: Call) -> LaneRow | None:
        """Return the last call of a call's lane, if there is one."""
        rows = [decode_row(data) for data in self._read(self._rows.library.get, caller, call)]
        return max(rows, key=lambda row: row.number, default=None)

    def _read(self, get: Callable[[bytes], bytes | None], caller: Caller, call: Call) -> list[bytes]:
        """Return a lane's rows. If the time has been set back, any may be the newest, even one of the next period."""
        lane, last = self._lane_ids[caller, call.lane], self._period + (call.expires_ms // PERIOD_MS > self._period)
        periods = range(self._period - 1, last + 1)
        return [data for period in periods if self._expiries[period] and (data := get(row_key(period, lane)))]

    def _last_number(self, caller: Caller, call: Call) -> int:
        """Read only the number in a lane's row, or repeating a call with a long result would be expensive."""
        return max(map(_number_in, self._read(self._rows.library.first_piece, caller, call)), default=0)

    def fate(self, share: str, caller: Caller, call: Call, time_ms: int) -> Fate:
        """Return what a block with this time does with a call. All callers of one `share` have a common quota."""
        if self._last_number(caller, call) >= call.number:
            return Fate.USED
        second = call.expires_ms // 1_000
        if call.expires_ms <= time_ms or any(low <= second <= high for low, high in self._forgotten):
            return Fate.EXPIRED
        if call.expires_ms > time_ms + PERIOD_MS:
            return Fate.EARLY
        # A caller may have as much as its share has left, so it takes at most half (Choudhury and Hahne, 1998).
        of_share, of_caller = self._usage_keys[time_ms // PERIOD_MS, share, caller, is_built_in(call.command)]
        if self._usage[of_share] + self._usage[of_caller] >= self._limits.max_lane_bytes:
            return Fate.OVER_QUOTA
        used = self._calls.get(share, 0) + self._long.get(caller, 0)
        return Fate.BLOCK_FULL if used >= self._limits.max_calls_per_block else Fate.RUNS

    def count(self, share: str, calls: int = 1) -> None:
        """Count work towards a share's quota for this block."""
        self._calls[share] = self._calls.get(share, 0) + calls

    def record(self, share: str, caller: Caller, call: Call, result: Result) -> None:
        """Write the row of a call that has run."""
        library, key = self._rows.library, row_key(self._period, self._lane_ids[caller, call.lane])
        old, new = library.get(key), canonical(LaneRow(call.number, sha256(call.command).digest(), result))
        library.put(key, new)
        second, spans = call.expires_ms // 1_000, self._expiries[self._period]
        low, high = spans[0] if spans else (second, second)
        if not spans or not low <= second <= high:
            spans[:] = [(min(low, second), max(high, second))]
            library.put(_prefix(self._period) + b"e", canonical(spans))
        further = len(new) // BYTES_PER_CALL + BUILT_IN_CALLS * (built_in := is_built_in(call.command))
        if isinstance(result, CommandFailure) and result.code == ErrorCode.TOO_MANY_STEPS:
            further += self._limits.max_calls_per_block  # or a block of such calls would run for hours
        if further:
            self.count(share, min(further, max(0, self._limits.max_calls_per_block - self._calls.get(share, 0)) // 2))
            self._long[caller] = self._long.get(caller, 0) + further
        # Anybody can make a key without an account, so such a key pays for every row.
        is_exempt = bool(share) and not built_in and active_rules().exempts_short_results
        free_bytes = FREE_ROW_BYTES if is_exempt else 0
        if growth := _cost(new, free_bytes) - _cost(old or b"", free_bytes):
            for usage in self._usage_keys[self._period, share, caller, built_in]:
                # The old row may have counted towards the other kind of calls. That count then stays as it is.
                self._usage[usage] = size = max(0, self._usage[usage] + growth)
                library.put(usage, size.to_bytes(8))


def _cost(row: bytes, free_bytes: int) -> int:
    return len(row) + ROW_OVERHEAD_BYTES if len(row) > free_bytes else 0


def _spans(rows: Rows, key: bytes) -> list[tuple[int, int]]:
    return _decode_spans(data) if (data := rows.library.get(key)) else []


def _number_in(row: bytes) -> int:
    return row[1] if row[1] < _UINT_8 else int.from_bytes(row[2 : 2 + (1 << row[1] - _UINT_8)])


def _usage_keys(period: int, share: str, caller: Caller, built_in: bool) -> tuple[bytes, bytes]:
    prefix = _prefix(period) + b"b" * built_in
    return prefix + b"s" + share.encode(), prefix + b"c" + lane_id(caller, "")
