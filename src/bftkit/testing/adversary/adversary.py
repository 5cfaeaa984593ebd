"""The state of an attack: which moves have been made, which messages they hold back, and which targets are isolated."""

from collections import Counter
from collections.abc import Sequence
from hashlib import sha256

from bftkit.core.ids import MemberIndex
from bftkit.core.quorum import Quorum
from bftkit.core.statement import Statement
from bftkit.testing.adversary.moves import Move, Tactic
from bftkit.testing.adversary.phases import Packet, Phase, Target

_ORDER = list(Tactic)


class Adversary[T: Target]:
    """Decides which messages reach which targets, for one engine's log. It has no clock, and draws nothing.

    Args:
        quorum: The thresholds of the engine.
        targets: The bare engines or nodes, by number.
    """

    def __init__(self, quorum: Quorum, targets: Sequence[T]) -> None:
        self.quorum = quorum
        self.targets = targets
        self.moves: dict[Phase, list[Move]] = {}
        """The moves that are planned or made, except `standing` ones."""
        self.standing: dict[Phase, list[Move]] = {}
        """The moves that hold back the messages of each phase that spans a view."""
        self.phases: dict[Phase, None] = {}
        """The phases that have begun, in order."""
        self.hits: Counter[Tactic] = Counter()
        """Number of moves that have been made when their phases began, by tactic."""
        self.packets: dict[Phase, list[Packet[T]]] = {}
        """The distinct messages that have been sent."""
        self.withheld: dict[Phase, set[int]] = {}
        """The receivers that must not see the certificate of each phase."""
        self._lost: set[Phase] = set()
        """The withheld phases whose certificate the messages of other phases may show."""
        self.secrets: set[Phase] = set()
        """The withheld phases that would reveal a hidden decision."""
        self._blocking: dict[Phase, list[Move]] = {}
        """The `MUTE`, `PARTITION` and `THIN` moves that are in effect."""
        self.isolated: set[int] = set()
        self.deciders: dict[int, int] = {}
        """The targets that are isolated to hide a decision, each with the position."""
        self.seen: dict[int, dict[Statement, set[MemberIndex]]] = {}
        """The signatures that have reached each target since it last started."""
        self._signed: dict[Statement, set[MemberIndex]] = {}

    # --- Moves ---

    def plan(self, move: Move) -> None:
        """Add a move to the attack."""
        for span in move.spans:
            self.standing.setdefault(span, []).append(move)
        if not move.spans:
            self.moves.setdefault(move.phase, []).append(move)

    def begin(self, phase: Phase) -> list[Move]:
        """Begin a new phase, and return its moves in order. The caller performs those that act on a target."""
        self.phases[phase] = None
        moves = sorted(self.moves.get(phase, ()), key=lambda move: _ORDER.index(move.tactic))
        for move in moves:
            self.hits[move.tactic] += 1
            match move.tactic:
                case Tactic.WITHHOLD:
                    self.withheld.setdefault(phase, set()).update(move.members)
                case Tactic.LOSE:
                    self.withheld.setdefault(phase, set()).update(move.members)
                    self._lost.add(phase)
                case Tactic.WIPE:
                    for receivers in filter(None, self.withheld.values()):
                        receivers.update(move.members)
                case Tactic.MUTE | Tactic.PARTITION | Tactic.THIN:
                    self._blocking.setdefault(phase, []).append(move)
                case Tactic.ISOLATE:
                    self.isolated = set(move.members)
        return moves

    def tactic_against(self, decision: Phase, decider: T) -> Tactic | None:
        """Return whether the moves for a decision `HIDE` it or make its decider `FORGET` it, or None for neither."""
        tactics = [move.tactic for move in self.moves.get(decision, ())]
        if Tactic.HIDE in tactics and Tactic.FORGET not in tactics:
            return Tactic.FORGET if self.deciders or not decider.honest else Tactic.HIDE
        return Tactic.FORGET if Tactic.FORGET in tactics else None

    def keep_secret(self, phase: Phase) -> None:
        """Withhold the phase that has led to a hidden decision from all targets."""
        self.withheld[phase] = set(range(len(self.targets)))
        self.secrets.add(phase)

    def lift(self, phase: Phase, receivers: set[int]) -> None:
        """Let the messages of a phase pass to some receivers."""
        self.withheld.get(phase, set()).difference_update(receivers)
        self._blocking.pop(phase, None)

    def obstacles(self) -> list[Phase]:
        """List the phases that are withheld, muted or partitioned without hiding a decision."""
        blocked = [each for each, moves in self._blocking.items() if any(one.tactic != Tactic.THIN for one in moves)]
        phases = [*self.withheld, *blocked]
        return [each for each in phases if (self.withheld.get(each) or each in blocked) and each not in self.secrets]

    # --- Verdicts ---

    def is_isolated(self, target: T) -> bool:
        """Return whether a target is disconnected."""
        return target.number in self.isolated or target.number in self.deciders

    def withholds(self, phase: Phase, receiver: T) -> bool:
        """Return whether a receiver must not see the certificate of a phase."""
        return receiver.number in self.withheld.get(phase, ())

    def blocks(self, phase: Phase, sender: int | None, receiver: int, payload: bytes = b"") -> bool:
        """Return whether a move holds back a message of a phase, whichever signatures the message carries.

        A retransmission of a payload shares the fate of the original.
        """
        for move in self.standing.get(phase) or self._blocking.get(phase) or ():
            is_listed = receiver in move.members
            match move.tactic:
                case Tactic.MUTE:
                    is_hit = sender in move.members
                case Tactic.PARTITION:
                    is_hit = (sender in move.members) != is_listed
                case Tactic.THIN:
                    is_hit = is_listed and sha256(b"%d %d " % (move.variant, receiver) + payload).digest()[0] % 2 == 0
                case _:
                    is_hit = is_listed
            if is_hit:
                return True
        return False

    def holds_back(self, packet: Packet[T], receiver: T) -> bool:
        """Return whether a message must not arrive now, although its sender and its receiver are connected."""
        phase, link = packet.phase, (packet.sender.number, receiver.number)
        if self.blocks(phase, *link, packet.encoded) or self.blocks(packet.span, *link):
            return True
        # A leader's message is a phase of its own, whichever certificates it shows.
        if packet.is_proposal or not packet.signers or (packet.statement is not None and not packet.is_vote):
            return self.withholds(phase, receiver)
        for statement, signers in packet.signers.items():
            slot = Phase(*statement.slot)
            if self.withholds(slot, receiver) and (slot == phase or slot not in self._lost):
                # A member always receives its own vote, also again after a restart.
                own = self._signed.get(statement, set()) & {receiver.identity}
                if self.quorum.is_quorum([*self.seen.get(receiver.number, {}).get(statement, ()), *own, *signers]):
                    return True
        return False

    # --- Observations ---

    def note_sent(self, packet: Packet[T]) -> None:
        """Record a message that a target sends for the first time."""
        self.packets.setdefault(packet.phase, []).append(packet)
        if packet.statement is not None and packet.sender.honest:
            self._signed.setdefault(packet.statement, set()).add(packet.sender.identity)

    def note_arrival(self, packet: Packet[T], receiver: T) -> None:
        """Record the signatures that a message shows to its receiver."""
        seen = self.seen.setdefault(receiver.number, {})
        for statement, signers in packet.signers.items():
            seen.setdefault(statement, set()).update(signers)

    def note_decision(self, target: T, position: int) -> None:
        """Reconnect the targets that hide a decision up to a position, because another target has it now."""
        if target.number not in self.deciders:
            self.deciders = {number: each for number, each in self.deciders.items() if each > position}
