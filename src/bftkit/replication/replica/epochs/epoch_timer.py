"""The retransmission timer for reconfigurations."""

from bftkit.replication.replica.context import ReplicaContext

EPOCH_TIMER = "replica/epoch"
"""Timer that resends reconfiguration votes until the reconfiguration completes."""


def arm_epoch_timer(context: ReplicaContext) -> None:
    """Set `EPOCH_TIMER` unless it is already pending."""
    # The jitter keeps members that armed the timer for the same commit from sending all their votes at the same moment.
    delay_ms = context.settings.tuning.progress_ms
    context.arm(EPOCH_TIMER, delay_ms, delay_ms // 4)
