"""The simulator's adversarial scheduler, which attacks any engine by view, message kind and receiver.

Independent random losses rarely break a consensus protocol, because retransmission repairs them. A fork needs
correlated faults: for example, only one member receives the final votes of a view, and is then cut off while the others
elect a new leader. A schedule therefore consists of a few *rules* per view, each of which affects a whole kind of
message for several timeouts (round-based faults; Winter et al., "Randomized Testing of Byzantine Fault Tolerant
Algorithms", OOPSLA 2023). A rule takes effect after a random number of events, like a change point in probabilistic
concurrency testing (Burckhardt et al., ASPLOS 2010).

The scheduler only makes decisions, and the simulator applies them to whole nodes. A simulated run is too expensive to
replay thousands of times, so each schedule is independent. For bare engines, see `bftkit.testing.engines.search`.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from random import Random
from typing import Any, NamedTuple

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex
from bftkit.core.statement import SignedMessage, Statement

ANY = "*"
"""The kind that matches every event in a view."""

DECISION = "decision"
"""The kind of event in which a member is the first to decide a position."""


BODIES = "bodies"
"""The kind of message that carries batch bodies."""


class Label(NamedTuple):
    """All that the scheduler knows about a message or a decision."""

    view: int
    kind: str


def label_of(spec: EngineSpec, sender: ReplicaIndex, message: Any, sender_view: int) -> Label:
    """Classify an engine message.

    A message takes the view and kind of its first signed statement, so that a rule for a vote also applies to
    certificates and forwarded copies of that vote. Proposals and unsigned messages are classified by type.
    """
    if isinstance(message, SignedMessage):
        statement: Statement | None = message.statement()
    else:
        statement = next((claim.statement for claim in spec.claims(sender, message)), None)
    if statement is None:
        return Label(sender_view, type(message).__name__)
    view = getattr(message, "view", statement.view)  # a statement may name one of the many rounds of a view
    return Label(view, type(message).__name__ if type(message) in spec.proposals else statement.kind)


class Action(StrEnum):
    """The effect of a rule on the members that it lists."""

    DROP = "drop"
    """Matching messages to the members are lost."""
    DELAY = "delay"
    """Matching messages to the members arrive when the rule expires."""
    PARTITION = "partition"
    """Matching messages between the members and the rest of the group are lost."""
    TIMEOUT = "timeout"
    """Just before each member receives its first matching message, its clock jumps ahead and its timers fire."""
    ISOLATE = "isolate"
    """The member that causes the event is disconnected, and the member that was isolated before is reconnected.

    After a decision, the votes that led to it reach no other member. The others must then decide the same position
    again, so only a later decision ends this isolation early.
    """
    RESTART = "restart"
    """Each member crashes right after it sends its first matching message."""
    CRASH = "crash"
    """The members crash together."""
    SUBMIT = "submit"
    """Each member receives a new batch that no other member has."""


class Rule(msgspec.Struct, frozen=True):
    """One step of an attack."""

    view: int
    kind: str
    action: Action
    members: tuple[int, ...]
    """Instance numbers, so that a rule can treat twins differently."""
    duration_ms: int = 0
    """How long the rule applies, a crashed member stays down, or a clock jumps ahead."""
    after: int = 0
    """Number of matching events that pass before the rule takes effect."""

    def __str__(self) -> str:
        duration = f" for {self.duration_ms}" if self.duration_ms else ""
        after = f" after {self.after}" if self.after else ""
        return f"view {self.view} on {self.kind}{after} {self.action} {' '.join(map(str, self.members))}{duration}"


class Adversary:
    """Applies rules to the events of one run. All times are in virtual milliseconds."""

    def __init__(self) -> None:
        self._waiting: dict[Label, list[Rule]] = {}
        self._events: Counter[Label] = Counter()
        self._active: dict[Label, list[tuple[Rule, int]]] = {}
        """The rules that have taken effect, each with its expiry time."""
        self._used: set[tuple[Rule, int]] = set()
        self._isolated = self._isolated_until = self._decider_until = 0
        self._hidden: dict[Label, int] = {}

    def add(self, rules: Iterable[Rule]) -> None:
        """Add rules to the schedule."""
        for rule in rules:
            self._waiting.setdefault(Label(rule.view, rule.kind), []).append(rule)

    def observe(self, now: int, member: int, label: Label, cause: Label | None = None) -> list[Rule]:
        """Count a sent message or a decision, and return the rules that take effect.

        The caller performs the `CRASH` and `SUBMIT` rules among them. For a decision, `cause` is the message
        that led to it.
        """
        started: list[Rule] = []
        for key in (label, Label(label.view, ANY)):
            if waiting := self._waiting.get(key):
                count = self._events[key]
                self._events[key] += 1
                due = [rule for rule in waiting if rule.after <= count and self._can_start(rule, now, member)]
                for rule in due:
                    waiting.remove(rule)
                    self._active.setdefault(key, []).append((rule, now + rule.duration_ms))
                started += due
        for rule in started:
            if rule.action is Action.ISOLATE:
                self._isolated, self._isolated_until = member, now + rule.duration_ms
                if label.kind == DECISION:
                    self._decider_until = self._hidden[cause or label] = self._isolated_until
        return started

    def _can_start(self, rule: Rule, now: int, member: int) -> bool:
        if rule.action is not Action.ISOLATE:
            return True
        return member in rule.members and (rule.kind == DECISION or self._decider_until <= now)

    def connects(self, now: int, sender: int, receiver: int) -> bool:
        """Return whether neither member is isolated."""
        return self._isolated_until <= now or self._isolated not in (sender, receiver)

    def delay_ms(self, now: int, sender: int, receiver: int, label: Label) -> int | None:
        """Return how long to hold back a message that is about to arrive, or None to drop it."""
        if not self.connects(now, sender, receiver) or self._hidden.get(label, now) > now:
            return None
        for rule, until in self._matching(label):
            if until <= now:
                continue
            affected = receiver in rule.members
            if rule.action is Action.PARTITION:
                affected = affected != (sender in rule.members)
            if affected and rule.action in (Action.DROP, Action.DELAY, Action.PARTITION):
                return until - now if rule.action is Action.DELAY else None
        return 0

    def take(self, action: Action, member: int, label: Label) -> Rule | None:
        """Return the rule for an action that affects each listed member only once, and mark it as used."""
        for rule, _ in self._matching(label):
            if rule.action is action and member in rule.members and (rule, member) not in self._used:
                self._used.add((rule, member))
                return rule
        return None

    def _matching(self, label: Label) -> list[tuple[Rule, int]]:
        return [*self._active.get(label, ()), *self._active.get(Label(label.view, ANY), ())]


class EngineTraits(msgspec.Struct, frozen=True):
    """The message kinds and the time scale of an engine, as observed in a short run."""

    normal_kinds: tuple[str, ...]
    """Kinds of messages that decide a batch while no member fails, in order of first use."""
    other_kinds: tuple[str, ...]
    """Kinds of messages that appear only after faults."""
    first_view: int
    """The view in which the first batch is proposed."""
    timeout_ms: int
    """Approximate time that the group needs to replace a failed leader."""


class Strategy:
    """Draws the rules of one run.

    Each run uses a random subset of the actions, because frequent faults of one kind can mask a bug that needs another
    (Groce et al., "Swarm Testing", ISSTA 2012).
    """

    def __init__(self, random: Random, traits: EngineTraits, instances: int) -> None:
        self._random = random
        self._traits = traits
        self._all = tuple(range(instances))
        self._rates = {action: random.choice(_RATES[action]) for action in Action}
        self._drops_bodies = random.random() < 1 / 3
        self._decisions_per_view = random.choice((1, 1, 3))
        self._hiding = random.choice((0.5, 1.0, 1.0))

    def rules(self, view: int) -> Iterator[Rule]:
        """Yield random rules for one view."""
        random, normal, other = self._random, self._traits.normal_kinds, self._traits.other_kinds
        if random.random() < self._hiding:
            after = random.randrange(self._decisions_per_view)
            yield Rule(view, DECISION, Action.ISOLATE, self._all, _LONG * self._traits.timeout_ms, after)
            yield Rule(view, DECISION, Action.SUBMIT, self._some(), 0, after)
        for action, rate in self._rates.items():
            kinds = (*normal, *other)
            match action:
                case Action.DROP if self._drops_bodies:
                    kinds = (*kinds, BODIES)
                case Action.PARTITION:
                    kinds = (ANY,)
                case Action.ISOLATE | Action.SUBMIT:
                    kinds = normal
                case Action.CRASH:
                    kinds = (DECISION, *normal)
            for kind in kinds:
                # Blocking a view change mostly postpones it, which explores nothing new.
                stalls = kind in other and action in (Action.DROP, Action.DELAY)
                if random.random() < (rate / 3 if stalls else rate):
                    yield self._rule(view, kind, action)

    def _rule(self, view: int, kind: str, action: Action) -> Rule:
        timeout_ms, after = self._traits.timeout_ms, self._change_point()
        members = self._random.choice((self._all, self._some()))
        match action:
            case Action.DROP if kind in self._traits.normal_kinds:
                return Rule(view, kind, action, self._some(), _LONG * timeout_ms, after)
            case Action.DROP | Action.DELAY | Action.PARTITION:
                return Rule(view, kind, action, self._some(), self._duration(), after)
            case Action.ISOLATE:
                return Rule(view, kind, action, self._all, self._duration(), after)
            case Action.TIMEOUT:
                return Rule(view, kind, action, members, self._duration(), after)
        return Rule(view, kind, action, members, 0, after)

    def _some(self) -> tuple[int, ...]:
        """Draw a non-empty set of members, with every size equally likely."""
        return tuple(sorted(self._random.sample(self._all, self._random.randint(1, len(self._all)))))

    def _duration(self) -> int:
        """Draw between one and eight timeouts, since engines lengthen their timeouts after a failed view."""
        return round(self._traits.timeout_ms * 8 ** self._random.random())

    def _change_point(self) -> int:
        """Draw the number of events that a rule lets pass, which is usually zero."""
        return self._random.choice((0, 0, 0, 0, 1, 2, self._random.randrange(3 * len(self._all))))


_LONG = 30
"""Duration, in timeouts, of a rule that should outlast its view."""

_RATES = {
    Action.DROP: (0.0, 0.15, 0.3, 0.6),
    Action.DELAY: (0.0, 0.0, 0.25),
    Action.PARTITION: (0.0, 0.0, 0.3, 0.8),
    Action.TIMEOUT: (0.0, 0.1, 0.3),
    Action.ISOLATE: (0.0, 0.0, 0.2, 0.6),
    Action.RESTART: (0.0, 0.0, 0.3),
    Action.CRASH: (0.0, 0.0, 0.2),
    Action.SUBMIT: (0.1, 0.4),
}
"""For each action, the probabilities per view and message kind from which a run draws one."""
