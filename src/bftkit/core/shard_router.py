"""Map keys to the groups of a sharded cluster, and proposals to the shards that verify their messages.

Neither hash is keyed, so a client can choose keys that all fall into one group, and a Byzantine member proposal ids
that all fall into one shard. That costs only speed: both have bounded queues.
"""

from functools import lru_cache
from hashlib import sha256
from typing import Any
from uuid import UUID

from bftkit.errors import ConfigurationError

ShardKey = str | bytes | int | UUID | tuple[Any, ...]

FNV_OFFSET_BASIS = 0x811C9DC5
FNV_PRIME = 0x01000193

CACHED_SHARDS = 8192
"""Proposal ids whose shard is cached: a hit costs 0.06 us, hashing 32 bytes in Python 3 us, and votes repeat ids."""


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


def group_of(key: object, groups: int) -> int:
    """Return the group of a key, as `ShardRouter.group_of`. Stored rows depend on it, so it must never change."""
    while isinstance(key, tuple):
        key = key[0] if key else b""
    if isinstance(key, str):
        key = key.encode("utf-8", "surrogatepass")
    elif isinstance(key, int) and not isinstance(key, bool):
        key = b"%d" % key
    elif isinstance(key, UUID):
        key = key.bytes
    if not isinstance(key, bytes):
        raise TypeError(f"a key is str, bytes, int, UUID, or a tuple that begins with one, not {type(key).__name__}")
    return int.from_bytes(sha256(key).digest()[:8]) % groups


class ShardRouter:
    """Distributes keys over `count` groups: ``ShardRouter(4).group_of("eve")``. A member uses one for its shards.

    Raises:
        ConfigurationError: `count` is not from 1 to 65,536.
    """

    __slots__ = ("_shard", "count")

    def __init__(self, count: int) -> None:
        if not 1 <= count <= 1 << 16:
            raise ConfigurationError(f"the number of groups or shards must be from 1 to 65536, not {count}")
        self.count: int = count
        """Number of groups or shards."""
        self._shard = lru_cache(maxsize=CACHED_SHARDS)(shard_of)

    def group_of(self, key: ShardKey) -> int:
        """Return the group of a key, from 0, equal in every process and version; TypeError for other types.

        It is the first 8 bytes of the key's SHA-256, big-endian, modulo `count`. A text counts in UTF-8, an integer in
        decimal digits, a UUID by its 16 bytes. A tuple counts by its first item, so related rows share a group.
        """
        return group_of(key, self.count)

    def shard_of(self, proposal_id: bytes) -> int:
        """Return the shard of a proposal, from 0 to `count` - 1."""
        return self._shard(proposal_id, self.count)
