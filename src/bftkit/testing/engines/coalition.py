"""What the Byzantine members of an attacked group send.

A Byzantine member runs the engine only as a source of well-formed proposals. It casts no vote of its own, but signs a
copy of the correct members' votes, so that a certificate forms whenever the adversary wants one.
"""

from random import Random
from typing import Any

from bftkit.core.ids import canonical
from bftkit.core.statement import Statement
from bftkit.testing.adversary.moves import Move
from bftkit.testing.adversary.phases import Packet
from bftkit.testing.engines.forger import Forger
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.message_kinds import describe_message


def packet_of(group: EngineGroup, sender: Instance, message: Any) -> Packet[Instance]:
    """Return what the adversary can see in a message of a bare engine."""
    values = group.values
    return Packet.of(
        group.spec,
        sender,
        message,
        values.by_digest,
        view=sender.engine.view,
        position=sender.position,
        is_proposal=values.is_proposal(message) or values.opens_view(sender.context, sender.identity, message),
        is_vote=values.is_vote(sender.context, sender.identity, message),
    )


class Coalition:
    """The Byzantine members of one group."""

    def __init__(self, group: EngineGroup, forger: Forger) -> None:
        self._group = group
        self._forger = forger
        self._copies: dict[tuple[Instance, Statement, bool], Packet[Instance] | None] = {}
        self._forgeries: dict[tuple[Move, Packet[Instance]], tuple[Packet[Instance], Statement | None] | None] = {}

    @property
    def members(self) -> list[Instance]:
        """Return the instances that the adversary controls."""
        return [one for one in self._group.instances if not one.honest]

    def votes(self, packets: list[Packet[Instance]], receiver: Instance, *, dissent: bool) -> list[Packet[Instance]]:
        """Return the Byzantine votes for one receiver, given the messages of a phase.

        Args:
            packets: All messages of the phase so far.
            receiver: The instance that will get the votes.
            dissent: Whether to vote against the correct members, which moves the receiver on without a certificate.
        """

        def rank(vote: Packet[Instance]) -> tuple[int | bytes, ...]:
            # Support the receiver's own value, or else the most popular value, or else report as little as possible.
            assert vote.statement is not None
            is_value = vote.statement.content in self._group.values.by_digest
            voters = len(self._forger.votes[vote.statement])
            is_own = is_value and vote.sender is receiver
            # Of two reports that name a vote without its signature, the older has the lower view in its encoding.
            age = b"" if is_value else canonical(vote.message)
            return -is_value, -is_own, vote.evidence, len(vote.encoded), -voters, age

        model = min((each for each in packets if each.is_vote and each.sender.honest), key=rank, default=None)
        copies = (self.copy(member, model, dissent=dissent) for member in self.members if model is not None)
        return [copy for copy in copies if copy is not None]

    def copy(self, member: Instance, vote: Packet[Instance], *, dissent: bool = False) -> Packet[Instance] | None:
        """Return a Byzantine member's copy of a vote, or its vote against that one, or None if `check` refuses it."""
        assert vote.statement is not None
        key = (member, vote.statement, dissent)
        if key not in self._copies:
            if dissent:
                message = self._forger.dissent(member, vote.message)
            else:
                message = self._group.accepted(member.context, member.identity, vote.message)
            self._copies[key] = None if message is None else self.packet(member, message, "SIGNS")
        return self._copies[key]

    def forgery(self, move: Move, original: Packet[Instance]) -> tuple[Packet[Instance], Statement | None] | None:
        """Return a move's variant of a message with the vote that it builds on, or None if there is no variant.

        All receivers of the move get the same variant, so that it can gather a quorum.
        """
        if (move, original) not in self._forgeries:
            self._forgeries[move, original] = None
            if forged := self._forger.forge(original.sender, original.message, Random(move.variant)):
                self._group.values.note_sent(original.sender.number, forged.message)
                self._forger.overhear(original.sender, forged.message, None)
                packet = self.packet(original.sender, forged.message)
                packet.phase = original.phase
                self._forgeries[move, original] = packet, forged.basis
        return self._forgeries[move, original]

    def packet(self, member: Instance, message: Any, verb: str = "FORGES") -> Packet[Instance]:
        """Wrap and trace a message that the adversary has built."""
        if self._group.traced:
            self._group.add_trace(f"{member.name} {verb} {describe_message(message, self._group.names)}")
        return packet_of(self._group, member, message)
