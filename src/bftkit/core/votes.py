"""Tally votes, collect them into certificates, and detect equivocation."""

from collections.abc import Callable
from typing import Any

import msgspec

from bftkit.core.bounds import Signature
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import MemberIndex
from bftkit.core.quorum import Quorum
from bftkit.core.statement import MemberSignature, Statement


class EquivocationProof(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Proof of equivocation, consisting of two statements that one member signed for the same slot.

    Attributes:
        signer: The member that signed both statements.
        first: One of the statements.
        first_signature: The member's signature of `first`.
        second: The statement that conflicts with `first`.
        second_signature: The member's signature of `second`.
    """

    signer: MemberIndex
    first: Statement
    first_signature: Signature
    second: Statement
    second_signature: Signature

    def claims(self) -> tuple[MemberSignature, MemberSignature]:
        """List the signatures to verify.

        Returns:
            Both signatures, each with its signer and statement.
        """
        return (
            MemberSignature(self.signer, self.first, self.first_signature),
            MemberSignature(self.signer, self.second, self.second_signature),
        )

    @property
    def proves_equivocation(self) -> bool:
        """Return whether the statements contradict each other.

        The caller verifies their signatures separately.
        """
        return self.first.slot == self.second.slot and self.first.content != self.second.content


class VoteTally:
    """Adds up the voting power of the votes for one slot, grouped by content digest.

    Only a signer's first vote counts, so the tally holds at most one vote per member. A conflicting second vote yields
    evidence of equivocation.

    Args:
        quorum: The group's voting powers.
    """

    __slots__ = ("_powers", "_quorum", "_votes")

    def __init__(self, quorum: Quorum) -> None:
        self._quorum = quorum
        self._votes: dict[MemberIndex, tuple[Statement, bytes]] = {}
        # A running total per content digest, so that checking a threshold after every vote needs no loop.
        self._powers: dict[bytes, int] = {}

    def add(self, signer: MemberIndex, statement: Statement, signature: bytes) -> EquivocationProof | None:
        """Count a vote.

        Args:
            signer: The member that voted.
            statement: The signed statement, which must belong to this tally's slot.
            signature: The verified signature.

        Returns:
            Evidence if the vote conflicts with the signer's earlier vote, otherwise None.
        """
        earlier = self._votes.get(signer)
        if earlier is None:
            self._votes[signer] = (statement, signature)
            self._powers[statement.content] = self._powers.get(statement.content, 0) + self._quorum.powers[signer]
            return None
        # A repeated vote, for example after a restart, is not a conflict even if its signature differs.
        if earlier[0] == statement:
            return None
        return EquivocationProof(signer, earlier[0], earlier[1], statement, signature)

    def take(self, signer: MemberIndex, vote: Any) -> EquivocationProof | None:
        """Count a signed message. A subclass can override this method to collect signature shares.

        Args:
            signer: The member that voted.
            vote: A verified `SignedMessage`.

        Returns:
            Evidence if the vote conflicts with the signer's earlier vote, otherwise None.
        """
        return self.add(signer, vote.statement(), vote.signature)

    def has(self, signer: MemberIndex) -> bool:
        """Check whether a member has voted.

        Args:
            signer: The member's index.

        Returns:
            Whether the tally contains a vote from this member.
        """
        return signer in self._votes

    def includes_correct(self, content: bytes) -> bool:
        """Check whether a correct member must be among the voters for a value.

        Args:
            content: The value's digest.

        Returns:
            Whether the voters hold more power than Byzantine members can.
        """
        return self._powers.get(content, 0) >= self._quorum.weak

    def power(self, content: bytes) -> int:
        """Add up the votes for a value.

        Args:
            content: The value's digest.

        Returns:
            The total power of its voters.
        """
        return self._powers.get(content, 0)

    def dissenters(self, content: bytes) -> list[MemberIndex]:
        """List the members that have voted for another value.

        Args:
            content: The value's digest.

        Returns:
            Their indices, in the order of their votes.
        """
        if self._powers.keys() <= {content}:
            return []
        return [signer for signer, (vote, _) in self._votes.items() if vote.content != content]

    def signatures(self, content: bytes) -> dict[MemberIndex, bytes]:
        """Collect the votes for a value.

        Args:
            content: The value's digest.

        Returns:
            The signatures by signer.
        """
        return {signer: signature for signer, (vote, signature) in self._votes.items() if vote.content == content}

    def certificate(self, content: bytes) -> QuorumCertificate | None:
        """Build a certificate for a value.

        Args:
            content: The value's digest.

        Returns:
            A certificate from at most `Quorum.max_signers` voters, or None if the voters are not a quorum.
        """
        quorum = self._quorum
        if self._powers.get(content, 0) < quorum.quorum:
            return None
        # Further signatures would prove nothing more, and every receiver would have to verify them.
        chosen: dict[MemberIndex, bytes] = {}
        # In the order of the members and not of arrival, so that members with equal votes build equal certificates.
        for signer in sorted(self._votes):
            vote, signature = self._votes[signer]
            if vote.content == content:
                chosen[signer] = signature
                if len(chosen) == quorum.max_signers:
                    break
        statement, _ = self._votes[min(chosen)]
        return QuorumCertificate.of(statement, chosen, quorum.members)

    def missing(self, content: bytes) -> tuple[MemberIndex, ...]:
        """List the members that have not voted for a value.

        Args:
            content: The value's digest.

        Returns:
            Their indices in ascending order.
        """
        return tuple(self._quorum.others(self.signatures(content)))


class CertificateCollector:
    """Turns votes into certificates, for an engine whose members cast one vote of each kind per view.

    The caller bounds the memory: it drops votes for views that are far ahead, and calls `discard_before`.

    Args:
        quorum: The group's voting powers.
        make_tally: Creates the tally for one kind and view.

    Attributes:
        tallies: The votes so far, by kind and view.
    """

    __slots__ = ("_accused", "_make_tally", "_quorum", "tallies")

    def __init__(self, quorum: Quorum, make_tally: Callable[[Quorum], VoteTally] = VoteTally) -> None:
        self._quorum = quorum
        self._make_tally = make_tally
        self._accused: dict[MemberIndex, int] = {}
        """The latest view for which each member has been reported."""
        self.tallies: dict[tuple[str, int], VoteTally] = {}

    def add(self, signer: MemberIndex, vote: Any) -> QuorumCertificate | EquivocationProof | None:
        """Count a vote.

        Args:
            signer: The member that voted.
            vote: A verified `SignedMessage`.

        Returns:
            Evidence if the signer has equivocated, a certificate if the vote's value has a quorum, or else None.
            A signer is reported again only for a later view.
        """
        statement = vote.statement()
        tally = self.tallies.get((statement.kind, statement.view))
        if tally is None:
            tally = self.tallies[statement.kind, statement.view] = self._make_tally(self._quorum)
        evidence = tally.take(signer, vote)
        if evidence is None:
            return tally.certificate(statement.content)
        if statement.view <= self._accused.get(signer, -1):
            return None
        self._accused[signer] = statement.view
        return evidence

    def discard_before(self, view: int) -> None:
        """Discard the votes of earlier views.

        Args:
            view: The lowest view to keep.
        """
        self.tallies = {key: tally for key, tally in self.tallies.items() if key[1] >= view}
