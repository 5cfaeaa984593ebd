"""The sharded message router, which maps messages to worker shards and application keys to clusters.

Neither hash is keyed, so a client can choose keys that all map to one cluster, and a Byzantine member can choose
proposal IDs that all map to one shard. This only reduces throughput, because all queues are bounded.
"""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from hashlib import sha256
from typing import Any
from uuid import UUID

from bftkit.errors import ConfigurationError

ShardKey = str | bytes | int | UUID | date | Decimal | Enum | tuple[Any, ...]

FNV_OFFSET_BASIS = 0x811C9DC5
FNV_PRIME = 0x01000193

CACHED_SHARDS = 8192
"""Size of the routing cache.

Caching pays off because votes repeat proposal IDs, and a cache hit takes 0.06 µs whereas hashing takes 3 µs.
"""


def fnv1a_32(data: bytes) -> int:
    """Return the 32-bit FNV-1a hash of the bytes (draft-eastlake-fnv, section 2)."""
    state = FNV_OFFSET_BASIS
    for octet in data:
        state = ((state ^ octet) * FNV_PRIME) & 0xFFFFFFFF
    return state


def shard_of(proposal_id: bytes, shards: int) -> int:
    """Return the shard of a proposal, from 0 to `shards` - 1.

    The high half of the hash is folded into the low half first: the low bits of FNV-1a are weak on short, similar ids.
    """
    state = fnv1a_32(proposal_id)
    return (state ^ state >> 16) % shards


def _hashed_bytes(key: object) -> bytes:
    """Return the bytes that `ShardRouter.index_of` hashes for a key.

    The result must never change, because it determines where rows are stored.
    """
    while isinstance(key, tuple):
        key = key[0] if key else b""
    if isinstance(key, Enum):
        key = key.value
    elif isinstance(key, date | Decimal):
        key = _canonical_text(key)
    if isinstance(key, str):
        key = key.encode("utf-8", "surrogatepass")
    elif isinstance(key, int) and not isinstance(key, bool):
        key = b"%d" % key
    elif isinstance(key, UUID):
        key = key.bytes
    if not isinstance(key, bytes):
        raise TypeError(
            "a key must be str, bytes, int, UUID, date, datetime, Decimal, an enum, or a tuple that starts with such "
            f"a value, not {type(key).__name__}"
        )
    return key


def _canonical_text(key: date | Decimal) -> str:
    """Return a string that is the same for equal keys, whatever their time zones or trailing zeros."""
    if isinstance(key, datetime):
        epoch = datetime(1970, 1, 1, tzinfo=None if key.utcoffset() is None else UTC)
        return str((key - epoch) // timedelta(microseconds=1))
    if isinstance(key, date) or not key.is_finite():
        return str(key)
    digits = "".join(map(str, key.as_tuple().digits)).rstrip("0")
    return f"{'-' * key.is_signed()}{digits}E{key.adjusted() + 1 - len(digits)}" if digits else "0"


class ShardRouter:
    """A router that maps keys to a fixed number of shards, identically in every process.

    The `WorkerPipeline` routes messages to workers with `shard_of`. A `RoutingClient` routes calls to clusters with
    `index_of`: ``ShardRouter(4).index_of("eve")``.

    Args:
        count: Number of shards or clusters.

    Raises:
        ConfigurationError: `count` is not between 1 and 65,536.
    """

    __slots__ = ("_shard", "count")

    def __init__(self, count: int) -> None:
        if not 1 <= count <= 1 << 16:
            raise ConfigurationError(f"the number of shards or clusters must be between 1 and 65536, got {count}")
        self.count: int = count
        """Number of shards or clusters."""
        self._shard = lru_cache(maxsize=CACHED_SHARDS)(shard_of)

    def index_of(self, key: ShardKey) -> int:
        """Map an application key to one of several clusters.

        The mapping is stable across releases.

        The index is the first 8 bytes of the key's SHA-256, read as a big-endian integer, modulo `count`.

        Args:
            key: The key. A string is hashed as UTF-8, an integer as decimal digits, and a UUID as its 16 bytes.
                An enum member is hashed as its value, a date as ``2030-01-31``, a datetime as the integer number of
                microseconds since 1970, and a decimal without trailing zeros, as ``15E-1`` or ``0``.
                Only the first item of a tuple is hashed, so that related rows share a cluster.

        Returns:
            The cluster's index, from 0 to `count` - 1.

        Raises:
            TypeError: The key has an unsupported type.
        """
        return int.from_bytes(sha256(_hashed_bytes(key)).digest()[:8]) % self.count

    def shard_of(self, proposal_id: bytes) -> int:
        """Map a message to a worker shard, using FNV-1a.

        Args:
            proposal_id: The message's routing key; see `EngineSpec.routing_key`.

        Returns:
            The shard number, from 0 to `count` - 1.
        """
        return self._shard(proposal_id, self.count)
