"""Generate and run the conformance test cases for an engine, and report the results."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Sequence

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.core.quorum import Quorum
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
    recovery,
    robustness,
    voting_power,
)
from bftkit.testing.conformance.case import BOUND_MS, Case, Coverage, Failure, NotConforming, Property, Settings
from bftkit.testing.engines.group import EngineGroup

LARGEST_GROUP = 7
"""Size of the largest group to test."""

_STRONGEST = (
    adversary.adversary,
    commitments.commitments,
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
    """Return the group sizes that the engine supports, up to `LARGEST_GROUP`.

    Raises:
        ConfigurationError: The engine cannot be built with its declared `min_members`.
    """
    refusal = _refusal(spec, spec.min_members)
    if refusal is not None:
        raise ConfigurationError(f"cannot build {spec.name} for {spec.min_members} members: {refusal}")
    sizes = range(spec.min_members, max(LARGEST_GROUP, spec.min_members) + 1)
    return tuple(members for members in sizes if _refusal(spec, members) is None)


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
) -> list[Case]:
    """Generate the conformance test cases for an engine, for example to parametrise a pytest test.

    Args:
        engine: Name of an installed engine, or an engine specification.
        properties: Names of the properties to test. Defaults to all.
        members: Group sizes to test. Defaults to all supported sizes up to seven.
        seeds: Seeds to use instead of each property's defaults.
        bound_ms: Virtual milliseconds within which a healed group must decide everything.
        interpreters: Paths of other Python interpreters that must produce identical runs. Each needs the dependencies
            of bftkit and of the engine.

    Returns:
        The cases, those that are most likely to find a defect first. Call `run` on each.

    Raises:
        ConfigurationError: A property is unknown, a group size is unsupported, or an interpreter is missing.
    """
    spec = load_engine(engine) if isinstance(engine, str) else engine
    settings = Settings(bound_ms, tuple(interpreters))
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
                f"unsupported group size: {spec.name} supports {', '.join(map(str, possible))} members, not {size}"
            )
    smallest = next((size for size in possible if Quorum.of(spec.fault_model, size).faults), None)
    # In a smaller group, there may be no message from a peer to examine.
    typical = [size for size in sizes if size >= (smallest or 0)][:1] or sizes[-1:]
    cases = [
        Case(spec, each, size, seed, settings)
        for each in chosen
        for size in (typical if each.once else sizes)
        if each.exemption(spec, size) is None
        for seed in (_default_seeds(each, deep=size == smallest) if given is None else given)
    ]
    # Every property gets one case before any gets a second, and defects are easiest to reach in the typical group.
    return sorted(cases, key=lambda case: (case.members not in typical, case.seed != cases[0].seed))


def _default_seeds(tested: Property, *, deep: bool) -> range:
    if tested.once:  # with equal and with unequal powers, unless no group runs
        return range(1, 2 if tested in declarations.PROPERTIES else 3)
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
    keep_going: bool = False,
) -> ConformanceReport:
    """Check an engine against the engine contract.

    Args:
        engine: Name of an installed engine, or an engine specification.
        properties: Names of the properties to test. Defaults to all.
        members: Group sizes to test. Defaults to all supported sizes up to seven.
        seeds: Seeds to use instead of each property's defaults.
        bound_ms: Virtual milliseconds within which a healed group must decide everything.
        interpreters: Paths of other Python interpreters that must produce identical runs.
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
        keep_going=keep_going,
    )
    if report.failures:
        raise NotConforming(report.failures)
    return report


def examine_engine(
    engine: str | EngineSpec,
    *,
    properties: Iterable[str] | None = None,
    members: Iterable[int] | None = None,
    seeds: Iterable[int] | None = None,
    bound_ms: int = BOUND_MS,
    interpreters: Iterable[str] = (),
    keep_going: bool = False,
    progress: Callable[[Case], None] = lambda case: None,
) -> ConformanceReport:
    """Like `check_engine`, but return failures in the report instead of raising them."""
    spec = load_engine(engine) if isinstance(engine, str) else engine
    names = None if properties is None else tuple(properties)
    sizes = sizes_of(spec) if members is None else tuple(members)
    cases = conformance_cases(
        spec, properties=names, members=sizes, seeds=seeds, bound_ms=bound_ms, interpreters=interpreters
    )
    largest = max(sizes, default=spec.min_members)
    exempt = {each.name: reason for each in _chosen(names) if (reason := each.exemption(spec, largest))}
    coverage = Coverage()
    results = run_cases(cases, progress, coverage, keep_going=keep_going)
    return ConformanceReport(spec.name, str(spec.fault_model), results, coverage, exempt)
