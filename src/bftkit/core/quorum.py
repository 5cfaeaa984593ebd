"""Voting power, and the thresholds that all other modules use.

Let W be the total power of a group. With Byzantine faults, the faulty members may hold f = floor((W - 1) / 3), and a
quorum holds q = floor((W + f) / 2) + 1. Two quorums then share more than f, also where W is not 3f + 1 (PBFT §3). With
crash faults, a quorum holds a majority of the power (Raft §5). If every power is 1, these are numbers of members.

A protocol may save a round by tolerating less. With a lower *fault bound*, such as a fifth, f is the largest power
below that share of W, and a quorum holds all the rest, q = W - f.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from enum import StrEnum
from fractions import Fraction
from itertools import accumulate
from math import ceil, floor
from typing import Any

import msgspec

from bftkit.core.bounds import MAX_POWER
from bftkit.core.ids import MemberIndex


class FaultModel(StrEnum):
    """The assumption about how faulty members may behave.

    Attributes:
        CRASH: Faulty members stop, and may restart with their durable state intact.
        BYZANTINE: Faulty members behave arbitrarily, but cannot forge other members' signatures.
    """

    CRASH = "crash"
    BYZANTINE = "byzantine"

    @property
    def bound(self) -> Fraction:
        """The share of the power with which such members can defeat any protocol: a half, or a third."""
        return Fraction(1, 2) if self is FaultModel.CRASH else Fraction(1, 3)


class Quorum(msgspec.Struct, frozen=True):
    """A group's voting powers and thresholds.

    An engine asks about sets of members, with `is_quorum`, `includes_correct`, `reached_by_quorum` and
    `reached_by_correct`. The thresholds are amounts of power, so comparing one with a number of votes is wrong unless
    every power is 1.

    Attributes:
        members: The number of members, n.
        faults: The total power that faulty members may hold, f.
        quorum: The power that a decision requires, q.

            Any two sets with this power share a correct member.
        weak: The power from which a set of members includes a correct member.
        powers: The voting power of each member, by index.
        max_faulty: The largest number of members that may be faulty together.
        max_signers: The number of members that form a quorum whatever their powers, so that no certificate needs more
            signatures.
    """

    members: int
    faults: int
    quorum: int
    weak: int
    powers: tuple[int, ...]
    max_faulty: int
    max_signers: int

    @classmethod
    def of(cls, fault_model: FaultModel, members: int | Sequence[int], bound: Fraction | None = None) -> Quorum:
        """Compute a group's thresholds.

        Args:
            fault_model: The kind of faults to tolerate.
            members: The voting power of each member, or the number of members if every power is 1.
            bound: Faulty members hold less than this share of the power. At most the fault model's own bound counts.

        Returns:
            The thresholds that tolerate as many faults as the bound allows.

        Raises:
            ValueError: The group is empty, a power is not a positive integer, or the total exceeds `MAX_POWER`.
        """
        lightest: Sequence[int]  # the total power of the k lightest members, for k from 1 to n
        if isinstance(members, int):
            powers, lightest = (1,) * members, range(1, members + 1)
        else:
            powers = tuple(members)
            if invalid := [power for power in powers if type(power) is not int or power < 1]:
                raise ValueError(f"a voting power must be an integer of at least 1, got {invalid[0]!r}")
            lightest = list(accumulate(sorted(powers)))
        if not powers:
            raise ValueError(f"a group must have at least one member, got {members or 0}")
        total = lightest[-1]
        if total > MAX_POWER:
            raise ValueError(f"the total voting power must be at most 2**60, got {total:,}; scale the powers down")
        if fault_model is FaultModel.BYZANTINE:
            # Two quorums share at least 2q - W > f, so at least one correct member. And q <= W - f, so the correct
            # members can decide alone (PBFT §3).
            faults = (total - 1) // 3
            quorum, weak = (total + faults) // 2 + 1, faults + 1
        else:
            # Any two majorities intersect. The weak threshold is 1, because no member sends false messages.
            faults, quorum, weak = (total - 1) // 2, total // 2 + 1, 1
        if bound is not None and bound < fault_model.bound:
            faults = ceil(total * bound) - 1
            quorum = total - faults
            weak = min(weak, 1 + faults)
        max_faulty, max_signers = bisect_right(lightest, faults), bisect_left(lightest, quorum) + 1
        return cls(len(powers), faults, quorum, weak, powers, max_faulty, max_signers)

    def requiring(self, power: int) -> Quorum:
        """Derive the same group with another threshold, for a protocol with certificates of two sizes.

        Args:
            power: The power that a certificate needs, such as `outweighing`.

        Returns:
            A copy whose `quorum` is that power. Pass it to `VoteTally` or `certificate_problem`.
        """
        lightest = list(accumulate(sorted(self.powers)))
        return msgspec.structs.replace(self, quorum=power, max_signers=bisect_left(lightest, power) + 1)

    @property
    def outweighing(self) -> int:
        """The power within which the correct members always outweigh the faulty ones, 2f + 1."""
        return 2 * self.faults + 1

    def power_of(self, members: Iterable[MemberIndex]) -> int:
        """Add up the voting power of a set of members.

        Args:
            members: Member indices. A repeated index counts once, and an index outside the group does not count.

        Returns:
            The total power.
        """
        total, powers, count = 0, self.powers, self.members
        for member in dict.fromkeys(members):
            if 0 <= member < count:
                total += powers[member]
        return total

    def is_quorum(self, members: Iterable[MemberIndex]) -> bool:
        """Check whether members hold enough power to decide: the papers' 2f + 1, or a majority.

        Args:
            members: Member indices, as for `power_of`.

        Returns:
            Whether the members form a quorum.
        """
        return self.power_of(members) >= self.quorum

    def is_supermajority(self, members: Iterable[MemberIndex]) -> bool:
        """Check whether members hold more than two thirds of the power, whatever the fault model.

        This is the threshold of a chain's certificates. It exceeds a Byzantine quorum by one if 3 divides the total.

        Args:
            members: Member indices, as for `power_of`.

        Returns:
            Whether their power is more than two thirds of the total.
        """
        return 3 * self.power_of(members) > 2 * sum(self.powers)

    def includes_correct(self, members: Iterable[MemberIndex]) -> bool:
        """Check whether members hold more power than Byzantine members can: the papers' f + 1.

        Args:
            members: Member indices, as for `power_of`.

        Returns:
            Whether at least one of the members follows the protocol. With crash faults, every member does.
        """
        return self.power_of(members) >= self.weak

    def tolerates(self, members: Iterable[MemberIndex]) -> bool:
        """Check whether members may all be faulty at the same time.

        Args:
            members: Member indices, as for `power_of`.

        Returns:
            Whether their power is at most f.
        """
        return self.power_of(members) <= self.faults

    def others(self, members: Iterable[MemberIndex]) -> list[MemberIndex]:
        """List the members outside a set.

        Args:
            members: The indices to leave out.

        Returns:
            The remaining indices, in ascending order.
        """
        excluded = set(members)
        return [member for member in range(self.members) if member not in excluded]

    def reached_by_quorum[Ordered: (int, tuple[Any, ...])](self, values: Sequence[Ordered]) -> Ordered:
        """Find the highest value that a quorum has reached or passed, such as an acknowledged position.

        Args:
            values: One integer or tuple for each member, by index.

        Returns:
            One of the values.

        Raises:
            ValueError: There is not exactly one value for each member.
        """
        return self._reached(values, self.quorum)

    def reached_by_correct[Ordered: (int, tuple[Any, ...])](self, values: Sequence[Ordered]) -> Ordered:
        """Find the highest value that a correct member must have reached or passed, such as a view.

        Args:
            values: One integer or tuple for each member, by index.

        Returns:
            One of the values.

        Raises:
            ValueError: There is not exactly one value for each member.
        """
        return self._reached(values, self.weak)

    def _reached[Ordered: (int, tuple[Any, ...])](self, values: Sequence[Ordered], threshold: int) -> Ordered:
        for value, power in sorted(zip(values, self.powers, strict=True), reverse=True):
            threshold -= power
            if threshold <= 0:
                return value
        raise ValueError("the threshold exceeds the total power")


def members_needed(fault_model: FaultModel, faults: int, bound: Fraction | None = None) -> int:
    """Compute the minimum size of a fault-tolerant group.

    Args:
        fault_model: The kind of faults to tolerate.
        faults: The number of faulty members to tolerate, f.
        bound: The fault bound, as for `Quorum.of`.

    Returns:
        3f + 1 for Byzantine faults, 2f + 1 for crash faults, or 5f + 1 with a bound of a fifth.
    """
    return floor(faults / min(bound or fault_model.bound, fault_model.bound)) + 1
