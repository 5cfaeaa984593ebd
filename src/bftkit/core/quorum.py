"""Fault thresholds. No other module computes any.

Byzantine faults: f = floor((n - 1) / 3) and q = floor((n + f) / 2) + 1, so that two quorums share at least f + 1
members for every n, including those that are not 3f + 1 (PBFT §3). Crash faults: q is a majority (Raft §5).
"""

from enum import StrEnum

import msgspec


class FaultModel(StrEnum):
    """What faulty members may do."""

    CRASH = "crash"
    """They stop, and may restart with everything that they had made durable."""
    BYZANTINE = "byzantine"
    """They do anything, except forge signatures of other members."""


class Quorum(msgspec.Struct, frozen=True):
    """The thresholds of one membership. They count members; the weights of members have no influence."""

    members: int
    """n: number of members."""
    faults: int
    """f: number of members that may be faulty."""
    quorum: int
    """q: matching votes that decide. Any two sets of this size share a correct member."""
    weak: int
    """Matching votes of which at least one comes from a correct member."""

    @property
    def clocks(self) -> int:
        """Return how many clocks must show a time: f + 1 with crash faults too, as any clock may be wrong."""
        return self.faults + 1

    @classmethod
    def of(cls, fault_model: FaultModel, members: int) -> "Quorum":
        """Return the thresholds for `members` members. Raise ValueError if there is none."""
        if members < 1:
            raise ValueError("a membership needs at least one member")
        if fault_model is FaultModel.BYZANTINE:
            # Two quorums share at least 2q - n > f members, so at least one correct one. And q <= n - f, so the correct
            # members can decide alone (PBFT §3).
            faults = (members - 1) // 3
            return cls(members, faults, (members + faults) // 2 + 1, faults + 1)
        # Any two majorities share a member. One message is enough where one correct member must have sent it, as no
        # member sends false ones.
        return cls(members, (members - 1) // 2, members // 2 + 1, 1)

    def witnesses(self, *, is_member: bool = True) -> int:
        """Return how many other members must store the mark of a new log before its replica votes (decision 0057).

        Any two such sets share a member, and a correct one if the replica counts among the f faulty members. A learner
        chooses among all n members, so it needs a quorum. The only member of a group needs none.
        """
        if not is_member:
            return self.quorum
        others = self.members - 1
        return min(others, max(others // 2 + 1, self.quorum - 1))


def members_needed(fault_model: FaultModel, faults: int) -> int:
    """Return how many members a group needs to survive this number of faults."""
    return 3 * faults + 1 if fault_model is FaultModel.BYZANTINE else 2 * faults + 1
