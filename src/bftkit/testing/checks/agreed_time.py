"""Check the agreed time against the wall clocks of the members."""

from collections.abc import Mapping, Sequence

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.replication.replica.settings import ReplicaSettings


def early_batch(
    settings: ReplicaSettings, refs: Sequence[BatchRef], shown_ms: Mapping[ReplicaIndex, int]
) -> str | None:
    """Return which decided batch of an epoch has a time that fewer than f + 1 of its clocks have shown, or None.

    `shown_ms` has the latest time that the clock of each correct member has shown; the others may claim any. So with
    at most f wrong clocks or Byzantine members, a good one has shown the time of each batch.
    """
    membership = settings.membership
    for ref in refs:
        clocks = sum(shown_ms.get(member, ref.time_ms) >= ref.time_ms for member in range(len(membership)))
        if ref.epoch == settings.epoch and clocks <= membership.quorum.faults:
            return f"a batch of n{ref.origin} with the time {ref.time_ms}, which only {clocks} clocks have shown"
    return None
