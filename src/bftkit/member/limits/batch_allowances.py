"""The allowances of the members for batches: how large they are, and who can pay.

While the others are busy, each member gets about as much as a correct one uses.
"""

from collections.abc import Callable
from enum import IntEnum, auto
from typing import NamedTuple

from bftkit.core.batch import BatchBody
from bftkit.member.context import MonotonicClock, Verifier
from bftkit.member.limits.allowance import OWED_US, SAVED_US, Allowance, correct_work_us, relative_speed, trusts_members
from bftkit.member.limits.contention import Contention
from bftkit.replica.message_cost import batch_us
from bftkit.replica.settings import ReplicaSettings

BUSY_PART = 0.5
"""Part of the share that a member gets while the others are busy."""
LENGTH_DISCOUNT = 8
"""Divisor of the price for the length of a batch while they are not."""
MORE_THAN_OTHERS = 1.1
"""A debt does not count while a member causes at most so many times the work of a correct one."""
OWN_MORE_THAN_OTHERS = 1.35
"""The same when this node judges itself. Higher, because under an even load a leader is up to a third faster than the
others; but so low that it can pay for the rest as proposer."""
OFFERED_PART = 0.25
"""What a member may offer, as a part of what f members may send unasked."""
BURST_US = SAVED_US // 4
"""Most that a member can save up as origin."""
PENALTY_US = 4 * OWED_US
"""Greatest debt after a penalty. While an origin pays it back, a member that has offered the origin's dearest batch
earns the price of the next one."""


class PayerRole(IntEnum):
    """Why a member pays for a batch. It has an allowance for each role. Integers, because they hash faster."""

    ORIGIN = auto()
    """It has sent the batch unasked, in its own name."""
    PROPOSER = auto()
    OFFERER = auto()


_SAVED_US = {PayerRole.ORIGIN: BURST_US, PayerRole.OFFERER: 2 * BURST_US / OFFERED_PART, PayerRole.PROPOSER: SAVED_US}
"""Most savings for each share. An offerer must be able to pass on an origin's whole burst, and a proposer both."""


class Payer(NamedTuple):
    """A member in one role."""

    name: str
    role: PayerRole


class BatchAllowances:
    """The allowances of all members, in all roles."""

    def __init__(
        self, clock: MonotonicClock, settings: Callable[[], ReplicaSettings], contention: Contention, verifier: Verifier
    ) -> None:
        """`settings` returns those of the current epoch; `verifier` measures how long a signature takes."""
        self._clock = clock
        self._settings = settings
        self._contention = contention
        self._verifier = verifier
        self._allowances: dict[Payer, Allowance] = {}

    def length_discount(self, name: str) -> int:
        """Return the divisor of the price for the length of a batch that a member pays for."""
        return 1 if self._contention.others_are_busy(name) else LENGTH_DISCOUNT

    def price(self, name: str, body: BatchBody) -> int:
        """Return the microseconds that a member pays for a batch. They are the same in all roles."""
        return batch_us(body, self.length_discount(name))

    def can_pay(self, payer: Payer) -> bool:
        """Return whether a member has no debt, or no other one needs this node, or it causes as much as others do."""
        if trusts_members(self._settings()):
            return True
        allowance = self._of(payer)
        if allowance.left_us >= 0 or self._grow(payer) >= 0 or self._contention.is_alone(payer.name):
            return True
        if allowance.left_us < -OWED_US - BURST_US:
            return False  # only penalties lead so far
        factor = OWN_MORE_THAN_OTHERS if payer.name == self._settings().name else MORE_THAN_OTHERS
        return allowance.midpoint_us(self._clock.now_ms()) <= factor * self._shares(payer) * self._usual(payer)

    def spend(self, payer: Payer, us: int) -> None:
        """Charge a member for a batch."""
        # A leader takes any amount from an origin that is alone. It must have no debt when others begin to wait.
        if payer.role is PayerRole.ORIGIN or not self._contention.is_alone(payer.name):
            self._grow(payer)
            self._of(payer).spend(us)

    def penalise(self, payer: Payer, us: int) -> None:
        """Charge a member for more than this node's own work. That raises no other member's limit."""
        self._grow(payer)
        self._of(payer).owe(us, PENALTY_US)

    def refund(self, payer: Payer, us: int) -> None:
        """Take back a recent charge."""
        self._of(payer).refund(us)

    def _usual(self, payer: Payer) -> float:
        """Return the recent work of the origin that a member is compared with. This node is one of them."""
        membership, now = self._settings().membership, self._clock.now_ms()
        work = {one.name: self._of(Payer(one.name, PayerRole.ORIGIN)).recent_us(now) for one in membership.members}
        if payer.role is PayerRole.ORIGIN:
            return correct_work_us(work.values(), membership.quorum)
        # A correct member may have to pass on the batches of the busiest one.
        return max(us for name, us in work.items() if name != payer.name)

    def _shares(self, payer: Payer) -> float:
        """Return the size of an allowance, as a multiple of an origin's."""
        quorum = self._settings().membership.quorum
        if payer.role is PayerRole.OFFERER:
            return quorum.faults * OFFERED_PART
        # A correct leader proposes what f faulty members have sent to it alone, and what others offer.
        return quorum.weak if payer.role is PayerRole.PROPOSER else 1

    def _grow(self, payer: Payer) -> float:
        allowance, shares = self._of(payer), self._shares(payer)
        allowance.saved_us = _SAVED_US[payer.role] * shares  # another epoch may tolerate more faults
        part = shares * (BUSY_PART if self._contention.others_are_busy(payer.name) else 1)
        return allowance.grow(self._clock.now_ms(), part * relative_speed(self._verifier))

    def _of(self, payer: Payer) -> Allowance:
        allowance = self._allowances.get(payer)
        if allowance is None:
            saved_us = _SAVED_US[payer.role] * self._shares(payer)
            allowance = self._allowances[payer] = Allowance(self._clock.now_ms(), saved_us)
        return allowance
