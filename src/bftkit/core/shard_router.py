"""Choose the worker process that verifies a message: all messages of one proposal take the same lane.

The FNV-1a hash is not keyed, so a Byzantine member can choose proposal ids that all fall into one lane. That costs only
speed: lanes are bounded.
"""

from functools import lru_cache

from bftkit.errors import ConfigurationError

FNV_OFFSET_BASIS = 0x811C9DC5
FNV_PRIME = 0x01000193

CACHED_LANES = 8192
"""Proposal ids whose lane is cached: a hit costs 0.06 us, hashing 32 bytes in Python 3 us, and votes repeat ids."""


def fnv1a_32(data: bytes) -> int:
    """Return the 32-bit FNV-1a hash of the bytes (draft-eastlake-fnv, section 2)."""
    state = FNV_OFFSET_BASIS
    for octet in data:
        state = ((state ^ octet) * FNV_PRIME) & 0xFFFFFFFF
    return state


def lane_of(proposal_id: bytes, lanes: int) -> int:
    """Return the lane of a proposal, from 0 to `lanes` - 1.

    The high half of the hash is folded into the low half first: the low bits of FNV-1a are weak on short, similar ids.
    """
    state = fnv1a_32(proposal_id)
    return (state ^ state >> 16) % lanes


class ShardRouter:
    """Distributes proposals over lanes by the hash of their ids.

    Raises:
        ConfigurationError: the number of lanes is not from 1 to 65,536.
    """

    __slots__ = ("_lane", "lanes")

    def __init__(self, lanes: int) -> None:
        if not 1 <= lanes <= 1 << 16:
            raise ConfigurationError(f"the number of lanes must be from 1 to 65536, not {lanes}")
        self.lanes: int = lanes
        """Number of lanes."""
        self._lane = lru_cache(maxsize=CACHED_LANES)(lane_of)

    def lane(self, proposal_id: bytes) -> int:
        """Return the lane of a proposal, from 0 to `lanes` - 1."""
        return self._lane(proposal_id, self.lanes)
