"""The disk work of history backfill, which the driver performs outside the event loop."""

from collections.abc import Sequence

import msgspec

from bftkit.app.execution.blocks import StoredBlock
from bftkit.replication.replica.messages import FetchHistory, HistoryPage


class HistoryGap(msgspec.Struct, frozen=True):
    """Consecutive blocks that a node should retain but does not have."""

    first: int
    last: int
    hash: bytes
    """The hash of block `last`, taken from the node's own state or from the next stored block."""
    segment_bytes: int
    """The number of bytes to fetch before the blocks are stored and the retention limit is checked again."""
    revision: int
    """The store's revision. Discarding blocks starts a new revision, because `hash` may be wrong."""


class UpdateHistory(msgspec.Struct, frozen=True):
    """Store verified blocks, if any, and find the remaining gaps.

    The driver responds with `HistoryUpdated`. At most one `UpdateHistory` is in flight.
    """

    blocks: Sequence[StoredBlock] = ()
    """Consecutive blocks, oldest first."""
    revision: int = 0


class HistoryUpdated(msgspec.Struct, frozen=True):
    """The result of `UpdateHistory`."""

    gaps: Sequence[HistoryGap]
    """The gaps, newest first."""
    problem: str = ""
    """Why the blocks could not be stored, or an empty string."""


class ReadHistory(msgspec.Struct, frozen=True):
    """Read a page for another node.

    The driver responds with `HistoryRead`. At most one `ReadHistory` is in flight.
    """

    request: FetchHistory


class HistoryRead(msgspec.Struct, frozen=True):
    """The result of `ReadHistory`."""

    page: HistoryPage
    loaded_bytes: int
    """The number of bytes that had to be read from disk, plus an overhead for each decoded block."""


class BackfillProgress(msgspec.Struct, frozen=True):
    """Notification that the backfill has started, stalled or finished."""

    text: str
    is_stalled: bool
