"""Histograms: exact counts, and quantiles within their error."""

from math import ceil

import pytest
from hypothesis import given, strategies as st

from bftkit.errors import ConfigurationError
from bftkit.node.monitoring.histograms import MAX_VALUE, Histogram, LogLinearHistogram

VALUES = st.lists(st.integers(0, 1 << 40), min_size=1, max_size=200)


def recorded(values, precision_bits=8):
    histogram = LogLinearHistogram(precision_bits)
    for value in values:
        histogram.record(value)
    return histogram


@pytest.mark.full
@given(VALUES, st.sampled_from([0.0, 0.5, 0.9, 0.99, 0.999, 1.0]), st.integers(1, 14))
def test_a_quantile_is_within_the_relative_error(values, share, precision_bits):
    exact = sorted(values)[max(1, ceil(share * len(values))) - 1]
    reported = recorded(values, precision_bits).quantile(share)
    assert exact <= reported <= exact + exact / (1 << precision_bits)


@given(VALUES)
@pytest.mark.full
def test_the_count_and_the_greatest_value_are_exact(values):
    histogram = recorded(values)
    assert (histogram.count, histogram.greatest) == (len(values), max(values))


def test_an_empty_histogram_has_quantile_zero():
    assert LogLinearHistogram().quantile(0.5) == 0


def test_values_out_of_range_count_at_the_ends():
    histogram = recorded([-3, 1 << 80])
    assert (histogram.quantile(0), histogram.greatest) == (0, MAX_VALUE)


def test_a_value_may_count_many_times():
    histogram = LogLinearHistogram()
    histogram.record(5, times=99)
    histogram.record(1000)
    assert (histogram.quantile(0.99), histogram.quantile(1.0)) == (5, 1000)


def test_small_values_are_exact():
    histogram = recorded(range(512), precision_bits=8)
    assert [histogram.quantile((value + 0.5) / 512) for value in range(512)] == list(range(512))


@pytest.mark.parametrize("precision_bits", [0, 15])
def test_absurd_precision_is_refused(precision_bits):
    with pytest.raises(ConfigurationError):
        LogLinearHistogram(precision_bits)


@given(st.lists(st.integers(-5, 50)))
def test_fixed_buckets_hold_what_does_not_exceed_their_bound(values):
    histogram = Histogram([1, 10, 20])
    for value in values:
        histogram.record(value)
    for number, bound in enumerate((1, 10, 20), 1):
        assert sum(histogram.counts[:number]) == sum(value <= bound for value in values)
    assert (histogram.count, histogram.total) == (len(values), sum(values))


@pytest.mark.parametrize("bounds", [[], [1, 1], [2, 1]])
def test_bounds_must_rise(bounds):
    with pytest.raises(ConfigurationError):
        Histogram(bounds)
