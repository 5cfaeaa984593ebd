"""The adversarial scheduler, which attacks any engine by view, message kind and receiver.

Independent random losses rarely break a consensus protocol, because retransmission repairs them. A fork needs
correlated faults: for example, only one member receives the final votes of a view, and is then cut off while the others
elect a new leader. A schedule therefore consists of a few *rules* per view, each of which affects a whole kind of
message for several timeouts (round-based faults; Winter et al., "Randomized Testing of Byzantine Fault Tolerant
Algorithms", OOPSLA 2023). A rule takes effect after a random number of events, like a change point in probabilistic
concurrency testing (Burckhardt et al., ASPLOS 2010).

The scheduler only makes decisions. The conformance kit applies them to bare engines, and the simulator to whole
members.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from random import Random
from typing import Any, NamedTuple

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.ids import ReplicaIndex

ANY = "*"
"""The kind that matches every event in a view."""

DECISION = "decision"
"""The kind of event in which a member is the first to decide a position."""


class Label(NamedTuple):
    """All that the scheduler knows about a message or a decision."""

    view: int
    kind: str


def label_of(spec: EngineSpec, sender: ReplicaIndex, message: Any, sender_view: int) -> Label:
    """Classify an engine message.

    A message takes the view and kind of its first signed statement, so that a rule for a vote also applies to
    certificates and forwarded copies of that vote. Proposals and unsigned messages are classified by type.
    """
    for claim in spec.claims(sender, message):
        is_proposal = type(message) in spec.proposals
        return Label(claim.statement.view, type(message).__name__ if is_proposal else claim.statement.kind)
    return Label(sender_view, type(message).__name__)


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
    """The member that causes the event is disconnected. The votes that led to a decision reach no other member."""
    RESTART = "restart"
    """Each member crashes right after it sends its first matching message."""
    CRASH = "crash"
    """The members crash together."""
    FORGE = "forge"
    """A Byzantine sender alters its matching messages to the members."""
    SUBMIT = "submit"
    """Each member receives a new batch that no other member has."""
    READ = "read"
    """Each member starts a linearizable read."""


class Rule(msgspec.Struct, frozen=True):
    """One step of an attack. Its string form is a scenario command."""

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
        self.hits: Counter[Action] = Counter()
        """Number of times that each action has taken effect."""
        self._waiting: dict[Label, list[Rule]] = {}
        self._events: Counter[Label] = Counter()
        self._active: dict[Label, list[tuple[Rule, int]]] = {}
        """The rules that have taken effect, each with its expiry time."""
        self._used: set[tuple[Rule, int]] = set()
        self._isolated: dict[int, int] = {}
        self._hidden: dict[Label, int] = {}

    def add(self, rules: Iterable[Rule]) -> None:
        """Add rules to the schedule."""
        for rule in rules:
            self._waiting.setdefault(Label(rule.view, rule.kind), []).append(rule)

    def stop(self) -> None:
        """End all faults, and discard the remaining rules."""
        for table in (self._waiting, self._active, self._isolated, self._hidden):
            table.clear()

    def observe(self, now: int, member: int, label: Label, cause: Label | None = None) -> list[Rule]:
        """Count a sent message or a decision, and return the rules that take effect.

        The caller performs the `CRASH`, `SUBMIT` and `READ` rules among them. For a decision, `cause` is the message
        that led to it.
        """
        started: list[Rule] = []
        for key in (label, Label(label.view, ANY)):
            if waiting := self._waiting.get(key):
                count = self._events[key]
                self._events[key] += 1
                due = [rule for rule in waiting if rule.after <= count and _applies_to(rule, member)]
                for rule in due:
                    waiting.remove(rule)
                    self._active.setdefault(key, []).append((rule, now + rule.duration_ms))
                started += due
        for rule in started:
            if rule.action is Action.ISOLATE:
                self._isolated[member] = now + rule.duration_ms
                if cause is not None:
                    self._hidden[cause] = now + rule.duration_ms
            if rule.action in (Action.ISOLATE, Action.CRASH, Action.SUBMIT, Action.READ):
                self.hits[rule.action] += 1
        return started

    def connects(self, now: int, sender: int, receiver: int) -> bool:
        """Return whether neither member is isolated."""
        return self._isolated.get(sender, now) <= now and self._isolated.get(receiver, now) <= now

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
                self.hits[rule.action] += 1
                return until - now if rule.action is Action.DELAY else None
        return 0

    def take(self, action: Action, member: int, label: Label) -> Rule | None:
        """Return the `TIMEOUT` or `RESTART` rule for a member and a message. Each applies once per member."""
        for rule, _ in self._matching(label):
            if rule.action is action and member in rule.members and (rule, member) not in self._used:
                self._used.add((rule, member))
                self.hits[action] += 1
                return rule
        return None

    def forges(self, now: int, receiver: int, label: Label) -> Rule | None:
        """Return the `FORGE` rule for a message from a Byzantine member."""
        for rule, until in self._matching(label):
            if rule.action is Action.FORGE and receiver in rule.members and now < until:
                return rule
        return None

    def _matching(self, label: Label) -> list[tuple[Rule, int]]:
        return [*self._active.get(label, ()), *self._active.get(Label(label.view, ANY), ())]


def _applies_to(rule: Rule, member: int) -> bool:
    return rule.action is not Action.ISOLATE or member in rule.members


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

    def __init__(self, random: Random, traits: EngineTraits, instances: int, actions: Iterable[Action]) -> None:
        self._random = random
        self._traits = traits
        self._all = tuple(range(instances))
        self._rates = {action: random.choice(_RATES[action]) for action in actions}

    def rules(self, view: int) -> Iterator[Rule]:
        """Yield random rules for one view."""
        random, normal, other = self._random, self._traits.normal_kinds, self._traits.other_kinds
        for action, rate in self._rates.items():
            match action:
                case Action.DROP | Action.DELAY:
                    for kind in (*normal, *other):
                        if random.random() < (rate if kind in normal else rate / 2):
                            yield Rule(view, kind, action, self._some(), self._duration(), self._change_point())
                case Action.FORGE:
                    for kind in (*normal, *other):
                        if random.random() < rate:
                            yield Rule(view, kind, action, random.choice((self._all, self._some())), self._duration())
                case Action.ISOLATE:
                    for kind in (DECISION, *random.sample(normal, min(1, len(normal)))):
                        if random.random() < (rate if kind == DECISION else rate / 3):
                            yield Rule(view, kind, action, self._all, self._duration(), self._change_point())
                case _ if random.random() < rate:
                    yield self._single_rule(view, action)

    def _single_rule(self, view: int, action: Action) -> Rule:
        random, traits = self._random, self._traits
        kind = random.choice((*traits.normal_kinds, *traits.other_kinds) or (ANY,))
        members = random.choice((self._all, self._some()))
        match action:
            case Action.PARTITION:
                return Rule(view, ANY, action, self._some(), self._duration(), len(self._all) * self._change_point())
            case Action.TIMEOUT:
                return Rule(view, kind, action, members, 2 * traits.timeout_ms, self._change_point())
            case Action.RESTART:
                return Rule(view, kind, action, members, 0, self._change_point())
            case Action.CRASH:
                return Rule(view, random.choice((DECISION, kind)), action, members, 0, self._change_point())
        return Rule(view, random.choice((ANY, DECISION, kind)), action, members, 0, self._change_point())

    def _some(self) -> tuple[int, ...]:
        """Draw a non-empty set of members, with every size equally likely."""
        return tuple(sorted(self._random.sample(self._all, self._random.randint(1, len(self._all)))))

    def _duration(self) -> int:
        """Draw between one and eight timeouts, since engines lengthen their timeouts after a failed view."""
        return round(self._traits.timeout_ms * 8 ** self._random.random())

    def _change_point(self) -> int:
        """Draw the number of events that a rule lets pass, which is usually zero."""
        return self._random.choice((0, 0, 0, 0, 1, 2, self._random.randrange(3 * len(self._all))))


_RATES = {
    Action.DROP: (0.1, 0.25, 0.5),
    Action.DELAY: (0.0, 0.1, 0.3),
    Action.PARTITION: (0.0, 0.2, 0.7),
    Action.TIMEOUT: (0.0, 0.2, 0.7),
    Action.ISOLATE: (0.2, 0.7, 1.0),
    Action.RESTART: (0.0, 0.0, 0.7),
    Action.CRASH: (0.0, 0.0, 0.4),
    Action.FORGE: (0.3, 0.7),
    Action.SUBMIT: (0.4, 1.0),
    Action.READ: (1.0,),
}
"""For each action, the probabilities per view from which a run draws one."""
