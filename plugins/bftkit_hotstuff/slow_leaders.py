"""Detection and temporary skipping of slow leaders.

Without this defence, a Byzantine leader could use every turn to propose just before the timeout, or not at all (Amir et
al., "Prime", TDSC'11; Clement et al., "Aardvark", NSDI'09). Each replica relies on its own measurements, and once f + 1
replicas skip a leader, the rest time out too. Measurements can be wrong, so a skipped leader gets a grace period that
depends on the evidence against it. See `grace_for`.
"""

from itertools import pairwise

from bftkit.core.ids import ReplicaIndex
from bftkit.core.quorum import Quorum

PENALTY_FACTOR = 16
"""How long a slow leader is skipped, as a multiple of f times the delay that the leader caused.

With unequal powers, f is here the number of members with the leader's power that may be faulty together.
"""
SLOW_FACTOR = 2
"""Multiple of the usual proposal latency above which a leader counts as slow."""
MIN_DELAY_DIVISOR = 32
"""Latency below which a leader never counts as slow, as a fraction (1/N) of the round timeout."""
GRACE_DIVISOR = 8
"""Minimum grace period for a leader within its delay budget, as a fraction (1/N) of the round timeout."""
BUDGET_DIVISOR = 2
"""Total delay that each leader may cause, as a fraction (1/N) of the round timeout.

A delay stops counting against this budget after `PENALTY_FACTOR` * f times its duration.
"""
FAILURES_IN_A_ROW = 2
"""Number of consecutive timeouts after which a skipped leader loses its grace period."""
TURNS_PER_CHANCE = 8
"""Number of leader rotations between the grace periods that allow a repeatedly failing leader to recover."""
UNEQUAL_ROTATIONS = 8
"""With unequal powers, the number of failed rounds per member after which no leader is skipped.

With equal powers, it is one. A member just under a third can interrupt every chain of three for dozens of rounds.
"""


class SlowLeaderTracker:
    """Measures each leader's proposal latency and decides which leaders to skip, and for how long."""

    def __init__(self, own: ReplicaIndex, quorum: Quorum, timeout_ms: int) -> None:
        """Create a tracker for a group whose base round timeout is `timeout_ms`."""
        self.since: int | None = None
        """Start time of the current latency measurement, or None if no proposal is expected."""
        self.until: int = 0
        """Time at which all current leader penalties will have expired."""
        self._own = own
        self._quorum = quorum
        self._timeout_ms = timeout_ms
        self._is_shorter = False  # whether the next proposal needs no votes before it
        self._took: dict[ReplicaIndex, int] = {}
        self._until = [0] * quorum.members
        self._failed_until = [0] * quorum.members  # like `_until`, but only for failures, not mere lateness
        self._forgotten_at = [0] * quorum.members  # when each leader's accumulated delays expire
        self._failed = [0] * quorum.members  # each leader's timeouts since its last proposal

    def rest(self) -> None:
        """Stop the current latency measurement, because no proposal is expected."""
        self.since = None

    def on_proposal(self, leader: ReplicaIndex, now: int, before: ReplicaIndex | None = None) -> None:
        """Record the latency of a fully received proposal, and start timing the next proposal.

        `before` is the previous round's leader, which may have caused the delay by sending its block late or
        withholding its vote. A replica cannot tell which leader was slow, so it penalizes both.
        """
        self._failed[leader] = 0
        if self.since is not None:
            took = now - self.since
            if not self._is_shorter:
                self._took[leader] = (self._took.get(leader, took) + took) // 2
            if leader != self._own and took > SLOW_FACTOR * self._usual_ms and self._knows_usual():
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
        """Penalize the leader of a timed-out round, unless the leader is unknown or was already being skipped.

        A leader that is away does not count as failed. Its delay is still charged, because it may have announced its
        absence just before the timeout.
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
        """Penalize a member that voted for no recent block, and discard its latency measurements."""
        self._took.pop(member, None)
        self._judge(member, now, self._timeout_ms)
        self._failed_until[member] = self._until[member]

    def on_costly(self, member: ReplicaIndex, now: int) -> None:
        """Penalize a member whose proposals are too expensive, as if its recent rounds had timed out."""
        self._failed[member] = max(self._failed[member], FAILURES_IN_A_ROW)
        self._judge(member, now, self._timeout_ms)
        self._failed_until[member] = self._until[member]

    def is_skipped(self, leader: ReplicaIndex, now: int) -> bool:
        """Return whether a leader is currently being skipped."""
        return now < self._until[leader]

    def has_failed(self, leader: ReplicaIndex, now: int) -> bool:
        """Return whether a leader is being skipped for a failure rather than for mere lateness."""
        return now < self._failed_until[leader]

    def slowest(self) -> list[ReplicaIndex]:
        """Return as many members as may be faulty: those with the most timeouts in a row, then the latest penalties."""
        slowest: list[ReplicaIndex] = []
        powers, remaining = self._quorum.powers, self._quorum.faults
        for member in sorted(range(self._quorum.members), key=lambda who: (-self._failed[who], -self._until[who], who)):
            if powers[member] <= remaining:
                remaining -= powers[member]
                slowest.append(member)
        return slowest

    def grace_for(self, leader: ReplicaIndex, now: int, round_number: int) -> int:
        """Return a skipped leader's grace period in milliseconds, which applies to its proposal and then to the QC.

        Correct leaders are often late under load, and if a faulty member withholds its vote, one early TIMEOUT makes
        their round fail. A leader therefore gets at least the timeout divided by `GRACE_DIVISOR` until it exceeds its
        delay budget, and `grace_ms` after that. After `FAILURES_IN_A_ROW` timeouts it gets no grace period on most
        turns, until one of its proposals arrives before the TC.
        """
        if self._failed[leader] >= FAILURES_IN_A_ROW:
            # Use the round number so that all replicas grant the grace period on the same turns.
            return 0 if round_number // self._quorum.members % TURNS_PER_CHANCE else self.grace_ms
        if self._is_over_budget(leader, now):
            return self.grace_ms
        return max(self.grace_ms, self._timeout_ms // GRACE_DIVISOR)

    @property
    def grace_ms(self) -> int:
        """Return the proposal latency, in milliseconds, up to which a leader is not considered slow."""
        return min(self._timeout_ms, SLOW_FACTOR * self._usual_ms)

    def _knows_usual(self) -> bool:
        """Return whether only members that may all be faulty lack a latency measurement."""
        return self._quorum.tolerates(self._quorum.others(self._took))

    @property
    def _usual_ms(self) -> int:
        """Return the typical proposal latency between two consecutive correct leaders, in milliseconds.

        A Byzantine member can delay both its own proposal and the next, so use the fastest pair of consecutive leaders.
        """
        took = [self._took[who] for who in sorted(self._took)]
        return min(map(max, pairwise([*took, *took[:1]])), default=self._timeout_ms // MIN_DELAY_DIVISOR)

    def _judge(self, member: ReplicaIndex, now: int, took: int) -> None:
        # A longer delay than a timeout comes from the network or from many members, not from this leader alone.
        took = min(took, self._timeout_ms)
        if member != self._own and took > self._timeout_ms // MIN_DELAY_DIVISOR:
            self._until[member] = max(self._until[member], now + self._penalty_factor(member) * took)
            self.until = max(self.until, self._until[member])

    def _charge(self, member: ReplicaIndex, now: int, took: int) -> None:
        """Charge the time by which a round exceeded `grace_ms` to the leader's delay budget."""
        # Over budget, a round may fail merely because it was shortened. Charging for that would prevent recovery.
        if not self._is_over_budget(member, now):
            delay = max(0, min(took, self._timeout_ms) - self.grace_ms)
            since = max(self._forgotten_at[member], now)
            self._forgotten_at[member] = since + self._penalty_factor(member) * delay

    def _is_over_budget(self, member: ReplicaIndex, now: int) -> bool:
        return self._forgotten_at[member] - now > self._penalty_factor(member) * self._timeout_ms // BUDGET_DIVISOR

    def _penalty_factor(self, member: ReplicaIndex) -> int:
        """Scale `PENALTY_FACTOR` by the number of members like this one that could take turns at being slow."""
        quorum = self._quorum
        return PENALTY_FACTOR * min(quorum.max_faulty, max(1, quorum.faults // quorum.powers[member]))
