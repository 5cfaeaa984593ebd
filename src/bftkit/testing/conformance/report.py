"""All promises of the engine contract, the test cases for an engine, and their results."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterable, Sequence

import msgspec

from bftkit.core.engine import EngineSpec
from bftkit.errors import ConfigurationError
from bftkit.plugins import load_engine
from bftkit.testing.conformance import (
    agreement as order,
    bounded_state as bounds,
    declarations,
    determinism,
    fault_tolerance as faults,
    inputs,
    liveness,
    messages,
    recovery as records,
    robustness as totality,
)
from bftkit.testing.conformance.case import BOUND_MS, Case, Failure, NotConforming, Property, Settings
from bftkit.testing.engines.group import EngineGroup

LARGEST_GROUP = 7
"""Members of the largest group that is tested."""

PROPERTIES: tuple[Property, ...] = (
    *declarations.PROPERTIES,
    *messages.PROPERTIES,
    *determinism.PROPERTIES,
    *totality.PROPERTIES,
    *order.PROPERTIES,
    *bounds.PROPERTIES,
    *liveness.PROPERTIES,
    *records.PROPERTIES,
    *inputs.PROPERTIES,
    *faults.PROPERTIES,
)
"""Every promise, in the order of the tests."""


class PropertyResult(msgspec.Struct, frozen=True):
    """The result of all cases of one promise."""

    name: str
    group: str
    promise: str
    cases: int
    """Cases that were run; none follows the first failure."""
    failure: Failure | None = None


class ConformanceReport(msgspec.Struct, frozen=True):
    """The results for one engine."""

    engine: str
    fault_model: str
    results: tuple[PropertyResult, ...]
    not_applicable: dict[str, str] = {}
    """The promises that were not tried because the engine does not make them, each with the reason."""

    @property
    def failures(self) -> tuple[Failure, ...]:
        """Return the failures, at most one for each promise."""
        return tuple(result.failure for result in self.results if result.failure is not None)


def sizes_of(spec: EngineSpec) -> tuple[int, ...]:
    """Return the group sizes with which an engine can be tested: those for which it can be built.

    Raises ConfigurationError if it cannot be built for its own `min_members`.
    """
    refusal = _refusal(spec, spec.min_members)
    if refusal is not None:
        raise ConfigurationError(f"{spec.name} cannot be built for {spec.min_members} members: {refusal}")
    sizes = range(spec.min_members, max(LARGEST_GROUP, spec.min_members) + 1)
    return tuple(members for members in sizes if _refusal(spec, members) is None)


def _refusal(spec: EngineSpec, members: int) -> str | None:
    """Return why an engine cannot be built for so many members, or None. Engines refuse with ValueError."""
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
    """Return the test cases of an engine, for example as parameters for pytest.

    `members` and `seeds` replace the defaults of each promise. `interpreters` are paths of other Python interpreters,
    each with the dependencies of bftkit and of the engine installed; runs under them must give the same results. Raises
    ConfigurationError for an unknown promise, a number of members that the engine does not support, or a missing
    interpreter.
    """
    spec = load_engine(engine) if isinstance(engine, str) else engine
    settings = Settings(bound_ms, tuple(interpreters))
    for interpreter in settings.interpreters:
        if shutil.which(interpreter) is None:
            raise ConfigurationError(f"the interpreter {interpreter} does not exist")
    chosen = _chosen(properties)
    possible = sizes_of(spec)
    given = None if seeds is None else tuple(seeds)
    sizes = possible if members is None else tuple(members)
    for size in sizes:
        if size not in possible:
            raise ConfigurationError(f"{spec.name} supports {', '.join(map(str, possible))} members, not {size}")
    return [
        Case(spec, each, size, seed, settings)
        for each in chosen
        for size in (sizes[:1] if each.once else sizes)
        if each.exemption(spec, size) is None
        for seed in (range(1, 2 if each.once else each.seeds + 1) if given is None else given)
    ]


def _chosen(names: Iterable[str] | None) -> Sequence[Property]:
    if names is None:
        return PROPERTIES
    known = {each.name: each for each in PROPERTIES}
    wanted = list(names)
    for name in wanted:
        if name not in known:
            raise ConfigurationError(f"there is no promise {name!r}, only {', '.join(known)}")
    return [known[name] for name in wanted]


def run_cases(
    cases: Iterable[Case], progress: Callable[[Case], None] = lambda case: None
) -> tuple[PropertyResult, ...]:
    """Run cases up to the first failure of each promise. `progress` is called before each case."""
    results: dict[str, PropertyResult] = {}
    for case in cases:
        what = case.property
        so_far = results.get(what.name, PropertyResult(what.name, what.group, what.promise, 0))
        if so_far.failure is None:
            progress(case)
            failure = case.failure()
            so_far = msgspec.structs.replace(so_far, cases=so_far.cases + 1, failure=failure)
        results[what.name] = so_far
    return tuple(results.values())


def check_engine(
    engine: str | EngineSpec,
    *,
    properties: Iterable[str] | None = None,
    members: Iterable[int] | None = None,
    seeds: Iterable[int] | None = None,
    bound_ms: int = BOUND_MS,
    interpreters: Iterable[str] = (),
) -> ConformanceReport:
    """Check an engine against every promise of the contract. Raises NotConforming with all broken promises."""
    report = examine_engine(
        engine, properties=properties, members=members, seeds=seeds, bound_ms=bound_ms, interpreters=interpreters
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
    progress: Callable[[Case], None] = lambda case: None,
) -> ConformanceReport:
    """Check an engine against every promise of the contract, and return the results."""
    spec = load_engine(engine) if isinstance(engine, str) else engine
    names = None if properties is None else tuple(properties)
    sizes = sizes_of(spec) if members is None else tuple(members)
    cases = conformance_cases(
        spec, properties=names, members=sizes, seeds=seeds, bound_ms=bound_ms, interpreters=interpreters
    )
    largest = max(sizes, default=spec.min_members)
    exempt = {each.name: reason for each in _chosen(names) if (reason := each.exemption(spec, largest))}
    return ConformanceReport(spec.name, str(spec.fault_model), run_cases(cases, progress), exempt)
