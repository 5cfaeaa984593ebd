"""YCSB's core workloads A to F, with a check of the answers and the final table.

The definitions are those of Cooper et al., "Benchmarking Cloud Serving Systems with YCSB" (SoCC 2010), §4 and §5.3,
with the defaults of YCSB's `CoreWorkload`.
"""

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Sequence
from hashlib import shake_128
from random import Random
from typing import Any, Literal

import anyio

from bftkit.apps.replicated.model.calls import value_in
from bftkit.apps.replicated.model.procedures import encode_call, procedure_of
from bftkit.bench.load.user_table import UserRecord, UserTable
from bftkit.bench.load.workload import Target, Ycsb
from bftkit.errors import single_error

YcsbOperation = Literal["read", "update", "scan", "insert", "read-modify-write"]

WORKLOADS: dict[str, dict[YcsbOperation, float]] = {
    "ycsb-a": {"read": 0.5, "update": 0.5},
    "ycsb-b": {"read": 0.95, "update": 0.05},
    "ycsb-c": {"read": 1.0},
    "ycsb-d": {"read": 0.95, "insert": 0.05},
    "ycsb-e": {"scan": 0.95, "insert": 0.05},
    "ycsb-f": {"read": 0.5, "read-modify-write": 0.5},
}
"""The share of each operation, by workload."""
FIELDS, FIELD_BYTES = 10, 100
RECORD_BYTES = FIELDS * FIELD_BYTES
LONGEST_SCAN = 100

LOAD_RECORDS = 50
"""Records per command in the load phase, which must fit in the default `max_command_bytes`."""
LOAD_COMMANDS = 8
"""Commands in flight in the load phase."""
CHECK_RECORDS = 500
"""Records per query in the final check."""

_THETA, _RANKS = 0.99, 10**10
_ZETA = 26.46902820178302
"""The sum of ``rank ** -_THETA`` over all ranks from 1."""
_ZETA_OF_TWO = 1 + 2**-_THETA
_ETA = (1 - (2 / _RANKS) ** (1 - _THETA)) / (1 - _ZETA_OF_TWO / _ZETA)


def zipfian_rank(uniform: float) -> int:
    """Map a uniform number in [0, 1) to a Zipfian rank, where 0 is the most popular.

    The method is from Gray et al., "Quickly Generating Billion-Record Synthetic Databases" (SIGMOD 1994).
    """
    if uniform * _ZETA < _ZETA_OF_TWO:
        return int(uniform * _ZETA)
    return int(_RANKS * (1 - _ETA * (1 - uniform)) ** (1 / (1 - _THETA)))


def scramble(number: int) -> int:
    """Return YCSB's hash of a number, the absolute value of its signed 64-bit FNV-1a hash."""
    hashed = 0xCBF29CE484222325
    for byte in number.to_bytes(8, "little"):
        hashed = (hashed ^ byte) * 0x100000001B3 % 2**64
    return min(hashed, 2**64 - hashed)


def record_key(number: int) -> str:
    """Return the key of a record, which is hashed so that inserts are spread over the table."""
    return f"user{scramble(number)}"


def _first_fields(key: str) -> list[bytes]:
    """Derive a new record's fields from its key, so that the load generator need not store them."""
    data = shake_128(key.encode()).digest(RECORD_BYTES)
    return [data[start : start + FIELD_BYTES] for start in range(0, RECORD_BYTES, FIELD_BYTES)]


class YcsbLoad:
    """Runs a workload on a `UserTable`, for any number of concurrent callers.

    An answer is wrong if it misses a write that was acknowledged before the query, or contains a write that was never
    sent. Only keys and versions are checked during the run, to keep the load generator fast. `verdict` also checks the
    contents.
    """

    def __init__(self, settings: Ycsb) -> None:
        self._shares, self._records, self._distribution = WORKLOADS[settings.name], settings.records, settings.keys
        # A fixed key space keeps the same records popular while the table grows. YCSB derives its size from the planned
        # number of operations, which a timed run does not have.
        self._key_space = self._records * (2 if "insert" in self._shares else 1)
        self._random = Random(0)
        self._sent: Counter[str] = Counter()
        """The number of writes that were sent, by key."""
        self._acknowledged: Counter[str] = Counter()
        self._keys: list[str] = []
        """The keys of `_acknowledged`, sorted."""
        self._updates: dict[tuple[str, int], tuple[int, bytes]] = {}
        """The version and value of the latest acknowledged update, by key and field."""
        self._wrong_answers = 0

    async def load(self, target: Target) -> None:
        """Insert the initial records."""

        async def insert_remaining() -> None:
            while remaining := self._records - len(self._sent):
                await self._insert(target, min(LOAD_RECORDS, remaining))

        with single_error():
            async with anyio.create_task_group() as tasks:
                for _ in range(LOAD_COMMANDS):
                    tasks.start_soon(insert_remaining)
        self._keys = sorted(self._acknowledged)

    async def execute(self, target: Target) -> YcsbOperation:
        """Perform one random operation, and return its kind."""
        (operation,) = self._random.choices([*self._shares], [*self._shares.values()])
        match operation:
            case "read":
                await self._read(target, self._choose_key())
            case "update":
                await self._update(target, self._choose_key())
            case "read-modify-write":
                await self._read(target, key := self._choose_key())
                await self._update(target, key)
            case "scan":
                await self._scan(target, self._choose_key(), self._random.randint(1, LONGEST_SCAN))
            case "insert":
                (key,) = await self._insert(target, 1)
                insort(self._keys, key)
        return operation

    async def verdict(self, target: Target) -> dict[str, int]:
        """Read the whole table, and count lost and duplicated writes, and wrong answers."""
        versions: Counter[str] = Counter()
        start, wrong = "", self._wrong_answers
        while page := await _call(target, UserTable.scan, start, CHECK_RECORDS):
            for key, record in page:
                versions[key] = record.version
                if record.version == self._acknowledged[key] == self._sent[key]:
                    wrong += record.fields != self._expected_fields(key)
            start = max(key for key, _ in page) + "\0"
        return {
            "lost": (self._acknowledged - versions).total(),
            "duplicated": (versions - self._sent).total(),
            "wrong_answers": wrong,
        }

    def _expected_fields(self, key: str) -> list[bytes]:
        return [self._updates.get((key, field), (1, first))[1] for field, first in enumerate(_first_fields(key))]

    def _choose_key(self) -> str:
        """Draw the key of an existing record."""
        while True:
            if self._distribution == "uniform":
                number = self._random.randrange(len(self._sent))
            elif self._distribution == "latest":
                number = len(self._sent) - 1 - zipfian_rank(self._random.random())
            else:
                number = scramble(zipfian_rank(self._random.random())) % self._key_space
            if number >= 0 and (key := record_key(number)) in self._acknowledged:
                return key

    async def _insert(self, target: Target, count: int) -> list[str]:
        keys = [record_key(len(self._sent) + offset) for offset in range(count)]
        self._sent.update(keys)
        await _call(target, UserTable.insert, {key: _first_fields(key) for key in keys})
        self._acknowledged.update(keys)
        return keys

    async def _update(self, target: Target, key: str) -> None:
        field, value = self._random.randrange(FIELDS), self._random.randbytes(FIELD_BYTES)
        self._sent[key] += 1
        version = await _call(target, UserTable.update, key, field, value)
        self._acknowledged[key] += 1
        # Replies to concurrent updates can arrive in any order.
        self._updates[key, field] = max((version, value), self._updates.get((key, field), (0, b"")))

    async def _read(self, target: Target, key: str) -> None:
        oldest = self._acknowledged[key]
        record = await _call(target, UserTable.read, key)
        self._wrong_answers += record is None or not oldest <= record.version <= self._sent[key]

    async def _scan(self, target: Target, start: str, length: int) -> None:
        first = bisect_left(self._keys, start)
        required = self._keys[first : first + length]
        rows: Sequence[tuple[str, UserRecord]] = await _call(target, UserTable.scan, start, length)
        # Concurrent inserts may appear in the answer, and displace keys from its end.
        allowed = [key for key, record in rows if key >= start and 0 < record.version <= self._sent[key]]
        self._wrong_answers += [key for key, _ in rows] != sorted({*required, *allowed})[:length]


async def _call(target: Target, method: Callable[..., Any], *arguments: Any) -> Any:
    procedure, data = procedure_of(method), encode_call(method, *arguments)
    return value_in(procedure, await (target.query if procedure.is_query else target.submit)(data))
