"""A percentile is reported only if enough requests support it."""

from math import ceil

import pytest
from hypothesis import given, strategies as st

from bftkit.bench.load.window import Timeline, Window, batching_of
from bftkit.bench.percentiles import Histogram, Latency, percentiles
from bftkit.bench.report.summary import median_run
from tests.bench.report.measured import made_up


def recorded(values):
    histogram = Histogram()
    for value in values:
        histogram.record(value)
    return histogram


@given(st.lists(st.integers(0, 1 << 40), min_size=1, max_size=50), st.sampled_from([0.0, 0.5, 0.99, 0.999, 1.0]))
def test_a_quantile_is_within_the_relative_error(values, share):
    exact = sorted(values)[max(1, ceil(share * len(values))) - 1]
    assert exact <= recorded(values).quantile(share) <= exact + exact / 256


def test_a_value_may_count_many_times_and_a_negative_one_counts_as_zero():
    histogram = recorded([-3, 1000])
    histogram.record(5, times=98)
    assert [*map(histogram.quantile, (0.01, 0.99, 1.0)), Histogram().quantile(0.5)] == [0, 5, 1000, 0]


@pytest.mark.parametrize(("name", "needed"), [("max", 1), ("p50", 6), ("p99", 368), ("p999", 3688)])
def test_the_documented_sample_counts(name, needed):
    assert getattr(percentiles(recorded([2000] * (needed - 1))), name) is None
    assert getattr(percentiles(recorded([2000] * needed)), name) == 2


def test_the_payloads_of_a_call_are_one_sample():
    batching = batching_of(100, 128, 6400)
    window, timeline = Window(0.0, 1.0, batching), Timeline(0.0, batching)
    for _ in range(15):
        window.record(0.1, 0.2)
        timeline.record(0.1, 0.2)
    assert (window.throughput, window.latency) == (1500, Latency(p50=100, max=100, samples=15))
    assert [(each.throughput_tx_s, each.samples) for each in timeline.until(1.0)] == [(3000, 15), (0, 0)]


def test_a_percentile_needs_enough_samples_in_every_repeat():
    runs = [
        made_up(throughput_tx_s=count, latency_ms=percentiles(recorded([2000] * count))) for count in (300, 400, 500)
    ]
    assert median_run(runs).latency_ms == Latency(p50=2, max=2, samples=300)
