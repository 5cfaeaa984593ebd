"""Hypothesis strategies for property tests whose examples are simulated runs."""

from collections.abc import Callable, Sequence
from random import Random
from typing import TYPE_CHECKING, Any

import msgspec

from bftkit.app.typed.machine import Application
from bftkit.errors import ConfigurationError
from bftkit.testing.faults.profile import PROFILES
from bftkit.testing.simulation import Outcome, simulate

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy

MOST_SEED = 2**32 - 1
"""The highest seed that is drawn."""

MOST_COMMANDS = 16
"""Default limit of different commands in one run."""


class OneOf(msgspec.Struct, frozen=True):
    """Makes commands by choosing from a fixed set."""

    commands: tuple[bytes, ...]

    def __call__(self, random: Random) -> bytes:
        """Return one of the commands."""
        return random.choice(self.commands)


class Schedule(msgspec.Struct, frozen=True):
    """An example of a property test: a seed, a fault profile, and the commands that clients choose from."""

    seed: int
    profile: str
    commands: tuple[bytes, ...]

    def run(self, make_machine: Callable[[], Application], **how: Any) -> Outcome:
        """Run a state machine through this schedule; `how` is passed to `simulate`."""
        return simulate(make_machine, seed=self.seed, faults=self.profile, commands=OneOf(self.commands), **how)


def schedules(
    commands: "SearchStrategy[bytes] | None" = None,
    *,
    profiles: Sequence[str] = PROFILES,
    max_commands: int = MOST_COMMANDS,
) -> "SearchStrategy[Schedule]":
    """Return a strategy of schedules; `commands` draws single commands, small numbers by default.

    Examples shrink towards the first of `profiles`, few and simple commands, and a low seed. Raises ConfigurationError
    if Hypothesis is not installed, or for an unknown profile.
    """
    try:
        from hypothesis import strategies
    except ImportError as error:
        raise ConfigurationError(
            "schedules() needs hypothesis, which is not installed: add it to your test dependencies"
        ) from error
    unknown = [name for name in profiles if name not in PROFILES]
    if unknown or not profiles:
        raise ConfigurationError(f"there is no profile {unknown}: use some of {', '.join(PROFILES)}")
    single = commands if commands is not None else strategies.integers(-99, 99).map(b"%d".__mod__)
    return strategies.builds(
        Schedule,
        seed=strategies.integers(0, MOST_SEED),
        profile=strategies.sampled_from(list(profiles)),
        commands=strategies.lists(single, min_size=1, max_size=max_commands).map(tuple),
    )
