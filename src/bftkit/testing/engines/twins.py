"""The Twins method: run an engine through all small scenarios in which faulty members have two instances each.

Bano et al., "Twins: BFT Systems Made Robust", OPODIS 2021. Two correct instances with one key equivocate, vote twice
and forget, without any code for an attack. `twins_scenarios` numbers the scenarios, `twins_run` runs one of them, and
this module runs many, in this process or in others.
"""

from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from functools import lru_cache
from operator import add
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.plugins import load_engine
from bftkit.testing.campaign.tasks import in_turn
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.engines.instance import GroupSettings
from bftkit.testing.engines.twins_reconfig import run_change_case
from bftkit.testing.engines.twins_run import TwinsCase, TwinsTiming, run_twins_case
from bftkit.testing.engines.twins_scenarios import ScenarioSpace, scenario_text

CHUNK = 64
"""Scenarios per task of an executor."""


class TwinsPlan(msgspec.Struct, frozen=True):
    """Which scenarios to run on which engine; it can be sent to other processes."""

    engine: str | EngineSpec
    """Its name, or its specification if it is not installed."""
    members: int = 4
    twins: int = 1
    views: int = 3
    losses: tuple[str, ...] = ("",)
    """What may be lost in a view, from `twins_scenarios.LOSSES`."""
    aimed: bool = False
    """Whether messages may also be lost at a single instance."""
    restarts: bool = False
    """Whether an instance may restart in each view."""
    seed: int | None = None
    """Shuffle the scenarios with this seed; None for lexicographic order."""
    options: Any = None
    """An instance of the engine's `options_type`; None for its defaults."""
    timing: TwinsTiming = TwinsTiming()
    """Times for groups of bare engines; unused with `change`."""
    change: bool = False
    """Whether to use whole replicas, and to reconfigure the group during the scenario."""

    def space(self) -> ScenarioSpace:
        """Return all scenarios of the plan. Raises ValueError if there are none."""
        return _space(self.members, self.twins, self.views, self.losses, self.aimed, self.restarts)

    def spec(self) -> EngineSpec:
        """Return the engine. Raises EngineError if it is not installed."""
        return load_engine(self.engine) if isinstance(self.engine, str) else self.engine

    def problem(self) -> str | None:
        """Return why the plan cannot be run, or None. Raises EngineError if the engine is not installed."""
        spec = self.spec()
        if self.members < spec.min_members:
            return f"{spec.name} needs at least {spec.min_members} members, not {self.members}"
        faults = Quorum.of(spec.fault_model, self.members).faults if spec.fault_model is FaultModel.BYZANTINE else 0
        if self.change and self.twins > faults:
            return (
                f"with whole replicas, {spec.name} can be checked with at most {faults} twins of {self.members} members"
            )
        try:
            self.space()
            EngineGroup(spec, self.members, settings=GroupSettings(options=self.options)).start()
        except ValueError as error:
            return str(error)
        return None


@lru_cache(maxsize=4)
def _space(members: int, twins: int, views: int, losses: tuple[str, ...], aimed: bool, restarts: bool) -> ScenarioSpace:
    return ScenarioSpace(members, twins, views, losses=losses, aimed=aimed, restarts=restarts)


class TwinsViolation(msgspec.Struct, frozen=True):
    """A scenario that violates a rule."""

    index: int
    """Its number among all scenarios."""
    problem: str
    scenario: str
    """The scenario as text, which `parse_scenario` reads."""


class TwinsResult(msgspec.Struct, frozen=True):
    """Sums over a number of scenarios."""

    scenarios: int = 0
    violations: tuple[TwinsViolation, ...] = ()
    """In the order in which the scenarios ran."""
    events: int = 0
    """Inputs that engines handled."""
    commits: int = 0
    """Positions that honest instances decided, each counted once per scenario."""
    views: int = 0
    """Views of scenarios that were reached."""

    def __add__(self, other: "TwinsResult") -> "TwinsResult":
        """Return the sums over both."""
        return TwinsResult(*map(add, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


Progress = Callable[[TwinsResult, int], None]
"""Called with the result so far and the number of all scenarios."""


def twins_cases(plan: TwinsPlan, places: range) -> Iterator[tuple[int, TwinsCase]]:
    """Run scenarios one by one, and yield the number and the outcome of each.

    `places` are places in the order of the plan: with a shuffling seed, they differ from the scenario's number.
    """
    space, spec = plan.space(), plan.spec()
    for place in places:
        index = place if plan.seed is None else space.shuffled(place, plan.seed)
        scenario = space.scenario(index)
        if plan.change:
            yield index, run_change_case(spec, scenario, options=plan.options)
        else:
            yield index, run_twins_case(spec, scenario, options=plan.options, timing=plan.timing)


def run_slice(plan: TwinsPlan, places: range) -> TwinsResult:
    """Run scenarios in this process; this is the task of an executor."""
    result = TwinsResult()
    for index, case in twins_cases(plan, places):
        found: tuple[TwinsViolation, ...] = ()
        if case.problem is not None:
            found = (TwinsViolation(index, case.problem, scenario_text(plan.space().scenario(index))),)
        result += TwinsResult(1, found, case.events, case.commits, case.views)
    return result


def run_twins(
    plan: TwinsPlan,
    places: range | None = None,
    *,
    executor: Executor | None = None,
    progress: Progress | None = None,
) -> TwinsResult:
    """Run all scenarios of a plan, or those at some places of its order.

    Without an executor they run in this process; the result is the same. Places are completed in order, so that a later
    call can continue after the last one. Raises IndexError for a place beyond the last one, and CampaignError if a
    worker dies.
    """
    size = plan.space().size
    chosen = range(size) if places is None else places
    if chosen and not 0 <= min(chosen[0], chosen[-1]) <= max(chosen[0], chosen[-1]) < size:
        raise IndexError(f"there are {size} scenarios, numbered 0 to {size - 1}")
    total, result = len(chosen), TwinsResult()
    slices = (chosen[begin : begin + CHUNK] for begin in range(0, total, CHUNK))
    for part in in_turn(run_slice, plan, slices, executor):
        result += part
        if progress is not None:
            progress(result, total)
    return result
