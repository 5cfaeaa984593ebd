"""Confidence intervals for the median of repeated measurements.

Benchmark repeats follow no known distribution: most are alike, and a few are slowed by other work on the machine. So
this uses the interval of the sign test (Le Boudec, Performance Evaluation, chapter 2), which assumes none. A repeat is
as likely above the true median as below it. So the median lies outside the k-th least and k-th greatest of n repeats
with twice the probability that fewer than k of n coin tosses show heads. For up to 8 repeats the interval goes from the
least to the greatest.
"""

from collections.abc import Sequence
from math import comb
from statistics import median_low

from bftkit.bench.report.figures import FIGURES
from bftkit.bench.results import Interval, Run, Spread

CONFIDENCE = 0.95
"""The confidence of an interval. With fewer than 6 repeats it is lower, and `Spread.confidence` tells how low."""


def meaning_of(spread: Spread) -> str:
    """Explain the intervals."""
    rank = rank_of(spread.repeats)
    ends = "from the least to the greatest" if rank == 1 else f"without the {rank - 1} least and greatest"
    return f"{ends} of {spread.repeats} repeats; it contains the true median with {spread.confidence:.0%} confidence"


def rank_of(repeats: int) -> int:
    """Return the largest k for which the k-th least and greatest repeat bound the median with `CONFIDENCE`, or 1."""
    rank = 1
    while confidence_of(repeats, rank + 1) >= CONFIDENCE:
        rank += 1
    return rank


def confidence_of(repeats: int, rank: int) -> float:
    """Return the probability that the true median lies between the rank-th least and the rank-th greatest repeat."""
    outside = 2 * sum(comb(repeats, heads) for heads in range(rank))
    return 1 - outside / (1 << repeats)


def interval_of(values: Sequence[float | None]) -> Interval | None:
    """Return the interval of one figure over at least one repeat; None if a repeat lacks the figure."""
    known = [value for value in values if value is not None]
    if len(known) < len(values):
        return None
    ordered, rank = sorted(known), rank_of(len(known))
    return Interval(median_low(ordered), ordered[rank - 1], ordered[-rank], known)


def spread_of(repeats: Sequence[Run]) -> Spread:
    """Return the interval of every figure over repeated runs."""
    return Spread(
        repeats=len(repeats),
        confidence=confidence_of(len(repeats), rank_of(len(repeats))),
        figures={figure.key: interval_of([figure.of(run) for run in repeats]) for figure in FIGURES},
        timelines=[run.timeline for run in repeats] if len(repeats) > 1 else [],
        events=[run.events for run in repeats] if len(repeats) > 1 else [],
    )


def chance_apart(first: int, second: int) -> float:
    """Return the probability that the intervals of two equal programs, with so many repeats each, do not overlap.

    All orders of the repeats are equally likely then, so this counts the orders in which that happens.
    """
    return _chance_below(first, second) + _chance_below(second, first)


def _chance_below(lower: int, upper: int) -> float:
    """Return the probability that the upper end of the first interval is below the lower end of the second."""
    last, begin = lower - rank_of(lower) + 1, rank_of(upper)
    # In each order, `below` repeats of the first program precede the begin-th of the second.
    orders = sum(
        comb(below + begin - 1, below) * comb(lower - below + upper - begin, lower - below)
        for below in range(last, lower + 1)
    )
    return orders / comb(lower + upper, lower)
