"""One account for each member, for all work that it causes here besides its batches, which have their own rules.

Work is charged afterwards, at the prices of `bftkit.replication.replica.message_cost`. A member in debt waits: its
connection is not read, and it is sent no old bodies. That only delays messages, which every protocol survives.

In each period an account earns a share of a core, and twice what the busiest member but f was charged. So correct
members, which send about the same, never wait for each other however much they need. A debt is limited, and time always
pays it back. Invalid messages never lead to a disconnect: around a reconfiguration a correct member may send some.
"""

from collections import defaultdict

from bftkit.replication.member.context import MemberContext, Verifier
from bftkit.replication.replica.message_cost import SIGNATURE_US

PERIOD_MS = 50
"""Time from one earning to the next."""

SHARE_US_PER_MS = 100
"""What f accounts together earn in any case: a tenth of a core, for which 30 MB a second can be fetched."""

SAVED_US = 100_000
"""Most that a member can save up, and most that it can owe."""


class Accounts:
    """The accounts of all other members."""

    def __init__(self, context: MemberContext, verifier: Verifier) -> None:
        self._context = context
        self._verifier = verifier
        self._left_us = defaultdict[str, float](lambda: SAVED_US)
        self._charged_us = defaultdict[str, int](int)
        """What each member was charged in this period."""
        self._period_since = context.now

    def charge(self, peer: str, us: int) -> None:
        """Charge a member for work that it has caused, in microseconds."""
        self._left_us[peer] = max(-SAVED_US, self._left_us[peer] - us)
        self._charged_us[peer] += us

    def is_in_debt(self, peer: str) -> bool:
        """Return whether a member has to wait."""
        if self._context.now >= self._period_since + PERIOD_MS:
            self._earn()
        return self._left_us[peer] < 0

    def _earn(self) -> None:
        now, settings = self._context.now, self._context.settings
        membership = settings.membership
        charged = sorted((self._charged_us[membership.name(peer)] for peer in settings.other_members), reverse=True)
        # Where a signature takes longer than its price, all other work does too.
        share_us = (now - self._period_since) * SHARE_US_PER_MS * SIGNATURE_US / self._verifier.average_us
        faults = membership.quorum.faults
        earned_us = share_us / max(1, faults) + 2 * charged[faults]
        for peer, left_us in self._left_us.items():
            self._left_us[peer] = min(SAVED_US, left_us + earned_us)
        self._charged_us.clear()
        self._period_since = now
