"""The replicas of an epoch: members, which vote, and learners, which only follow the log."""

import re
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Name, Power, PublicKey
from bftkit.core.ids import MAX_MEMBERS, MAX_REPLICAS, ReplicaIndex
from bftkit.core.leader_schedule import MAX_LEADER_SHARE, LeaderSchedule, rotation_by_power, schedule_of
from bftkit.core.public_key import public_key_problem
from bftkit.core.quorum import FaultModel, Quorum

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


def name_problem(name: str) -> str | None:
    """Validate a replica name.

    Args:
        name: The name to validate.

    Returns:
        An error message, or None if the name is valid.
    """
    if _NAME.fullmatch(name):
        return None
    return "a name must have 1 to 63 characters from a-z, 0-9, '.', '_' and '-', and start with a letter or a digit"


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A replica's name and key.

    Addresses are not part of the configuration (decision 0056).
    """

    name: Name
    public_key: PublicKey
    """The raw 32-byte Ed25519 public key that verifies the replica's signatures."""
    leader_share: Annotated[int, Meta(ge=1, le=MAX_LEADER_SHARE)] = 1
    """How often the member leads, relative to the other members.

    This is not voting power. Shares apply only to a group in which all powers are equal.
    """
    authority: Name = ""
    """Name of the organization that runs the member, or an empty string in a group without authorities."""
    power: Power = 1
    """The weight of the member's votes. `Node` and its clients accept only 1."""


Members = Annotated[tuple[Member, ...], Meta(max_length=MAX_MEMBERS)]
"""A bounded tuple of `Member` records, used for both members and learners."""

Names = Annotated[tuple[Name, ...], Meta(max_length=MAX_REPLICAS)]
"""A bounded tuple of replica names."""


class Membership:
    """The replicas of one epoch, by index.

    Members come first, sorted by name, followed by the learners. `len()` and `quorum` count only the members.

    Args:
        members: The voting replicas, in any order.
        fault_model: The fault model, which determines the quorum size.
        learners: The non-voting replicas, in any order.

    Raises:
        ValueError: There are no members, a name or key is duplicated, or a key or a power is invalid.
    """

    __slots__ = ("_index_of_name", "fault_model", "members", "quorum", "replicas")

    def __init__(self, members: tuple[Member, ...], fault_model: FaultModel, learners: tuple[Member, ...] = ()) -> None:
        self.members: tuple[Member, ...] = sorted_by_name(members)
        # Learners come last, so a member's index is also its bit in certificates, and adding a learner does not
        # renumber the members.
        self.replicas: tuple[Member, ...] = self.members + sorted_by_name(learners)
        self.fault_model: FaultModel = fault_model
        self.quorum: Quorum = Quorum.of(fault_model, [member.power for member in self.members])
        self._index_of_name = {member.name: index for index, member in enumerate(self.replicas)}
        if len(self._index_of_name) != len(self.replicas):
            raise ValueError("duplicate member name: each member and learner must have a unique name")
        # If two members shared a key, one replica could vote twice.
        if len({member.public_key for member in self.replicas}) != len(self.replicas):
            raise ValueError("duplicate public key: generate a separate key for each member and learner")
        for member in self.replicas:
            problem = public_key_problem(member.public_key)
            if problem is not None:
                raise ValueError(f"{member.name}: {problem}")

    def __len__(self) -> int:
        return len(self.members)

    def leaders(self) -> LeaderSchedule:
        """Build the schedule in which the members lead.

        Returns:
            A rotation by voting power or, if all powers are equal, by leader share.

        Raises:
            ValueError: A leader share is out of range, or both the powers and the shares are unequal.
        """
        shares = [member.leader_share for member in self.members]
        if len(set(self.quorum.powers)) == 1:
            return schedule_of(shares)
        if len(set(shares)) > 1:
            raise ValueError("members with unequal voting powers lead by power, so their leader shares must be equal")
        return rotation_by_power(self.quorum.powers)

    def name(self, index: ReplicaIndex) -> str:
        """Look up a replica's name.

        Args:
            index: The index of a member or learner.

        Returns:
            The name.
        """
        return self.replicas[index].name

    def public_key(self, index: ReplicaIndex) -> bytes:
        """Look up a replica's public key.

        Args:
            index: The index of a member or learner.

        Returns:
            The raw Ed25519 key.
        """
        return self.replicas[index].public_key

    def index(self, name: str) -> ReplicaIndex | None:
        """Look up a member or learner by name.

        Args:
            name: The replica's name.

        Returns:
            Its index, or None if the replica is not part of the epoch.
        """
        return self._index_of_name.get(name)

    def voter(self, name: str) -> ReplicaIndex | None:
        """Look up a voting member by name.

        Args:
            name: The replica's name.

        Returns:
            Its index, or None if the replica is a learner or is unknown.
        """
        index = self._index_of_name.get(name)
        return index if index is not None and self.has_vote(index) else None

    def has_vote(self, index: ReplicaIndex) -> bool:
        """Check whether a replica votes.

        Args:
            index: The replica's index.

        Returns:
            True for a member, False for a learner.
        """
        return index < len(self.members)


def sorted_by_name(members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Sort replicas into index order.

    Args:
        members: Members or learners, in any order.

    Returns:
        The replicas, sorted by name.
    """
    return tuple(sorted(members, key=lambda member: member.name))
