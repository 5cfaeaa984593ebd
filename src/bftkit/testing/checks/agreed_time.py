"""Check the agreed time against the wall clocks of the members."""

from collections.abc import Mapping, Sequence

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.settings import ReplicaSettings


def early_batch(
    settings: ReplicaSettings, refs: Sequence[BatchRef], shown_ms: Mapping[ReplicaIndex, int]
) -> str | None:
    """Describe the first decided batch whose timestamp is too far in the future, or return None.

    A timestamp is valid once at least f + 1 clocks have reached it.

    `shown_ms` maps each correct member to the latest time that its clock has shown; Byzantine members may claim any
    time. With at most f faulty clocks or Byzantine members, the rule implies that a good clock has reached the time of
    every batch.
    """
    membership = settings.membership
    for ref in refs:
        clocks = sum(shown_ms.get(member, ref.time_ms) >= ref.time_ms for member in range(len(membership)))
        if ref.epoch == settings.epoch and clocks <= membership.quorum.faults:
            return f"a batch of n{ref.origin} with the time {ref.time_ms}, which only {clocks} clocks have shown"
    return None
