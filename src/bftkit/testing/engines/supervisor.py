"""What an `EngineGroup` does about leaders, as `Validator` does: it offers them batches and suspects them.

A member's *work* is the undecided batches that it stores. Work stands for the transactions in a validator's mempool:
members pass it on to each other, and only the member that leads offers it to its engine (decision 0158).
"""

from collections.abc import Mapping
from itertools import islice

import msgspec

from bftkit.core.batch import BatchRef
from bftkit.core.ids import ReplicaIndex
from bftkit.core.inputs import BatchesAvailable, SuspectLeader
from bftkit.core.outputs import CancelTimer, SetTimer

WATCHDOG = "watchdog"
"""The name of the host's timer, which an instance keeps beside the timers of its engine."""

TIMEOUT_MS = 1_000
"""The first timeout of the watchdog, and the amount by which each expiry lengthens it."""

REPEAT_MS = 250
"""The interval at which a host repeats a suspicion, and passes its work on again."""

MAX_OFFERS = 16
"""Maximum number of undecided batches that a leader is offered."""


class Work(msgspec.Struct, frozen=True):
    """The payload with which a member passes its work on to a peer."""

    refs: tuple[BatchRef, ...]


class Supervisor:
    """The open offers and the watchdog of one engine. A crash loses both.

    Args:
        own: Index of the member.
    """

    def __init__(self, own: ReplicaIndex) -> None:
        self.offered: dict[bytes, BatchRef] = {}
        """The undecided batches that the engine may propose. It is empty unless the member leads."""
        self.offered_in: int = 0
        """The view in which `offered` was offered."""
        self.suspects: bool = False
        """Whether the clock has expired since it last started."""
        self._own = own
        self._watched: tuple[int, ReplicaIndex, int] | None = None
        """The view, the leader and the number of decided batches when the clock started, or None if it is stopped."""
        self._since = 0
        self._timeout_ms = TIMEOUT_MS

    def next_offer(
        self, now: int, view: int, leader: ReplicaIndex | None, work: Mapping[bytes, BatchRef]
    ) -> BatchesAvailable | None:
        """Return the input that withdraws old offers or makes new ones, or None if the offers are up to date."""
        if self.offered and (view, leader) != (self.offered_in, self._own):
            withdrawn, self.offered = tuple(self.offered.values()), {}
            return BatchesAvailable(now, withdrawn, decided=True)
        if leader != self._own:
            return None
        waiting = (ref for digest, ref in work.items() if digest not in self.offered)
        refs = tuple(islice(waiting, MAX_OFFERS - len(self.offered)))
        self.offered.update((ref.digest, ref) for ref in refs)
        self.offered_in = view
        return BatchesAvailable(now, refs) if refs else None

    def watch(self, now: int, view: int, leader: ReplicaIndex | None, decided: int) -> SetTimer | CancelTimer | None:
        """Start, restart or stop the clock.

        Args:
            now: The current time.
            view: The engine's view.
            leader: The member from which a batch is due, or None if there is no leader or no work.
            decided: Number of distinct batches in the log. A decision without a new batch is not progress.

        Returns:
            The change to the watchdog's timer, if any.
        """
        before, self._watched = self._watched, None if leader is None else (view, leader, decided)
        if before == self._watched:
            return None
        if before is not None and decided > before[2] and 4 * (now - self._since) < self._timeout_ms:
            self._timeout_ms = max(TIMEOUT_MS, self._timeout_ms // 2)
        self._since, self.suspects = now, False
        return CancelTimer(WATCHDOG) if leader is None else SetTimer(WATCHDOG, self._timeout_ms)

    def suspect(self, now: int) -> SuspectLeader:
        """Return the input for an expiry of the watchdog's timer. Only the first of a series lengthens the timeout."""
        assert self._watched is not None
        if not self.suspects:
            self.suspects = True
            self._timeout_ms += TIMEOUT_MS
        return SuspectLeader(now, self._watched[1])
