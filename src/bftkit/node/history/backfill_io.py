"""Perform the disk work of history backfill, for real and simulated nodes."""

import logging
from collections.abc import Callable

from bftkit.errors import StorageError
from bftkit.host.log_lines import log_event
from bftkit.node.history.store import BlockStore
from bftkit.replication.member.history.effects import (
    BackfillProgress,
    HistoryRead,
    HistoryUpdated,
    ReadHistory,
    UpdateHistory,
)
from bftkit.replication.member.history.server import page_of
from bftkit.replication.replica.messages import MAX_LISTED

RESERVED_BYTES = 1 << 30
"""Free disk space below which the backfill stores nothing, so that it never takes the space that the log needs."""

_LOGGER = logging.getLogger("bftkit.node")


def read_page(store: BlockStore, job: ReadHistory) -> HistoryRead:
    """Read the page that another node has requested."""
    blocks, loaded_bytes = store.ending_at(job.request.last, MAX_LISTED)
    return HistoryRead(page_of(job.request, blocks), loaded_bytes)


def update_history(
    store: BlockStore, start: int, free_bytes: Callable[[], int] | None, job: UpdateHistory
) -> HistoryUpdated:
    """Store fetched blocks, and find the remaining gaps above `start`, the height at which this generation began."""
    try:
        if job.blocks:
            if free_bytes is not None and free_bytes() < RESERVED_BYTES:
                return HistoryUpdated(store.gaps(start), f"less than {RESERVED_BYTES >> 30} GiB of disk space is free")
            store.fill(job.blocks, job.revision)
        store.relink(gaps := store.gaps(start))
    except (StorageError, OSError) as error:  # the group needs this node more than its history
        return HistoryUpdated(store.gaps(start), str(error))
    return HistoryUpdated(gaps)


def log_progress(name: str, progress: BackfillProgress) -> None:
    """Log that the backfill of the node `name` has started, stalled or finished."""
    level = logging.WARNING if progress.is_stalled else logging.INFO
    log_event(_LOGGER, level, name, "backfill", f"history: {progress.text}")
