"""Draw the rules of the adversarial scheduler for one epoch of a chain.

The first message in each view draws the rules for that view.
Each epoch has its own schedule, because a hot swap changes the message kinds and restarts the views.

Every rule is a recorded decision that is named after the rule's text. Shrinking can therefore remove rules one by one.
"""

from bftkit.testing.faults.adversary import (
    Action,
    Adversary,
    EngineTraits,
    Rule,
    Strategy,
)
from bftkit.testing.simulator.environment import Environment

CATCH_UP = "catch-up"
"""The kind of the messages from which a node learns a decision without its engine."""

CATCH_UP_LOSS = 0.8
"""Fraction of schedules that drop catch-up messages, because a node that copies a decision cannot contradict it."""


MAX_VIEWS = 24
"""Maximum number of attacked views per epoch."""


class EpochSchedule:
    """The rules for one epoch."""

    def __init__(self, context: Environment, epoch: int, traits: EngineTraits, instances: int) -> None:
        self.adversary: Adversary = Adversary()
        self.epoch: int = epoch
        self._context = context
        self._instances = tuple(range(instances))
        self._random = context.choices.random("adversary", self.epoch)
        self._strategy = Strategy(self._random, traits, instances)
        self._drops_catch_up = self._random.random() < CATCH_UP_LOSS
        self._views: set[int] = set()

    def draw(self, view: int) -> None:
        """Add the rules for a view, unless they have been drawn before."""
        if view in self._views or len(self._views) >= MAX_VIEWS:
            return
        self._views.add(view)
        choices = self._context.choices
        # A view must keep its rules when shrinking changes which other views occur.
        self._random.seed(f"{choices.seed}/adversary/{self.epoch}/{view}")
        rules = list(self._strategy.rules(view))
        if self._drops_catch_up and rules:
            rules.append(Rule(view, CATCH_UP, Action.DROP, self._instances, max(rule.duration_ms for rule in rules)))
        self.adversary.add(rule for rule in rules if choices.rules.chance(str(rule), self.epoch, 1.0))
