"""Count votes, and keep proof if a member votes twice."""

import msgspec

from bftkit.core.bounds import Signature
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import MemberSignature, Statement


class Evidence(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Two signed statements of one member for the same slot: proof of equivocation that every replica can verify."""

    signer: ReplicaIndex
    first: Statement
    first_signature: Signature
    second: Statement
    second_signature: Signature

    def claims(self) -> tuple[MemberSignature, MemberSignature]:
        """Return both signatures, for verification."""
        return (
            MemberSignature(self.signer, self.first, self.first_signature),
            MemberSignature(self.signer, self.second, self.second_signature),
        )

    @property
    def proves_equivocation(self) -> bool:
        """Return whether the statements contradict each other. The caller verifies their signatures separately."""
        return self.first.slot == self.second.slot and self.first.content != self.second.content


class VoteTally:
    """Count the votes for one slot by content, one for each signer.

    The first verified vote of a signer counts. A second vote for another content does not count and yields evidence. So
    the tally holds at most one vote for each member.
    """

    __slots__ = ("_masks", "_members", "_votes")

    def __init__(self, members: int) -> None:
        self._members = members
        self._votes: dict[ReplicaIndex, tuple[Statement, bytes]] = {}
        # One bit for each signer, by content: engines call `count` for every vote, and so it needs no loop.
        self._masks: dict[bytes, int] = {}

    def add(self, signer: ReplicaIndex, statement: Statement, signature: bytes) -> Evidence | None:
        """Count a verified vote; return evidence if its signer voted for another content before."""
        earlier = self._votes.get(signer)
        if earlier is None:
            self._votes[signer] = (statement, signature)
            self._masks[statement.content] = self._masks.get(statement.content, 0) | 1 << signer
            return None
        # A repeated vote, after a restart for example, contradicts nothing, even if its signature is another one.
        if earlier[0] == statement:
            return None
        return Evidence(signer, earlier[0], earlier[1], statement, signature)

    def has(self, signer: ReplicaIndex) -> bool:
        """Return whether a vote of this signer is counted."""
        return signer in self._votes

    def count(self, content: bytes) -> int:
        """Return the number of votes for a content."""
        return self._masks.get(content, 0).bit_count()

    def can_reach(self, threshold: int) -> bool:
        """Return whether a content has `threshold` votes, or could still get them from members that have not voted."""
        most = max((mask.bit_count() for mask in self._masks.values()), default=0)
        return most + self._members - len(self._votes) >= threshold

    def signatures(self, content: bytes) -> dict[ReplicaIndex, bytes]:
        """Return the signatures of all votes for a content, by signer."""
        return {signer: signature for signer, (vote, signature) in self._votes.items() if vote.content == content}

    def certificate(self, content: bytes, threshold: int) -> QuorumCertificate | None:
        """Return a certificate if a content has `threshold` votes, else None.

        It contains exactly `threshold` signatures, those of the lowest indices.
        """
        if self.count(content) < threshold:
            return None
        # More than `threshold` signatures would prove nothing more, and every receiver would have to verify them.
        chosen: dict[ReplicaIndex, bytes] = {}
        statement: Statement | None = None
        # In the order of the members and not of arrival, so that replicas with equal votes build equal certificates.
        for signer in sorted(self._votes):
            vote, signature = self._votes[signer]
            if vote.content == content:
                chosen[signer] = signature
                statement = vote
                if len(chosen) == threshold:
                    break
        if statement is None:
            return None
        return QuorumCertificate.of(statement, chosen, self._members)

    def missing(self, content: bytes) -> tuple[ReplicaIndex, ...]:
        """Return the members that have not voted for a content."""
        mask = self._masks.get(content, 0)
        return tuple(index for index in range(self._members) if not mask >> index & 1)
