"""The fault thresholds and quorum sizes that all other modules use.

Byzantine faults: f = floor((n - 1) / 3) and q = floor((n + f) / 2) + 1, so that two quorums share at least f + 1
members for every n, including those that are not 3f + 1 (PBFT §3). Crash faults: q is a majority (Raft §5).
"""

from enum import StrEnum

import msgspec


class FaultModel(StrEnum):
    """The assumption about how faulty members may behave."""

    CRASH = "crash"
    """Faulty members stop, and may restart with their durable state intact."""
    BYZANTINE = "byzantine"
    """Faulty members behave arbitrarily, but cannot forge other members' signatures."""


class Quorum(msgspec.Struct, frozen=True):
    """A group's voting thresholds.

    Each member counts once, regardless of its leader share.
    """

    members: int
    """The number of members, n."""
    faults: int
    """The number of members that may be faulty, f."""
    quorum: int
    """The number of matching votes that a decision requires, q.

    Any two sets of this size share a correct member.
    """
    weak: int
    """Number of matching votes that guarantees at least one vote from a correct member."""

    @property
    def clocks(self) -> int:
        """Number of clock readings needed to prove a time.

        The number is f + 1 in both fault models, because any clock may be wrong.
        """
        return self.faults + 1

    @classmethod
    def of(cls, fault_model: FaultModel, members: int) -> "Quorum":
        """Compute a group's thresholds.

        Args:
            fault_model: The kind of faults to tolerate.
            members: Number of voting members.

        Returns:
            The thresholds that tolerate as many faults as possible.

        Raises:
            ValueError: `members` is less than 1.
        """
        if members < 1:
            raise ValueError(f"a group must have at least one member, got {members}")
        if fault_model is FaultModel.BYZANTINE:
            # Two quorums share at least 2q - n > f members, so at least one correct one. And q <= n - f, so the correct
            # members can decide alone (PBFT §3).
            faults = (members - 1) // 3
            return cls(members, faults, (members + faults) // 2 + 1, faults + 1)
        # Any two majorities intersect. The weak threshold is 1, because no member sends false messages.
        return cls(members, (members - 1) // 2, members // 2 + 1, 1)

    def witnesses(self, *, is_member: bool = True) -> int:
        """Compute how many peers must store a new log's progress mark before its replica votes (decision 0057).

        Any two witness sets must intersect, so that a replica that has lost its disk finds out. They share a correct
        member if the replica counts among the f faulty members.

        Args:
            is_member: False for a learner, which chooses among all n members and therefore needs a quorum.

        Returns:
            The number of witnesses; 0 for a group's only member.
        """
        if not is_member:
            return self.quorum
        others = self.members - 1
        return min(others, max(others // 2 + 1, self.quorum - 1))


def members_needed(fault_model: FaultModel, faults: int) -> int:
    """Compute the minimum size of a fault-tolerant group.

    Args:
        fault_model: The kind of faults to tolerate.
        faults: The number of faulty members to tolerate, f.

    Returns:
        3f + 1 for Byzantine faults, or 2f + 1 for crash faults.
    """
    return 3 * faults + 1 if fault_model is FaultModel.BYZANTINE else 2 * faults + 1
