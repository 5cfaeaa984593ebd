"""Integer histograms.

Metrics use fixed buckets, and benchmarks use log-linear buckets to estimate quantiles.
"""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from bftkit.errors import ConfigurationError

MAX_VALUE = (1 << 63) - 1
"""Maximum value in a log-linear histogram.

Larger values are clamped.
"""


class Distribution(NamedTuple):
    """A snapshot of a histogram, with values converted to seconds."""

    buckets: list[tuple[str, int]]
    """Upper bound and cumulative count of each bucket."""
    total: float


class Histogram:
    """A histogram with fixed buckets.

    This class is not thread-safe.

    Raises:
        ConfigurationError: The bounds are empty or not strictly increasing.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[int]) -> None:
        if not bounds or any(lower >= upper for lower, upper in pairwise(bounds)):
            raise ConfigurationError(f"histogram bounds must be non-empty and increasing, got {list(bounds)}")
        self.bounds: tuple[int, ...] = tuple(bounds)
        """Inclusive upper bound of each bucket.

        An additional overflow bucket counts larger values.
        """
        self.counts: list[int] = [0] * (len(bounds) + 1)
        """Non-cumulative count for each bucket."""
        self.total: int = 0
        """Sum of all values."""

    @property
    def count(self) -> int:
        """Return the number of recorded values."""
        return sum(self.counts)

    def record(self, value: int) -> None:
        """Add a value to the histogram."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def distribution(self, per_second: int) -> Distribution:
        """Return a snapshot in seconds, given the number of recorded units in a second."""
        bounds = [*(str(bound / per_second) for bound in self.bounds), "+Inf"]
        return Distribution(list(zip(bounds, accumulate(self.counts), strict=True)), self.total / per_second)


class LogLinearHistogram:
    """A histogram for estimating quantiles over many orders of magnitude with bounded relative error.

    Values below ``2 ** (precision_bits + 1)`` are counted exactly, greater ones in ``2 ** precision_bits`` equal steps
    for each doubling, so that a reported value exceeds the true one by less than one part in ``2 ** precision_bits``.
    Negative values count as 0.

    Raises:
        ConfigurationError: The precision is not from 1 to 14 bits.
    """

    __slots__ = ("_counts", "count", "greatest", "precision_bits")

    def __init__(self, precision_bits: int = 8) -> None:
        if not 1 <= precision_bits <= 14:
            raise ConfigurationError(f"histogram precision must be between 1 and 14 bits, got {precision_bits}")
        self.precision_bits: int = precision_bits
        self._counts: list[int] = []
        self.count: int = 0
        """Number of recorded values."""
        self.greatest: int = 0
        """The exact maximum recorded value, or 0 if the histogram is empty."""

    def record(self, value: int, times: int = 1) -> None:
        """Add `times` occurrences of a value to the histogram."""
        value = min(max(value, 0), MAX_VALUE)
        # Keep the `precision_bits` + 1 highest bits of the value. The first of them is always 1 for a shifted value, so
        # each shift has 2 ** `precision_bits` buckets.
        shift = max(0, value.bit_length() - self.precision_bits - 1)
        index = (shift << self.precision_bits) + (value >> shift)
        if index >= len(self._counts):
            self._counts.extend([0] * (index + 1 - len(self._counts)))
        self._counts[index] += times
        self.greatest = max(self.greatest, value)
        self.count += times

    def quantile(self, share: float) -> int:
        """Return an upper bound on the given quantile (0.5 for the median), or 0 if the histogram is empty."""
        # Round up in integers: 0.999 * 1,000 as a float may exceed 999, and the rank would be 1,000.
        rank = max(1, -(-round(share * 1_000_000) * self.count // 1_000_000))
        seen = 0
        for index, count in enumerate(self._counts):
            seen += count
            if seen >= rank:
                # The last bucket may extend beyond the greatest value that was recorded.
                return min(self._greatest_of(index), self.greatest)
        return self.greatest

    def _greatest_of(self, index: int) -> int:
        shift = max(0, (index >> self.precision_bits) - 1)
        # The inverse of the index in `record`: the value before the first one of the next bucket.
        return (index - (shift << self.precision_bits) + 1 << shift) - 1
