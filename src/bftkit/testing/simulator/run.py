"""Run the schedule of one seed, for a plain chain or for a replicated class."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError
from bftkit.testing.engine_specs import Settings
from bftkit.testing.faults.profile import Profile, profile_of
from bftkit.testing.faults.random_choices import Choices
from bftkit.testing.simulator.classes.schedule import ClassSchedule
from bftkit.testing.simulator.outcome import Outcome
from bftkit.testing.simulator.replay import replay_line
from bftkit.testing.simulator.schedule import ChainSchedule, checked_size


def run_schedule(
    seed: int,
    *,
    engine: str | EngineSpec = "pbft",
    validators: int | None = None,
    profile: str | Profile = "all",
    settings: Settings = (),
    application: str = "",
    genesis_arguments: Mapping[str, Any] | None = None,
) -> Outcome:
    """Simulate a chain for one seed.

    Args:
        seed: Determines every random decision.
        engine: The first engine: the name of an installed engine, or an engine specification.
        validators: Number of validators in the genesis. By default, the fewest with which the engine tolerates a fault.
        profile: A fixed `Profile`, or the name of a profile to draw from the seed.
        settings: Overrides for the first engine's options, as `(name, value)` string pairs.
        application: A replicated class, as "package.module:Class", which the chain runs for simulated callers.
        genesis_arguments: The arguments of that class's `@genesis` method.

    Returns:
        The outcome. Violations are reported in the outcome and never raised.

    Raises:
        ConfigurationError: The arguments do not describe a valid simulation.
        EngineError: The engine is not installed.
    """
    validators = checked_size(engine, validators, settings)
    new_schedule = schedule_type(application, genesis_arguments)
    outcome = new_schedule(Choices(seed), profile_of(profile, seed), engine, validators, settings).finish()
    line = replay_line(seed, engine, validators, profile, settings, application, genesis_arguments)
    return replace(outcome, replay=line)


def schedule_type(application: str, genesis_arguments: Mapping[str, Any] | None) -> Callable[..., ChainSchedule]:
    """Return the constructor of the schedules of a replicated class, or of a plain chain if no class is named.

    Raises:
        ConfigurationError: There are genesis arguments, but no class.
    """
    if not application:
        if genesis_arguments:
            raise ConfigurationError("genesis arguments need an application")
        return ChainSchedule
    return partial(ClassSchedule, application, genesis_arguments)
