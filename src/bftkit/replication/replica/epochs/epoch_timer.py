"""The timer of a reconfiguration."""

from bftkit.replication.replica.context import ReplicaContext

EPOCH_TIMER = "replica/epoch"
"""Sends the votes of a reconfiguration again while it is incomplete."""


def arm_epoch_timer(context: ReplicaContext) -> None:
    """Set `EPOCH_TIMER`, unless it is set already."""
    # The jitter keeps members that armed the timer for the same commit from sending all their votes at the same moment.
    delay_ms = context.settings.tuning.progress_ms
    context.arm(EPOCH_TIMER, delay_ms, delay_ms // 4)
