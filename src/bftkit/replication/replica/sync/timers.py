"""Timers of the sync package."""

from bftkit.replication.replica.context import ReplicaContext

PROGRESS_TIMER = "replica/progress"
"""Sends this replica's status to peers until all that are connected are equal."""

SYNC_TIMER = "replica/sync"
"""Requests commits from a peer that is ahead, and checks on the snapshot download."""

CHUNKS_TIMER = "replica/chunks"
"""Sends more of the snapshot chunks that peers have requested."""


def arm(context: ReplicaContext, timer: str, delay_ms: int) -> None:
    """Set a timer, unless it is set already, with a quarter of the delay as jitter."""
    context.arm(timer, delay_ms, delay_ms // 4)


def arm_progress(context: ReplicaContext) -> None:
    """Set `PROGRESS_TIMER`."""
    if not context.is_armed(PROGRESS_TIMER):
        arm(context, PROGRESS_TIMER, context.settings.tuning.progress_ms)


def arm_sync(context: ReplicaContext) -> None:
    """Set `SYNC_TIMER`, late enough for a reply to an earlier request to arrive."""
    arm(context, SYNC_TIMER, 2 * context.settings.tuning.sync_grace_ms)
