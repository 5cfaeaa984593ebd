"""Which leaders are so slow that replicas skip them for a while.

Without this, a Byzantine leader could propose just before the timeout, or never, each time that it leads (Amir et al.,
"Prime", TDSC'11; Clement et al., "Aardvark", NSDI'09). Each replica judges by its own measurements, and f + 1 replicas
that skip a leader make the others time out too. A measurement may be wrong, so the time that a skipped leader
still gets depends on the evidence against it: see `grace_for`.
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
PATIENT_PART = 8
"""A skipped leader that is within its budget of delays gets at least this part (1/8) of the timeout."""
BUDGET_PART = 2
"""A leader may cause delays of this part (1/2) of the timeout. Each one is forgotten after 16 f times its length."""
FAILURES_IN_A_ROW = 2
"""Timed-out rounds of a leader since its last proposal, after which replicas that skip it do not wait at all."""
TURNS_PER_CHANCE = 8
"""Such a leader gets the time of a prompt one in one of so many turns, so that a correct one can return."""


class SlowLeaderTracker:
    """How long each leader's proposals took, until when each leader is skipped, and how much time it gets then."""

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
        self._failed_until = [0] * quorum.members  # the part of `_until` that a leader has for more than being late
        self._forgotten_at = [0] * quorum.members  # when all delays of each leader so far are forgotten
        self._failed = [0] * quorum.members  # how many of its rounds have timed out since its last proposal

    def rest(self) -> None:
        """Stop measuring: no proposal is due."""
        self.since = None

    def on_proposal(self, leader: ReplicaIndex, now: int, before: ReplicaIndex | None = None) -> None:
        """Measure a proposal that has arrived with all its batches, and begin to measure the next one.

        `before` led the round before. It may have caused the delay, by sending its block late to the voters or by
        holding back its vote. A replica can't tell which of the two was slow, so it judges both.
        """
        self._failed[leader] = 0
        if self.since is not None:
            took = now - self.since
            if not self._is_shorter:
                self._took[leader] = (self._took.get(leader, took) + took) // 2
            is_known = len(self._took) >= self._quorum.members - self._quorum.faults
            if is_known and leader != self._own and took > TIMES_AS_SLOW * self._usual_ms:
                for member in (leader,) if before is None or before == leader else (leader, before):
                    self._judge(member, now, took)
                    self._charge(member, now, took)
        self.since, self._is_shorter = now, False

    def on_timeout(
        self,
        leader: ReplicaIndex | None,
        now: int,
        waiting_since: int | None,
        *,
        was_skipped: bool = False,
        is_away: bool = False,
    ) -> None:
        """Judge the leader of a round that a quorum has timed out, if it is known; a skip does not prolong itself.

        A leader that is away has not failed. Its delay still counts: it may have said so just before the timeout.
        """
        since = self.since if self.since is not None else waiting_since
        if leader is not None and since is not None:
            self._failed[leader] += not is_away
            self._charge(leader, now, now - since)
            if not was_skipped:
                self._judge(leader, now, now - since)
            self._failed_until[leader] = self._until[leader]
        self.since, self._is_shorter = now, True

    def on_missed_votes(self, member: ReplicaIndex, now: int) -> None:
        """Judge a member that voted for no recent block; its old measurements no longer count."""
        self._took.pop(member, None)
        self._judge(member, now, self._timeout_ms)
        self._failed_until[member] = self._until[member]

    def on_costly(self, member: ReplicaIndex, now: int) -> None:
        """Judge a member whose proposals cost too much, as if its last rounds had timed out."""
        self._failed[member] = max(self._failed[member], FAILURES_IN_A_ROW)
        self._judge(member, now, self._timeout_ms)
        self._failed_until[member] = self._until[member]

    def is_skipped(self, leader: ReplicaIndex, now: int) -> bool:
        """Return whether replicas should not wait for this leader now."""
        return now < self._until[leader]

    def has_failed(self, leader: ReplicaIndex, now: int) -> bool:
        """Return whether a leader is skipped and was not just late, as correct ones often are under load."""
        return now < self._failed_until[leader]

    def slowest(self) -> list[ReplicaIndex]:
        """Return the f members that are skipped for longest."""
        by_end = sorted(range(self._quorum.members), key=lambda who: (-self._until[who], who))
        return by_end[: self._quorum.faults]

    def grace_for(self, leader: ReplicaIndex, now: int, round_number: int) -> int:
        """Return how long a skipped leader may take to propose, and then its block to be certified.

        Under load, correct leaders are often late, and while a faulty member withholds its vote, one early TIMEOUT
        fails their round. So a leader gets `PATIENT_PART` of the timeout until its delays exceed a budget, and then the
        time of a prompt one. After `FAILURES_IN_A_ROW` it mostly gets none, until a proposal arrives before the TC.
        """
        if self._failed[leader] >= FAILURES_IN_A_ROW:
            # By the round, so that all replicas give it the same chances.
            return 0 if round_number // self._quorum.members % TURNS_PER_CHANCE else self.grace_ms
        if self._is_over_budget(leader, now):
            return self.grace_ms
        return max(self.grace_ms, self._timeout_ms // PATIENT_PART)

    @property
    def grace_ms(self) -> int:
        """Return the time within which a leader counts as prompt."""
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

    def _charge(self, member: ReplicaIndex, now: int, took: int) -> None:
        """Count the time by which a round took longer than that of a prompt leader."""
        # Over the budget, a round may fail only because it got little time. That must not keep its leader there.
        if not self._is_over_budget(member, now):
            delay = max(0, min(took, self._timeout_ms) - self.grace_ms)
            since = max(self._forgotten_at[member], now)
            self._forgotten_at[member] = since + TIMES_AS_LONG * self._quorum.faults * delay

    def _is_over_budget(self, member: ReplicaIndex, now: int) -> bool:
        return self._forgotten_at[member] - now > TIMES_AS_LONG * self._quorum.faults * self._timeout_ms // BUDGET_PART
