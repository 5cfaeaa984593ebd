"""The Twins method: run an engine through all small scenarios in which faulty members have two instances each.

Bano et al., "Twins: BFT Systems Made Robust", OPODIS 2021. Two correct instances with one key equivocate, vote twice
and forget, without any code for an attack. `twins_scenarios` numbers the scenarios, `twins_run` runs one of them, and
this module runs many, in this process or in others.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from functools import lru_cache
from operator import add
from typing import Any

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.plugins import default_group_size, load_engine
from bftkit.testing.campaign.tasks import map_ordered
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.engines.instance import GroupSettings
from bftkit.testing.engines.twins_run import TwinsCase, TwinsTiming, run_twins_case
from bftkit.testing.engines.twins_scenarios import ScenarioSpace, TwinsScenario
from bftkit.testing.failure import Failure
from bftkit.testing.shrinking import Shrinker

CHUNK = 64
"""Number of scenarios per executor task."""

_PROMISE = "Correct members agree under any leaders, partitions and twins, and decide once the network has healed."
_SHRINK_RUNS = 50


class TwinsPlan(msgspec.Struct, frozen=True):
    """A picklable description of which scenarios to run on which engine."""

    engine: str | EngineSpec
    """Name of an installed engine, or an engine specification."""
    members: int | None = None
    """Number of members, or None for four, or as many as the engine needs to tolerate a fault."""
    twins: int = 1
    views: int = 3
    losses: tuple[str, ...] = ("",)
    """The message kinds that a view may drop, from `twins_scenarios.LOSSES`."""
    aimed: bool = False
    """Whether to include scenarios in which message loss affects only one instance."""
    restarts: bool = False
    """Whether an instance may restart in each view."""
    seed: int | None = None
    """Seed for shuffling the scenarios, or None for lexicographic order."""
    options: Any = None
    """An instance of the engine's `options_type`, or None for its defaults."""
    timing: TwinsTiming = TwinsTiming()
    """Timing parameters for the scenarios."""

    def group_size(self) -> int:
        """Return the number of members.

        Raises:
            EngineError: The engine is not installed.
        """
        return default_group_size(self.spec()) if self.members is None else self.members

    def space(self) -> ScenarioSpace:
        """Return the plan's scenario space.

        Raises:
            ValueError: The plan's parameters do not describe any valid scenario.
        """
        return _space(self.group_size(), self.twins, self.views, self.losses, self.aimed, self.restarts)

    def spec(self) -> EngineSpec:
        """Return the engine's specification.

        Raises:
            EngineError: The engine is not installed.
        """
        return load_engine(self.engine) if isinstance(self.engine, str) else self.engine

    def problem(self) -> str | None:
        """Return why the plan cannot be run, or None.

        Raises:
            EngineError: The engine is not installed.
        """
        spec = self.spec()
        try:
            self.space()
            EngineGroup(spec, self.members, settings=GroupSettings(options=self.options)).start()
        except ValueError as error:
            return str(error)
        return None

    def failure(self, violation: TwinsViolation, again: Sequence[str] = ()) -> Failure:
        """Remove the moves that a violation does not need, and report it with its trace.

        Args:
            violation: A violation that `run_twins` has found with this plan.
            again: Commands that repeat the scenario.

        Returns:
            The report.
        """
        spec, whole = self.spec(), self.space().scenario(violation.index)

        def run(scenario: TwinsScenario, *, traced: bool = False) -> TwinsCase:
            return run_twins_case(spec, scenario, options=self.options, timing=self.timing, traced=traced)

        shrinker = Shrinker(whole, violation.problem, lambda scenario: run(scenario).problem, _SHRINK_RUNS)
        shrinker.minimize(whole.moves, lambda moves: msgspec.structs.replace(whole, moves=tuple(moves)))
        last = run(shrinker.smallest, traced=True)
        failure = Failure(spec.name, "twins", _PROMISE, self.group_size(), None, "", "", tuple(again))
        return failure.with_case(shrinker.problem, str(shrinker.smallest).splitlines(), last.trace, last.journal)


@lru_cache(maxsize=4)
def _space(members: int, twins: int, views: int, losses: tuple[str, ...], aimed: bool, restarts: bool) -> ScenarioSpace:
    return ScenarioSpace(members, twins, views, losses=losses, aimed=aimed, restarts=restarts)


class TwinsViolation(msgspec.Struct, frozen=True):
    """A Twins scenario in which the engine violated safety or liveness."""

    index: int
    """The scenario's index in the scenario space."""
    problem: str
    scenario: str
    """The scenario as text, which `parse_scenario` reads."""


class TwinsResult(msgspec.Struct, frozen=True):
    """Totals over a set of Twins scenarios."""

    scenarios: int = 0
    violations: tuple[TwinsViolation, ...] = ()
    """The violations found, in execution order."""
    events: int = 0
    """Number of inputs that the engines handled."""
    commits: int = 0
    """Number of positions that honest instances decided, each counted once per scenario."""
    views: int = 0
    """Total number of scenario views that were reached."""

    def __add__(self, other: TwinsResult) -> TwinsResult:
        """Return the combined totals of two results."""
        return TwinsResult(*map(add, msgspec.structs.astuple(self), msgspec.structs.astuple(other), strict=True))


Progress = Callable[[TwinsResult, int], None]
"""Called with the result so far and the total number of scenarios."""


def twins_cases(plan: TwinsPlan, places: range) -> Iterator[tuple[int, TwinsCase]]:
    """Run scenarios sequentially, and yield the index and outcome of each.

    `places` are positions in the plan's execution order. They differ from scenario indices if the plan is shuffled.
    """
    space, spec = plan.space(), plan.spec()
    for place in places:
        index = place if plan.seed is None else space.shuffled(place, plan.seed)
        scenario = space.scenario(index)
        yield index, run_twins_case(spec, scenario, options=plan.options, timing=plan.timing)


def run_slice(plan: TwinsPlan, places: range) -> TwinsResult:
    """Run a range of scenarios in this process, and return their totals."""
    result = TwinsResult()
    for index, case in twins_cases(plan, places):
        found: tuple[TwinsViolation, ...] = ()
        if case.problem is not None:
            found = (TwinsViolation(index, case.problem, str(plan.space().scenario(index))),)
        result += TwinsResult(1, found, case.events, case.commits, case.views)
    return result


def run_twins(
    plan: TwinsPlan,
    places: range | None = None,
    *,
    executor: Executor | None = None,
    progress: Progress | None = None,
) -> TwinsResult:
    """Run the Twins scenarios of a plan.

    Results are collected in order, so a later call can resume after the last completed scenario.

    Args:
        plan: The engine and the scenario space.
        places: Positions in the plan's execution order. Defaults to all.
        executor: Runs the scenarios; by default they run in this process. It does not affect the result.
        progress: Called with the result so far and the total number of scenarios.

    Returns:
        The totals and violations.

    Raises:
        IndexError: `places` is out of range.
        CampaignError: A worker dies.
    """
    size = plan.space().size
    chosen = range(size) if places is None else places
    if chosen and not 0 <= min(chosen[0], chosen[-1]) <= max(chosen[0], chosen[-1]) < size:
        raise IndexError(f"scenario indices must be between 0 and {size - 1}, got {chosen}")
    total, result = len(chosen), TwinsResult()
    slices = (chosen[begin : begin + CHUNK] for begin in range(0, total, CHUNK))
    for part in map_ordered(run_slice, plan, slices, executor):
        result += part
        if progress is not None:
            progress(result, total)
    return result
