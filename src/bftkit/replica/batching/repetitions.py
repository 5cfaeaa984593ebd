"""How many decided batches a leader may have executed again.

Sessions filter repeated commands, but each repetition is verified and answered like a new batch, and costs the leader
only a reference. A correct leader repeats a batch rarely: when it does not know yet that the batch was decided.
"""

from bftkit.core.ids import ReplicaIndex

REPEATED_US_PER_MS = 25
"""Processor time that one leader's repetitions may take, in microseconds for each millisecond: a fortieth of a core."""
SAVED_MS = 4_000
"""Longest time for which a leader can save that up."""


class RepetitionAllowances:
    """For each member, the time until which its repetitions have used up its allowance."""

    def __init__(self) -> None:
        self._used_until: dict[ReplicaIndex, int] = {}

    def take(self, proposer: ReplicaIndex, us: int, now: int) -> bool:
        """Charge a proposer the price of a batch unless it is in debt; return whether it was charged."""
        earliest = now - SAVED_MS
        used_until = max(earliest, self._used_until.get(proposer, earliest))
        if used_until > now:
            return False
        self._used_until[proposer] = used_until + us // REPEATED_US_PER_MS
        return True
