"""The messages of an attacked group, and the rules by which the adversary holds them back."""

from hashlib import sha256
from typing import Any

from bftkit.core.ids import ReplicaIndex, canonical
from bftkit.core.quorum import Quorum
from bftkit.core.statement import SignedMessage, Statement
from bftkit.testing.engines.group import EngineGroup, Instance
from bftkit.testing.engines.moves import Move, Phase


class Packet:
    """One distinct message of one sender, with all that the adversary can see in it."""

    def __init__(self, group: EngineGroup, sender: Instance, message: Any) -> None:
        self.sender = sender
        self.message = message
        self.encoded: bytes = canonical((sender.number, message))
        self.is_proposal: bool = group.values.is_proposal(message)
        self.is_vote: bool = group.values.is_vote(sender.context, sender.identity, message)
        self.statement: Statement | None = message.statement() if isinstance(message, SignedMessage) else None
        """What the sender has signed, if anything."""
        self.signers: dict[Statement, list[ReplicaIndex]] = {}
        """All signatures in the message."""
        for claim in group.spec.claims(sender.identity, message):
            self.signers.setdefault(claim.statement, []).append(claim.signer)
        cited = (each for each in self.signers if each != self.statement and each.content in group.values.by_digest)
        self.evidence: int = max((each.view for each in cited), default=-1)
        """The highest view of a vote for a value that the message forwards, or -1."""
        first = self.statement or (None if self.is_proposal else next(iter(self.signers), None))
        self.phase: Phase
        if first is None:
            self.phase = Phase(type(message).__name__, sender.engine.view, sender.position + 1)
        else:
            self.phase = Phase(type(message).__name__ if self.is_proposal else first.kind, first.view, first.position)
        self.receivers: dict[Instance, tuple[int, int, int] | None] = {}
        """The instances to which it was addressed, each with its progress after the last delivery, if there was one."""


class Barriers:
    """Decides which messages do not reach which instances, by instance number."""

    def __init__(self, quorum: Quorum) -> None:
        self._quorum = quorum
        self.withheld: dict[Phase, set[int]] = {}
        """The receivers that must not see the certificate of each phase."""
        self.secrets: set[Phase] = set()
        """The withheld phases that would reveal a hidden decision."""
        self.muted: dict[Phase, set[int]] = {}
        self.thinned: dict[Phase, Move] = {}
        self.isolated: set[int] = set()
        self.deciders: dict[int, int] = {}
        """The instances that are isolated to hide a decision, each with the position."""
        self.seen: dict[int, dict[Statement, set[ReplicaIndex]]] = {}
        """The signatures that have reached each instance since it last started."""
        self._signed: dict[Statement, set[ReplicaIndex]] = {}

    def is_isolated(self, instance: Instance) -> bool:
        """Return whether an instance is disconnected and paused."""
        return instance.number in self.isolated or instance.number in self.deciders

    def withholds(self, phase: Phase, receiver: Instance) -> bool:
        """Return whether a receiver must not see the certificate of a phase."""
        return receiver.number in self.withheld.get(phase, ())

    def thins(self, phase: Phase, receiver: Instance, payload: bytes) -> bool:
        """Return whether a `THIN` move holds back a payload. A retransmission shares the fate of the original."""
        move = self.thinned.get(phase)
        if move is None or receiver.number not in move.members:
            return False
        return sha256(b"%d %d " % (move.variant, receiver.number) + payload).digest()[0] % 2 == 0

    def holds_back(self, packet: Packet, receiver: Instance) -> bool:
        """Return whether a message must not arrive now, although its sender and its receiver are connected."""
        phase = packet.phase
        if packet.sender.number in self.muted.get(phase, ()) or self.thins(phase, receiver, packet.encoded):
            return True
        # A leader's message is a phase of its own, whichever certificates it shows.
        if packet.is_proposal or not packet.signers or (packet.statement is not None and not packet.is_vote):
            return self.withholds(phase, receiver)
        for statement, signers in packet.signers.items():
            if self.withholds(Phase(*statement.slot), receiver):
                # A member always receives its own vote, also again after a restart.
                own = self._signed.get(statement, set()) & {receiver.identity}
                if self._quorum.is_quorum([*self.seen.get(receiver.number, {}).get(statement, ()), *own, *signers]):
                    return True
        return False

    def note_sent(self, packet: Packet) -> None:
        """Record a message that an engine sends for the first time."""
        if packet.statement is not None and packet.sender.honest:
            self._signed.setdefault(packet.statement, set()).add(packet.sender.identity)

    def note_arrival(self, packet: Packet, receiver: Instance) -> None:
        """Record the signatures that a message shows to its receiver."""
        seen = self.seen.setdefault(receiver.number, {})
        for statement, signers in packet.signers.items():
            seen.setdefault(statement, set()).update(signers)

    def lift(self, phase: Phase, receivers: set[int]) -> None:
        """Let the messages of a phase pass to some receivers."""
        self.withheld.get(phase, set()).difference_update(receivers)
        self.muted.pop(phase, None)
        self.thinned.pop(phase, None)

    def obstacles(self) -> list[Phase]:
        """List the phases that are withheld or muted without hiding a decision."""
        phases = [*self.withheld, *self.muted]
        return [each for each in phases if (self.withheld.get(each) or each in self.muted) and each not in self.secrets]
