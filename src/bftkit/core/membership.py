"""The replicas of an epoch: members, which vote, and learners, which only follow the log."""

import re
from typing import Annotated

import msgspec
from msgspec import Meta

from bftkit.core.bounds import Name, PublicKey
from bftkit.core.ids import MAX_MEMBERS, MAX_REPLICAS, ReplicaIndex
from bftkit.core.leader_schedule import MAX_WEIGHT
from bftkit.core.public_key import public_key_problem
from bftkit.core.quorum import FaultModel, Quorum

_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")


def name_problem(name: str) -> str | None:
    """Return why a name is not valid for a replica, or None."""
    if _NAME.fullmatch(name):
        return None
    return "a name has 1 to 63 characters of a-z, 0-9, '.', '_' and '-', and starts with a letter or a digit"


class Member(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The name and key of one replica. Its addresses are no part of the configuration (decision 0056)."""

    name: Name
    public_key: PublicKey
    """Raw Ed25519 public key, 32 bytes. It verifies everything that the replica signs."""
    weight: Annotated[int, Meta(ge=1, le=MAX_WEIGHT)] = 1
    """How often the member leads, compared with the others. Quorums ignore it."""


Members = Annotated[tuple[Member, ...], Meta(max_length=MAX_MEMBERS)]
"""The members of a group, or its learners."""

Names = Annotated[tuple[Name, ...], Meta(max_length=MAX_REPLICAS)]
"""Names of members and learners."""


class Membership:
    """The replicas of one epoch, by index.

    Members come first, in the order of their names, then the learners, which have no vote. `len()` and `quorum` count
    only the members.

    Raises ValueError if a name or key occurs twice, a key may not be registered, or there is no member.
    """

    __slots__ = ("_index_of_name", "fault_model", "members", "quorum", "replicas")

    def __init__(self, members: tuple[Member, ...], fault_model: FaultModel, learners: tuple[Member, ...] = ()) -> None:
        self.members: tuple[Member, ...] = sorted_by_name(members)
        # Learners come last. So the index of a member is also its bit in certificates, and a new learner changes the
        # index of no member.
        self.replicas: tuple[Member, ...] = self.members + sorted_by_name(learners)
        self.fault_model: FaultModel = fault_model
        self.quorum: Quorum = Quorum.of(fault_model, len(self.members))
        self._index_of_name = {member.name: index for index, member in enumerate(self.replicas)}
        if len(self._index_of_name) != len(self.replicas):
            raise ValueError("two members have one name")
        # With one key for two members, one replica could give two votes.
        if len({member.public_key for member in self.replicas}) != len(self.replicas):
            raise ValueError("two members have one key")
        for member in self.replicas:
            problem = public_key_problem(member.public_key)
            if problem is not None:
                raise ValueError(f"{member.name}: {problem}")

    def __len__(self) -> int:
        return len(self.members)

    def name(self, index: ReplicaIndex) -> str:
        """Return the name of the replica at an index."""
        return self.replicas[index].name

    def public_key(self, index: ReplicaIndex) -> bytes:
        """Return the key of the replica at an index."""
        return self.replicas[index].public_key

    def index(self, name: str) -> ReplicaIndex | None:
        """Return the index of the replica with this name, or None if it is not part of the epoch."""
        return self._index_of_name.get(name)

    def voter(self, name: str) -> ReplicaIndex | None:
        """Return the index of the member with this name, or None if it has no vote in the epoch."""
        index = self._index_of_name.get(name)
        return index if index is not None and self.has_vote(index) else None

    def has_vote(self, index: ReplicaIndex) -> bool:
        """Return whether the replica at an index is a member, not a learner."""
        return index < len(self.members)


def sorted_by_name(members: tuple[Member, ...]) -> tuple[Member, ...]:
    """Return replicas in the order of their names."""
    return tuple(sorted(members, key=lambda member: member.name))
