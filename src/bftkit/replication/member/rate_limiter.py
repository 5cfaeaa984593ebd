"""Limit the CPU time that each peer can consume at this member, using one token bucket per peer.

Work is charged after it is done, at the costs in `bftkit.replication.replica.message_cost`; batches are limited
separately. While a peer's balance is negative, the member neither reads from its connection nor sends it old batch
bodies. This only delays messages, which every protocol tolerates.

In each period, a bucket is refilled with a fixed share of a core, plus twice the usage of the (f + 1)-th busiest
member. Correct members send similar amounts, so they never throttle each other, however high the load. Debt is capped
and is always repaid over time. Invalid messages never cause a disconnect, because a correct member may send some during
a reconfiguration.
"""

from collections import defaultdict

from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.replica.message_cost import SIGNATURE_US

PERIOD_MS = 50
"""Interval between refills of the token buckets."""

SHARE_US_PER_MS = 100
"""Base refill rate for f peers combined, in microseconds of CPU time per millisecond.

A tenth of a core is enough for those peers to fetch 30 MB per second.
"""

BURST_US = 100_000
"""Capacity of a token bucket in microseconds, which is also the maximum debt."""


class RateLimiter:
    """Tracks a token bucket of CPU time for each peer."""

    def __init__(self, context: MemberContext, verifier: Verifier) -> None:
        self._context = context
        self._verifier = verifier
        self._left_us = defaultdict[str, float](lambda: BURST_US)
        self._charged_us = defaultdict[str, int](int)
        """Each peer's usage in the current period."""
        self._period_since = context.now

    def charge(self, peer: str, us: int) -> None:
        """Deduct `us` microseconds of work from a peer's balance."""
        self._left_us[peer] = max(-BURST_US, self._left_us[peer] - us)
        self._charged_us[peer] += us

    def is_in_debt(self, peer: str) -> bool:
        """Return whether a peer has exceeded its rate limit, after applying any refill that is due."""
        if self._context.now >= self._period_since + PERIOD_MS:
            self._refill()
        return self._left_us[peer] < 0

    def _refill(self) -> None:
        now, settings = self._context.now, self._context.settings
        membership = settings.membership
        charged = sorted((self._charged_us[membership.name(peer)] for peer in settings.other_members), reverse=True)
        # Scale by this machine's speed: if verification is slower than its nominal cost, so is all other work.
        share_us = (now - self._period_since) * SHARE_US_PER_MS * SIGNATURE_US / self._verifier.average_us
        faults = membership.quorum.faults
        earned_us = share_us / max(1, faults) + 2 * charged[faults]
        for peer, left_us in self._left_us.items():
            self._left_us[peer] = min(BURST_US, left_us + earned_us)
        self._charged_us.clear()
        self._period_since = now
