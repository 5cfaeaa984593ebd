"""Which leaders are so slow that replicas skip them for a while.

Without this, a Byzantine leader could propose just before the timeout, or never, each time that it leads (Amir et al.,
"Prime", TDSC'11; Clement et al., "Aardvark", NSDI'09). Each replica judges by its own measurements, and f + 1 replicas
that skip a leader make the others time out too. A measurement may be wrong, so a skipped leader still gets the time
that a prompt one needs.
"""

from itertools import pairwise

from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import Quorum

TIMES_AS_LONG = 16
"""A leader that delayed the others is skipped for 16 f times that delay, since f members may do the same."""
TIMES_AS_SLOW = 2
"""A leader is slow only if its proposal takes more than twice the usual time."""
TIMEOUTS_PART = 32
"""A delay below this part (1/32) of a round's timeout never counts as slow."""


class SlowLeaderTracker:
    """How long each leader's proposals took, and until when each leader is skipped."""

    __slots__ = ("_is_shorter", "_own", "_quorum", "_timeout_ms", "_took", "_until", "since", "until")

    def __init__(self, own: ReplicaIndex, quorum: Quorum, timeout_ms: int) -> None:
        """Start without any measurement; `timeout_ms` is the base timeout of a round."""
        self.since: int | None = None
        """When the last proposal was complete, from which the next one is measured; None while none is due."""
        self.until: int = 0
        """After this time no leader is skipped, unless another one turns out to be slow."""
        self._own = own
        self._quorum = quorum
        self._timeout_ms = timeout_ms
        self._is_shorter = False  # whether the next proposal needs no votes before it
        self._took: dict[ReplicaIndex, int] = {}
        self._until = [0] * quorum.members

    def rest(self) -> None:
        """Stop measuring: no proposal is due."""
        self.since = None

    def on_proposal(self, leader: ReplicaIndex, now: int, before: ReplicaIndex | None = None) -> None:
        """Measure a proposal that has arrived with all its batches, and begin to measure the next one.

        `before` led the round before. It may have caused the delay, by sending its block late to the voters or by
        holding back its vote. A replica can't tell which of the two was slow, so it judges both.
        """
        if self.since is not None:
            took = now - self.since
            if not self._is_shorter:
                self._took[leader] = (self._took.get(leader, took) + took) // 2
            is_known = len(self._took) >= self._quorum.members - self._quorum.faults
            if is_known and leader != self._own and took > TIMES_AS_SLOW * self._usual_ms:
                self._judge(leader, now, took)
                if before is not None:
                    self._judge(before, now, took)
        self.since, self._is_shorter = now, False

    def on_timeout(self, leader: ReplicaIndex | None, now: int, waiting_since: int | None) -> None:
        """Judge the leader of a round that a quorum has timed out, if it is known."""
        since = self.since if self.since is not None else waiting_since
        if leader is not None and since is not None:
            self._judge(leader, now, now - since)
        self.since, self._is_shorter = now, True

    def on_missed_votes(self, member: ReplicaIndex, now: int) -> None:
        """Judge a member that voted for no recent block; its old measurements no longer count."""
        self._took.pop(member, None)
        self._judge(member, now, self._timeout_ms)

    def is_skipped(self, leader: ReplicaIndex, now: int) -> bool:
        """Return whether replicas should not wait for this leader now."""
        return now < self._until[leader]

    def slowest(self) -> list[ReplicaIndex]:
        """Return the f members that are skipped for longest."""
        by_end = sorted(range(self._quorum.members), key=lambda who: (-self._until[who], who))
        return by_end[: self._quorum.faults]

    @property
    def grace_ms(self) -> int:
        """Return how long a skipped leader may take to propose, and then its block to be certified."""
        return min(self._timeout_ms, TIMES_AS_SLOW * self._usual_ms)

    @property
    def _usual_ms(self) -> int:
        """Return how long proposals take when two leaders in a row are correct.

        A Byzantine member can delay its own proposal and the next one. So the fastest pair of neighbours counts.
        """
        took = [self._took[who] for who in sorted(self._took)]
        return min(map(max, pairwise([*took, *took[:1]])), default=self._timeout_ms // TIMEOUTS_PART)

    def _judge(self, member: ReplicaIndex, now: int, took: int) -> None:
        # A longer delay than a timeout comes from the network or from many members, not from this leader alone.
        took = min(took, self._timeout_ms)
        if member != self._own and took > self._timeout_ms // TIMEOUTS_PART:
            self._until[member] = max(self._until[member], now + TIMES_AS_LONG * self._quorum.faults * took)
            self.until = max(self.until, self._until[member])
