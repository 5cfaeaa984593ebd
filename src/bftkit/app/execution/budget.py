"""The budget for the replicated state that bftkit keeps on behalf of clients (decision 0117).

Each authority has `Limits.authority_bytes`, and cannot borrow from another authority. The budget is divided into parts,
so that records, which cannot be evicted, never keep a client from opening a session.

Within each part, a holder may use as many bytes as its authority has left. A single holder therefore gets at most half,
and always leaves room for a smaller holder. This is the dynamic threshold of Choudhury and Hahne (1998).
"""

from typing import NamedTuple

from bftkit.core.epoch import Limits


class Budget(NamedTuple):
    """The parts of one authority's budget, in bytes."""

    sessions: int
    """Open sessions and their unacknowledged results."""
    records: int
    """Idempotency keys and the replay records of signed transactions."""
    tombstones: int
    """The tombstones of evicted sessions."""
    windows: int
    """The replay windows for requests that open sessions."""

    @classmethod
    def of(cls, limits: Limits) -> "Budget":
        """Divide `Limits.authority_bytes`."""
        total = limits.authority_bytes
        # A small budget causes more evictions, so what remains of evicted sessions must not shrink with it.
        remains = max(total // 64, 1 << 20)
        return cls(total // 2, total // 2 - total // 32, remains, remains)


def is_within(capacity: int, authority_bytes: int, holder_bytes: int) -> bool:
    """Return whether a holder is within its budget, given the bytes that it and its whole authority use."""
    return holder_bytes <= capacity - authority_bytes


def authority_of(holder: str) -> str:
    """Return the authority in a holder's full name.

    Both names are empty in a group without authorities.
    """
    return holder.partition("/")[0]
