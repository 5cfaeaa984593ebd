"""Timers for status exchange, catch-up and snapshot serving."""

from bftkit.replication.replica.context import ReplicaContext

PROGRESS_TIMER = "replica/progress"
"""Timer that sends this replica's status until all connected peers have converged."""

SYNC_TIMER = "replica/sync"
"""Timer that requests commits from a peer that is ahead, and monitors the snapshot download."""

CHUNKS_TIMER = "replica/chunks"
"""Timer that resumes sending snapshot chunks when the rate limit allows."""


def arm(context: ReplicaContext, timer: str, delay_ms: int) -> None:
    """Set a timer with 25% jitter, unless it is already pending."""
    context.arm(timer, delay_ms, delay_ms // 4)


def arm_progress(context: ReplicaContext) -> None:
    """Set `PROGRESS_TIMER`, unless it is already pending."""
    if not context.is_armed(PROGRESS_TIMER):
        arm(context, PROGRESS_TIMER, context.settings.tuning.progress_ms)


def arm_sync(context: ReplicaContext) -> None:
    """Set `SYNC_TIMER` with a delay that allows any outstanding reply to arrive first."""
    arm(context, SYNC_TIMER, 2 * context.settings.tuning.sync_grace_ms)
