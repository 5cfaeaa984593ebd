"""The members of an epoch, with their keys and voting powers."""

from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Name, Power, PublicKey
from bftkit.core.ids import MAX_MEMBERS, ReplicaIndex
from bftkit.core.leader_schedule import LeaderSchedule, rotation_by_power
from bftkit.core.public_key import public_key_problem
from bftkit.core.quorum import FaultModel, Quorum


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A member's name, key and voting power."""

    name: Name
    """Determines the member's index. `Validator` uses the public key in hexadecimal."""
    public_key: PublicKey
    """The raw 32-byte Ed25519 public key that verifies the member's signatures."""
    power: Power = 1
    """The weight of the member's votes."""


Members = Annotated[tuple[Member, ...], Meta(max_length=MAX_MEMBERS)]
"""A bounded tuple of `Member` records."""


class Membership:
    """The members of one epoch. A member's index is its place in the order of the names.

    Args:
        members: The members, in any order.
        fault_model: The fault model, which determines the quorum size.

    Raises:
        ValueError: There are no members, a name or key is duplicated, or a key or a power is invalid.
    """

    __slots__ = ("fault_model", "members", "quorum")

    def __init__(self, members: tuple[Member, ...], fault_model: FaultModel) -> None:
        self.members: tuple[Member, ...] = sorted_by_name(members)
        self.fault_model: FaultModel = fault_model
        self.quorum: Quorum = Quorum.of(fault_model, [member.power for member in self.members])
        if len({member.name for member in members}) != len(members):
            raise ValueError("duplicate member name: each member must have a unique name")
        # If two members shared a key, its holder could vote twice.
        if len({member.public_key for member in members}) != len(members):
            raise ValueError("duplicate public key: generate a separate key for each member")
        for member in self.members:
            problem = public_key_problem(member.public_key)
            if problem is not None:
                raise ValueError(f"{member.name}: {problem}")

    def __len__(self) -> int:
        return len(self.members)

    def leaders(self) -> LeaderSchedule:
        """Build the schedule in which the members lead.

        Returns:
            A rotation by voting power.
        """
        return rotation_by_power(self.quorum.powers)

    def name(self, index: ReplicaIndex) -> str:
        """Look up a member's name.

        Args:
            index: The member's index.

        Returns:
            The name.
        """
        return self.members[index].name

    def public_key(self, index: ReplicaIndex) -> bytes:
        """Look up a member's public key.

        Args:
            index: The member's index.

        Returns:
            The raw Ed25519 key.
        """
        return self.members[index].public_key


def sorted_by_name(members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Sort members into index order.

    Args:
        members: The members, in any order.

    Returns:
        The members, sorted by name.
    """
    return tuple(sorted(members, key=lambda member: member.name))
