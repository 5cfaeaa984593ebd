"""Search for an attack, guided by the protocol states that earlier attacks have reached (decision 0146).

A deep fork needs several unlikely events in a row, and independent random attacks seldom produce them all. The search
therefore stores the shortest known way to each abstract state. Later attacks replay those moves and continue at random,
so each event has to be found only once (Ecoffet et al., "First return, then explore", Nature 2021).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from random import Random

from bftkit.testing.engines.adversarial_group import AdversarialGroup
from bftkit.testing.engines.moves import BODIES, DECISION, Move, Phase, Tactic
from bftkit.testing.engines.protocol_state import ProtocolState, state_of

HORIZON = 20
"""Number of phases by which an attack continues after the state from which it starts."""

_LONGEST = 4 * HORIZON
"""Number of phases after which states are no longer stored, because returning to them would cost too much."""

_FRESH_STARTS = 8
"""One attack in this many starts from the beginning."""

_DISTURBANCES = (
    Tactic.MUTE,
    Tactic.THIN,
    Tactic.ISOLATE,
    Tactic.COMPACT,
    Tactic.RESTART,
    Tactic.TIMEOUT,
    Tactic.SUBMIT,
)
"""The tactics that neither create nor hide a certificate."""

Mix = dict[tuple[Tactic, str], float]
"""The probability of each tactic in each kind of phase."""


@dataclass(slots=True)
class _Path:
    """The shortest known way to a state."""

    setup: Sequence[str]
    moves: Sequence[Move] = ()
    phases: int = 0
    steps: int = 0
    mix: Mix = field(default_factory=dict)
    turning_points: Sequence[Phase] = ()
    """The phases on the way that had a move or a certificate."""
    visits: int = 0


class Search:
    """The states that the attacks of one test case have reached.

    Args:
        random: The source of all choices.
        tactics: The tactics that attacks may use.
        after_checkpoint: Whether attacks make no move before the first checkpoint is certified.
    """

    def __init__(self, random: Random, tactics: Sequence[Tactic], *, after_checkpoint: bool = False) -> None:
        self.random = random
        self.tactics = tactics
        self.after_checkpoint = after_checkpoint
        self._paths: dict[tuple[bool, tuple[int, ...]], dict[Hashable, _Path]] = {}
        self._spent: Counter[Hashable] = Counter()

    def note(self, state: ProtocolState, path: _Path) -> None:
        """Store the way to a state, unless a shorter one is known."""
        paths = self._paths.setdefault((state.is_hidden, state.threat), {})
        known = paths.setdefault(state.detail, path)
        if path.steps < known.steps:
            paths[state.detail], path.visits = path, known.visits

    def next_attack(self, setup: Sequence[str], then: Sequence[str] = ()) -> Attack:
        """Choose a state to continue from.

        Args:
            setup: The first commands of the scenario, if the attack starts from the beginning.
            then: The commands that follow the attack.
        """
        if not self._paths or self.random.randrange(_FRESH_STARTS) == 0:
            return Attack(self, _Path(setup), then)
        # Threats share the effort in proportion to their size, however few states they have. Within a threat, the
        # states that are quick to reach get more attempts.
        level = min(self._paths, key=lambda each: self._spent[each] / (1 + each[0]) / (1 + each[0] + sum(each[1])))
        path = min(self._paths[level].values(), key=lambda each: (each.visits + 1) * (each.phases + 1) ** 2)
        path.visits += 1
        self._spent[level] += (path.phases + HORIZON) ** 2
        return Attack(self, path, then)


class Attack:
    """The strategy of one run: it replays the way to a stored state, continues at random, and reports new states.

    Each attack draws its own mix of tactics, because frequent faults of one kind mask the defects that need another
    (Groce et al., "Swarm Testing", ISSTA 2012). Most mixes forge, withhold votes and hide decisions, and add a few
    disturbances. An attack inherits half of the mix that has reached its state, so successful mixes spread.
    """

    def __init__(self, search: Search, start: _Path, then: Sequence[str]) -> None:
        self._search = search
        self._random = random = search.random
        self._start = start
        self._then = then
        self._mix = {key: rate for key, rate in start.mix.items() if random.random() < 1 / 2}
        self._disturbances: list[Tactic] | None = None
        # An early move may have doomed an otherwise promising way, so every other attack draws one phase again.
        self._redrawn = random.choice([None, random.choice(start.turning_points or [None])])
        self._turning_points: list[Phase] = []
        self._moves = [move for move in start.moves if move.phase != self._redrawn]

    def lines(self) -> list[str]:
        """Return the scenario with all moves so far."""
        return [*self._start.setup, *map(str, self._moves), f"attack {self._start.phases + HORIZON}", *self._then]

    def __call__(self, group: AdversarialGroup, phase: Phase) -> list[Move]:
        """Report the group's state, and choose the moves for a phase."""
        if self._search.after_checkpoint and not group.certificates:
            return []
        is_replay = len(group.phases) < self._start.phases and phase != self._redrawn
        if len(group.phases) <= _LONGEST and (not is_replay or self._redrawn in group.phases):
            made = [move for move in self._moves if move.phase in group.phases]
            way = _Path(self._start.setup, made, len(group.phases), group.steps, self._mix, self._turning_points[:])
            self._search.note(state_of(group), way)
        if phase in group.moves:
            moves = []
        elif phase.kind == DECISION and group.spec.signing and group.has_hidden_decision():
            moves = [Move(phase, Tactic.FORGET)]  # the members must decide again and again, until they decide otherwise
        else:
            tactics = () if is_replay else _tactics_for(group, phase)
            drawn = [each for each in tactics if self._random.random() < self._rate(group, phase, each)]
            moves = [self._move(group, phase, each) for each in drawn]
        if moves or phase in group.moves or _has_votes(group, phase) or _has_certificate(group, phase):
            self._turning_points.append(phase)
        self._moves += moves
        return moves

    def _rate(self, group: AdversarialGroup, phase: Phase, tactic: Tactic) -> float:
        """Return the probability of a tactic in one kind of phase, and draw it when it is first needed."""
        random = self._random
        if self._disturbances is None:
            # Where the adversary has certificates to play with, disturbances mostly get in its way.
            possible = [*_DISTURBANCES, Tactic.WITHHOLD, Tactic.REVEAL]
            count = min(random.randint(0, len(possible)) for _ in range(3 if group.spec.signing else 1))
            self._disturbances = random.sample(possible, count)
        if (tactic, phase.kind) not in self._mix:
            is_often = _has_votes(group, phase) if tactic is Tactic.WITHHOLD else tactic is not Tactic.REVEAL
            if tactic not in self._search.tactics:
                rate = 0.0
            elif is_often and tactic not in _DISTURBANCES:
                rate = random.choice((0, 1 / 2, 1 / 2, 1))
            elif tactic in self._disturbances:
                rate = random.choice((0, 1 / 8, 1 / 4, 1 / 2))
            elif tactic is Tactic.REVEAL or (tactic is Tactic.WITHHOLD and _has_certificate(group, phase)):
                rate = random.choice((0, 0, 0, 1 / 2))
            else:
                rate = 0.0
            self._mix[tactic, phase.kind] = rate
        return self._mix[tactic, phase.kind]

    def _move(self, group: AdversarialGroup, phase: Phase, tactic: Tactic) -> Move:
        random = self._random
        if tactic in (Tactic.HIDE, Tactic.FORGET):
            return Move(phase, tactic)
        # A Byzantine member's engine may miss a certificate. Disturbing it otherwise would only stop its proposals.
        hides_votes = tactic is Tactic.WITHHOLD and _has_votes(group, phase)
        candidates = [one.number for one in group.instances if one.honest or hides_votes]
        members = random.sample(candidates, random.randint(1, len(candidates)))
        earlier, variant = None, 0
        if tactic in (Tactic.FORGE, Tactic.THIN):
            members, variant = (
                random.choice((members, [one.number for one in group.instances])),
                random.randrange(10_000),
            )
        elif tactic is Tactic.REVEAL:
            begun = [each for each in group.packets if each in group.phases]
            withheld = [each for each in group.barriers.obstacles() if each in begun]
            any_phase = begun if tactic in (self._disturbances or ()) else []
            earlier = random.choice(random.choice((withheld[-1:], withheld, any_phase)) or withheld or begun)
        elif tactic in (Tactic.ISOLATE, Tactic.MUTE) or (
            tactic is Tactic.WITHHOLD and not hides_votes and random.random() < 1 / 2
        ):
            # If the remaining members are not a quorum, the group only stalls.
            while len(members) > 1 and not group.quorum.is_quorum(group.quorum.others(members)):
                members.pop()
        return Move(phase, tactic, tuple(sorted(members)), earlier, variant)


def _has_votes(group: AdversarialGroup, phase: Phase) -> bool:
    """Return whether a phase has votes for a value."""
    statements = (packet.statement for packet in group.packets.get(phase, ()) if packet.is_vote)
    return any(each is not None and each.content in group.values.by_digest for each in statements)


def _has_certificate(group: AdversarialGroup, phase: Phase) -> bool:
    """Return whether a message of a phase, such as a proposal, shows the certificate of an earlier phase."""
    return any(packet.evidence >= 0 for packet in group.packets.get(phase, ()) if not packet.is_vote)


def _tactics_for(group: AdversarialGroup, phase: Phase) -> Iterator[Tactic]:
    """Yield the tactics that can have an effect in a phase."""
    if phase.kind == DECISION:
        yield from (Tactic.HIDE, Tactic.FORGET, Tactic.SUBMIT)
        return
    yield from (Tactic.WITHHOLD, Tactic.THIN)
    if phase.kind == BODIES:
        return
    yield from (Tactic.MUTE, Tactic.ISOLATE, Tactic.RESTART, Tactic.TIMEOUT, Tactic.SUBMIT)
    if group.checkpoints:
        yield Tactic.COMPACT
    if any(each in group.phases for each in group.packets):
        yield Tactic.REVEAL
    # A Byzantine member signs a copy of every vote, so it can also forge one that reports a certificate.
    is_byzantine = not all(one.honest for one in group.instances)
    if is_byzantine and any(
        not one.sender.honest or (one.is_vote and one.evidence >= 0) for one in group.packets[phase]
    ):
        yield Tactic.FORGE
