"""An allowance: the processor time that one member may still cause here for one kind of work.

Work is charged at the prices of `bftkit.replica.message_cost`. Those are the prices of one processor; on a slower or
busier one, where verifying a signature takes longer, allowances grow more slowly. A debt is limited, and time always
pays it back. So an allowance delays messages, which every protocol survives, and silences no member.
"""

from collections.abc import Iterable

from bftkit.core.quorum import FaultModel, Quorum
from bftkit.member.context import Verifier
from bftkit.replica.message_cost import DEAREST_BATCH_US, SIGNATURE_US
from bftkit.replica.settings import ReplicaSettings

SHARE_US_PER_MS = 100
"""Growth of an allowance, in microseconds for each millisecond: a tenth of a core."""
SAVED_US = 160_000
"""Most that a member can save up: the price of about two batches of 1,024 requests."""
OWED_US = DEAREST_BATCH_US
"""Greatest debt for one piece of work: what the whole share pays in a second."""
HALVED_MS = 1_000
"""Time after which work counts half as much when members are compared."""
PAUSE_MS = 10
"""Pause before a member in debt is looked at again."""


def trusts_members(settings: ReplicaSettings) -> bool:
    """Return whether a group needs no allowances: it tolerates no Byzantine member, which could do worse than flood."""
    return settings.spec.fault_model is FaultModel.CRASH or not settings.membership.quorum.faults


def relative_speed(verifier: Verifier) -> float:
    """Return how fast this node is now, as a part of the speed at which the prices were measured."""
    return SIGNATURE_US / verifier.average_us


def correct_work_us(work_us: Iterable[float], quorum: Quorum) -> float:
    """Return the work of the busiest member but f: those may be faulty."""
    return sorted(work_us, reverse=True)[quorum.faults]


class Allowance:
    """What one member may still cause, in microseconds; negative while it is in debt."""

    __slots__ = ("_largest_us", "_now_ms", "_peak_us", "_piece_us", "_recent_us", "left_us", "saved_us")

    def __init__(self, now_ms: int, saved_us: float = SAVED_US) -> None:
        self.saved_us: float = saved_us
        """Most that can be saved up."""
        self.left_us: float = saved_us
        self._recent_us = 0.0
        """The recent work at the time of the last `grow`, and all work since."""
        self._peak_us = 0.0
        """The recent work just after the last piece."""
        self._piece_us = 0.0
        """The work since the last `grow`. It counts as one piece, such as all answers to a request."""
        self._largest_us = 0.0
        """What the largest piece has added to that peak, even if it was refunded."""
        self._now_ms = now_ms

    def grow(self, now_ms: int, part: float = 1.0) -> float:
        """Add this part of the share for the time since the last call; return what is left."""
        self.left_us = min(self.saved_us, self.left_us + (now_ms - self._now_ms) * SHARE_US_PER_MS * part)
        self._recent_us, self._now_ms = self.recent_us(now_ms), now_ms
        self._piece_us = 0.0
        return self.left_us

    def spend(self, us: int) -> None:
        """Charge work, even if it is more than what is left."""
        self.owe(us, OWED_US)
        faded = self._recent_us / self._peak_us if self._peak_us else 0.0
        weight = _weighed(us)
        self._piece_us += weight
        self._largest_us = max(self._piece_us, faded * self._largest_us)
        self._peak_us = self._recent_us = self._recent_us + weight

    def owe(self, us: int, most_owed_us: int) -> None:
        """Take from what is left, up to a debt of `most_owed_us`; this does not count as recent work."""
        self.left_us = max(self.left_us - us, min(self.left_us, -most_owed_us))

    def refund(self, us: int) -> None:
        """Take back a recent charge."""
        self.left_us = min(self.saved_us, self.left_us + us)
        self._peak_us = self._recent_us = max(0, self._recent_us - _weighed(us))

    def recent_us(self, now_ms: int) -> float:
        """Return the recent work of the member: each piece counts half as much after `HALVED_MS`."""
        return float(self._recent_us * 0.5 ** ((now_ms - self._now_ms) / HALVED_MS))

    def midpoint_us(self, now_ms: int) -> float:
        """Return the recent work, and half of what has faded since the last piece: its low point favours large pieces.

        That adds half of the largest piece at most. While the group stalls, the work of the others fades too, and an
        old peak would make each member look like a flood.
        """
        recent_us = self.recent_us(now_ms)
        return recent_us + min(self._peak_us - recent_us, self._largest_us) / 2


def _weighed(us: int) -> float:
    """Return how much a piece of work counts in comparisons: a long one up to twice, as it also delays all votes."""
    return us * (1 + min(1, us / OWED_US))
