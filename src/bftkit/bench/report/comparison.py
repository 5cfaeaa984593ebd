"""Compare two results of `bftkit bench run --json`, metric by metric."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

from bftkit.bench.environment import comparable_fields
from bftkit.bench.report.figures import FIGURES, Figure, throughput_error
from bftkit.bench.report.settings import (
    describe_settings,
    fault_model_of,
    hosts_of,
    settings_of,
    timeouts_of,
    tolerance_of,
    warnings_of,
)
from bftkit.bench.report.statistics import chance_apart
from bftkit.bench.results import Interval, Run, Runs
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError

MAX_FALSE_POSITIVES = 0.1
"""The highest acceptable false-positive probability for a comparison.

Three benchmark runs on each side are enough to meet this limit.
"""

Verdict = Literal["better", "worse", "higher", "lower", "within_noise", "unknown"]
"""The outcome of comparing one metric.

`higher` and `lower` apply to metrics with no preferred direction. `unknown` means that there were too few repeats.
"""


class Compared(msgspec.Struct, frozen=True):
    """The comparison of one metric between two benchmark results."""

    before: Interval
    after: Interval
    change: float | None
    """Relative change of the median, or None if the earlier median is 0."""
    verdict: Verdict


class Pair(msgspec.Struct, frozen=True):
    """The comparison of one configuration that appears in both results."""

    settings: dict[str, Any]
    repeats: tuple[int, int]
    chance: float
    """The probability that a metric appears to differ by chance alone."""
    figures: dict[str, Compared]
    samples: tuple[int, int]
    """The lowest number of latency samples in a run, before and after."""
    fault_model: FaultModel | None
    tolerance: str
    throughput_errors: tuple[float | None, float | None]
    unanswered: tuple[int, int]
    fitted_timeouts: tuple[str, str]
    hosts: tuple[str, str]


class Comparison(msgspec.Struct, frozen=True):
    """The comparison of two benchmark results."""

    pairs: list[Pair]
    only_before: list[dict[str, Any]]
    only_after: list[dict[str, Any]]
    versions: tuple[str, str]
    """The versions of bftkit that have measured the two results."""
    environment_differs: list[str]
    warnings: list[str]

    def count(self, verdict: Verdict) -> int:
        """Return the number of metrics with the given verdict."""
        return Counter(figure.verdict for pair in self.pairs for figure in pair.figures.values())[verdict]


def environment_differences(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """List the differences between two environments that can affect benchmark results, showing both values."""
    first, second = ({**comparable_fields(each), "isolation": each.get("isolation")} for each in (before, after))
    if "cpu_costs" in before and "cpu_costs" in after:  # nothing else about the machine affects simulated results
        first, second = ({name: each.get(name) for name in ("cpu_costs", "sync_ms")} for each in (before, after))
    values = {name: (first.get(name), second.get(name)) for name in first | second}
    return [f"{name} ({early} and {late})" for name, (early, late) in values.items() if early != late]


def compare(before: Runs, after: Runs, tolerance: float = 0.0) -> Comparison:
    """Compare the configurations that appear in both results.

    Medians whose relative difference is at most `tolerance` are treated as noise.

    Raises:
        ConfigurationError: The results share no configuration, or one of them contains a configuration twice.
    """
    first, second = _by_settings(before.runs), _by_settings(after.runs)
    common = [key for key in first if key in second]
    if not common:
        raise ConfigurationError(
            f"nothing to compare: the results have no settings in common ({_listed(before.runs)} before, "
            f"{_listed(after.runs)} after)"
        )
    return Comparison(
        pairs=[_pair(first[key], second[key], tolerance) for key in common],
        only_before=[settings_of(run) for key, run in first.items() if key not in second],
        only_after=[settings_of(run) for key, run in second.items() if key not in first],
        versions=(before.version, after.version),
        environment_differs=environment_differences(before.environment, after.environment),
        warnings=[
            f"{side}: {line}"
            for side, result in (("before", before), ("after", after))
            for line in ([] if result.is_safe else ["NOT SAFE: a run failed its check"]) + warnings_of(result.runs)
        ],
    )


def _by_settings(runs: Sequence[Run]) -> dict[tuple[Any, ...], Run]:
    found = {tuple(settings_of(run).values()): run for run in runs}
    if len(found) < len(runs):
        raise ConfigurationError(f"duplicate runs: a result file contains the same settings twice ({_listed(runs)})")
    return found


def _listed(runs: Sequence[Run]) -> str:
    return "; ".join(map(describe_settings, runs))


def _pair(before: Run, after: Run, tolerance: float) -> Pair:
    chance = chance_apart(before.repeats, after.repeats)
    figures = {}
    for figure in FIGURES:
        early, late = figure.interval(before), figure.interval(after)
        if early is not None and late is not None:
            change = late.median / early.median - 1 if early.median else None
            verdict = judge(figure, early, late, tolerance) if chance <= MAX_FALSE_POSITIVES else "unknown"
            figures[figure.key] = Compared(early, late, change, verdict)
    return Pair(
        settings_of(before),
        (before.repeats, after.repeats),
        chance,
        figures,
        (before.latency_ms.samples, after.latency_ms.samples),
        fault_model=fault_model_of(after),
        tolerance=tolerance_of(after),
        throughput_errors=(throughput_error(before), throughput_error(after)),
        unanswered=(before.unanswered, after.unanswered),
        fitted_timeouts=(timeouts_of(before), timeouts_of(after)),
        hosts=(hosts_of(before), hosts_of(after)),
    )


def judge(figure: Figure, before: Interval, after: Interval, tolerance: float = 0.0) -> Verdict:
    """Classify the change in a metric.

    The change counts as noise if the confidence intervals overlap or the medians are within `tolerance`.
    """
    overlap = after.low <= before.high and before.low <= after.high
    if overlap or abs(after.median - before.median) <= tolerance * abs(before.median):
        return "within_noise"
    rose = after.median > before.median
    if figure.better is None:
        return "higher" if rose else "lower"
    return "better" if rose == (figure.better == "more") else "worse"
