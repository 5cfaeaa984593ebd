"""Histograms of integers: fixed buckets for metrics, and log-linear ones for the quantiles of benchmarks."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import pairwise

from bftkit.errors import ConfigurationError

GREATEST_VALUE = (1 << 63) - 1
"""A log-linear histogram counts greater values as this one."""


class Histogram:
    """Counts of values in fixed buckets. There is no lock: one thread at a time records.

    Raises:
        ConfigurationError: the bounds do not rise, or there are none.
    """

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[int]) -> None:
        if not bounds or any(lower >= upper for lower, upper in pairwise(bounds)):
            raise ConfigurationError(f"the bounds of a histogram must rise, unlike {list(bounds)}")
        self.bounds: tuple[int, ...] = tuple(bounds)
        """Greatest value of each bucket; one more bucket counts the values above."""
        self.counts: list[int] = [0] * (len(bounds) + 1)
        """Values per bucket, not cumulated."""
        self.total: int = 0
        """Sum of all values."""

    @property
    def count(self) -> int:
        """Return the number of recorded values."""
        return sum(self.counts)

    def record(self, value: int) -> None:
        """Count a value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value


class LogLinearHistogram:
    """Counts of integers over many orders of magnitude, with a bounded relative error; for quantiles.

    Values below ``2 ** (precision_bits + 1)`` are counted exactly, greater ones in ``2 ** precision_bits`` equal steps
    for each doubling, so that a reported value exceeds the true one by less than one part in ``2 ** precision_bits``.
    Negative values count as 0.

    Raises:
        ConfigurationError: the precision is not from 1 to 14 bits.
    """

    __slots__ = ("_counts", "count", "greatest", "precision_bits")

    def __init__(self, precision_bits: int = 8) -> None:
        if not 1 <= precision_bits <= 14:
            raise ConfigurationError(f"the precision of a histogram is 1 to 14 bits, not {precision_bits}")
        self.precision_bits: int = precision_bits
        self._counts: list[int] = []
        self.count: int = 0
        """How many values were recorded."""
        self.greatest: int = 0
        """The greatest value, exact; 0 if there is none."""

    def record(self, value: int, times: int = 1) -> None:
        """Count a value `times` times."""
        value = min(max(value, 0), GREATEST_VALUE)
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
        """Return a value that this share of all values does not exceed: 0.5 for the median; 0 if there are none."""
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
