"""The budget for the replicated state that bftkit keeps on behalf of clients (decision 0117).

Each authority has `Limits.authority_bytes`, and cannot borrow from another authority. Smaller parts for the
remains of ended sessions are added to this amount. Replay records, which cannot be evicted, have their own limit.

Within each part, a holder may use as many bytes as its authority has left. A single holder therefore gets at most half,
and always leaves room for a smaller holder. This is the dynamic threshold of Choudhury and Hahne (1998).
"""

from typing import NamedTuple

from bftkit.core.epoch import Limits

SESSION_BYTES = 16 * 1024
"""Minimum number of bytes charged for a session, which covers a few unacknowledged results."""

MIN_REMAINS_BYTES = 1 << 20
"""Minimum size of the parts for tombstones and for replay windows, since a small budget causes more evictions."""


class Budget(NamedTuple):
    """The parts of one authority's budget, in bytes."""

    sessions: int
    """Open sessions and their unacknowledged results."""
    tombstones: int
    """The tombstones of evicted sessions."""
    windows: int
    """The replay windows for requests that open sessions."""

    @classmethod
    def of(cls, limits: Limits) -> "Budget":
        """Derive the parts from `Limits.authority_bytes`."""
        total = limits.authority_bytes
        remains = max(total // 32, MIN_REMAINS_BYTES)
        return cls(total, remains, remains)


def is_within(capacity: int, authority_bytes: int, holder_bytes: int) -> bool:
    """Return whether a holder is within its budget, given the bytes that it and its whole authority use."""
    return holder_bytes <= capacity - authority_bytes


def bytes_for_sessions(count: int) -> int:
    """Return the `Limits.authority_bytes` at which an authority's only holder can keep `count` idle sessions."""
    return 2 * count * SESSION_BYTES


def authority_of(holder: str) -> str:
    """Return the authority in a holder's full name.

    Both names are empty in a group without authorities.
    """
    return holder.partition("/")[0]
