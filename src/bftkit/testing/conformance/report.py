"""Generate and run the conformance test cases for an engine, and report the results."""

import shutil
from collections.abc import Callable, Iterable, Sequence

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from bftkit.testing.conformance import (
    adversary,
    agreement,
    bounded_state,
    commitments,
    declarations,
    determinism,
    durable_votes,
    fault_tolerance,
    inputs,
    leaders,
    liveness,
    messages,
    progress,
    recovery,
    robustness,
    thresholds,
    voting_power,
)
from bftkit.testing.conformance.case import BOUND_MS, Case, Coverage, NotConforming, Property, Settings
from bftkit.testing.engines.group import EngineGroup
from bftkit.testing.failure import Failure

LARGEST_GROUP = 7
"""Size of the largest group to test, unless the engine needs more members to tolerate a fault."""

_STRONGEST = (
    thresholds.thresholds,
    commitments.commitments,
    adversary.adversary,
    voting_power.voting_power,
    *durable_votes.PROPERTIES,
    *fault_tolerance.PROPERTIES,
    adversary.catches_up,
)

PROPERTIES: tuple[Property, ...] = (
    *declarations.PROPERTIES,
    *_STRONGEST,
    *agreement.PROPERTIES,
    *recovery.PROPERTIES,
    *inputs.PROPERTIES,
    *messages.PROPERTIES,
    *robustness.PROPERTIES,
    *leaders.PROPERTIES,
    *liveness.PROPERTIES,
    *progress.PROPERTIES,
    *bounded_state.PROPERTIES,
    *determinism.PROPERTIES,
)
"""All properties, in the order in which they are tested: the declarations take no time, and the strongest follow."""


class PropertyResult(msgspec.Struct, frozen=True):
    """The combined result of a property's test cases."""

    name: str
    group: str
    promise: str
    cases: int
    """Number of cases that ran, up to and including the first failure."""
    failure: Failure | None = None


class ConformanceReport(msgspec.Struct, frozen=True):
    """The conformance test results for one engine."""

    engine: str
    fault_model: str
    fault_bound: str
    """The share of the power that faulty members stayed below, such as `1/3`."""
    results: tuple[PropertyResult, ...]
    explored: Coverage
    """The extent of the search. A report without failures claims nothing beyond it."""
    not_applicable: dict[str, str] = {}
    """Properties that were skipped because they do not apply to the engine, each with the reason."""

    @property
    def failures(self) -> tuple[Failure, ...]:
        """Return the first failure of each violated property."""
        return tuple(result.failure for result in self.results if result.failure is not None)


def sizes_of(spec: EngineSpec) -> tuple[int, ...]:
    """Return the group sizes that the engine supports, up to `LARGEST_GROUP` or the first that tolerates a fault.

    Raises:
        ConfigurationError: `build` refuses all these sizes.
    """
    largest = max(LARGEST_GROUP, spec.members_needed(1))
    sizes = tuple(members for members in range(1, largest + 1) if _refusal(spec, members) is None)
    if not sizes:
        refusal = _refusal(spec, largest)
        raise ConfigurationError(f"cannot build {spec.name} for 1 to {largest} members: {refusal}")
    return sizes


def _refusal(spec: EngineSpec, members: int) -> str | None:
    """Return why the engine cannot be built for this group size, or None."""
    try:
        EngineGroup(spec, members).start()
    except ValueError as error:
        return str(error)
    return None


def conformance_cases(
    engine: str | EngineSpec,
    *,
    properties: Iterable[str] | None = None,
    members: Iterable[int] | None = None,
    seeds: Iterable[int] | None = None,
    bound_ms: int = BOUND_MS,
    interpreters: Iterable[str] = (),
    replaces_leader: bool = True,
) -> list[Case]:
    """Generate the conformance test cases for an engine, for example to parametrise a pytest test.

    Args:
        engine: Name of an installed engine, or an engine specification.
        properties: Names of the properties to test. Defaults to all.
        members: Group sizes to test. Defaults to all supported sizes up to seven, or up to the first that tolerates
            a fault.
        seeds: Seeds to use instead of each property's defaults.
        bound_ms: Virtual milliseconds within which a healed group must decide everything.
        interpreters: Paths of other Python interpreters that must produce identical runs. Each needs the dependencies
            of bftkit and of the engine.
        replaces_leader: False for an engine with a fixed leader. The properties that need a new leader are skipped.

    Returns:
        The cases, those that are most likely to find a defect first. Call `run` on each.

    Raises:
        ConfigurationError: A property is unknown, a group size is unsupported, or an interpreter is missing.
    """
    spec = load_engine(engine) if isinstance(engine, str) else engine
    settings = Settings(bound_ms, tuple(interpreters), replaces_leader)
    for interpreter in settings.interpreters:
        if shutil.which(interpreter) is None:
            raise ConfigurationError(f"interpreter not found: {interpreter}; pass the path to a Python executable")
    chosen = _chosen(properties)
    possible = sizes_of(spec)
    given = None if seeds is None else tuple(seeds)
    if given == ():
        raise ConfigurationError("`seeds` is empty, so nothing would be tested; pass at least one seed, or None")
    sizes = possible if members is None else tuple(members)
    for size in sizes:
        if size not in possible:
            raise ConfigurationError(
                f"unsupported group size: the kit tests {spec.name} with {', '.join(map(str, possible))} members, "
                f"not {size}"
            )
    cases: list[tuple[bool, Case]] = []
    for each in chosen:
        # In a smaller group, there may be no message from a peer to examine.
        smallest = next((size for size in possible if size >= each.smallest_with_a_fault(spec)), 0)
        typical = [size for size in sizes if size >= smallest][:1] or sizes[-1:]
        for size in typical if each.once else sizes:
            if each.exemption(spec, size, settings) is None:
                chosen_seeds = _default_seeds(each, deep=size == smallest) if given is None else given
                cases += [(size in typical, Case(spec, each, size, seed, settings)) for seed in chosen_seeds]
    # Every property gets one case before any gets a second, and defects are easiest to reach in the typical group.
    first_seed = 1 if given is None else given[0]
    return [case for _, case in sorted(cases, key=lambda each: (not each[0], each[1].seed != first_seed))]


def _default_seeds(tested: Property, *, deep: bool) -> range:
    return range(1, 1 + tested.seeds + deep * tested.deep_seeds)


def _chosen(names: Iterable[str] | None) -> Sequence[Property]:
    if names is None:
        return PROPERTIES
    known = {each.name: each for each in PROPERTIES}
    wanted = list(names)
    for name in wanted:
        if name not in known:
            raise ConfigurationError(f"unknown property {name!r}: choose from {', '.join(known)}")
    return [known[name] for name in wanted]


def run_cases(
    cases: Iterable[Case],
    progress: Callable[[Case], None] = lambda case: None,
    coverage: Coverage | None = None,
    *,
    keep_going: bool = False,
) -> tuple[PropertyResult, ...]:
    """Run test cases until one fails or, with `keep_going`, skip only the remaining cases of a failed property.

    `progress` is called before each case.
    """
    results: dict[str, PropertyResult] = {}
    for case in cases:
        what = case.property
        so_far = results.get(what.name, PropertyResult(what.name, what.group, what.promise, 0))
        if so_far.failure is None:
            progress(case)
            failure = case.failure(coverage)
            results[what.name] = msgspec.structs.replace(so_far, cases=so_far.cases + 1, failure=failure)
            if failure is not None and not keep_going:
                break
    return tuple(results.values())


def check_engine(
    engine: str | EngineSpec,
    *,
    properties: Iterable[str] | None = None,
    members: Iterable[int] | None = None,
    seeds: Iterable[int] | None = None,
    bound_ms: int = BOUND_MS,
    interpreters: Iterable[str] = (),
    replaces_leader: bool = True,
    keep_going: bool = False,
) -> ConformanceReport:
    """Check an engine against the engine contract.

    Args:
        engine: Name of an installed engine, or an engine specification.
        properties: Names of the properties to test. Defaults to all.
        members: Group sizes to test. Defaults to all supported sizes up to seven, or up to the first that tolerates
            a fault.
        seeds: Seeds to use instead of each property's defaults.
        bound_ms: Virtual milliseconds within which a healed group must decide everything.
        interpreters: Paths of other Python interpreters that must produce identical runs.
        replaces_leader: False for an engine with a fixed leader. The properties that need a new leader are skipped.
        keep_going: Whether to test the other properties after a failure.

    Returns:
        The result for each property.

    Raises:
        NotConforming: The engine violates a property. The exception lists the failures.
        ConfigurationError: A property is unknown, a group size is unsupported, or an interpreter is missing.
    """
    report = examine_engine(
        engine,
        properties=properties,
        members=members,
        seeds=seeds,
        bound_ms=bound_ms,
        interpreters=interpreters,
        replaces_leader=replaces_leader,
        keep_going=keep_going,
    )
    if report.failures:
        raise NotConforming(report.failures)
    return report


def examine_engine(  # noqa: PLR0913
    engine: str | EngineSpec,
    *,
    properties: Iterable[str] | None = None,
    members: Iterable[int] | None = None,
    seeds: Iterable[int] | None = None,
    bound_ms: int = BOUND_MS,
    interpreters: Iterable[str] = (),
    replaces_leader: bool = True,
    keep_going: bool = False,
    progress: Callable[[Case], None] = lambda case: None,
) -> ConformanceReport:
    """Like `check_engine`, but return failures in the report instead of raising them."""
    spec = load_engine(engine) if isinstance(engine, str) else engine
    names = None if properties is None else tuple(properties)
    sizes = sizes_of(spec) if members is None else tuple(members)
    cases = conformance_cases(
        spec,
        properties=names,
        members=sizes,
        seeds=seeds,
        bound_ms=bound_ms,
        interpreters=interpreters,
        replaces_leader=replaces_leader,
    )
    largest, settings = max(sizes, default=1), Settings(replaces_leader=replaces_leader)
    exempt = {each.name: reason for each in _chosen(names) if (reason := each.exemption(spec, largest, settings))}
    coverage = Coverage()
    results = run_cases(cases, progress, coverage, keep_going=keep_going)
    bound = spec.fault_bound or spec.fault_model.bound
    return ConformanceReport(spec.name, str(spec.fault_model), str(bound), results, coverage, exempt)
