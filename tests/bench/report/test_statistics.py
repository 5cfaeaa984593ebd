"""Confidence intervals, compared with all possible orders and coin tosses."""

from itertools import combinations, product

import pytest

from bftkit.bench.report.statistics import chance_apart, confidence_of, rank_of, spread_of
from tests.bench.report.measured import made_up


@pytest.mark.parametrize("repeats", range(1, 11))
def test_the_confidence_is_that_of_tossing_coins(repeats):
    """A repeat lies above the true median or below it; the interval misses it where too few lie on one side."""
    rank = rank_of(repeats)
    tosses = [sum(toss) for toss in product((0, 1), repeat=repeats)]
    holds = sum(rank <= above <= repeats - rank for above in tosses) / len(tosses)
    assert confidence_of(repeats, rank) == pytest.approx(holds)


def test_the_interval_is_as_narrow_as_its_confidence_allows():
    assert [rank_of(repeats) for repeats in (1, 2, 3, 5, 8, 9, 12, 20)] == [1, 1, 1, 1, 1, 2, 3, 6]
    assert [round(confidence_of(repeats, 1), 3) for repeats in (1, 2, 3, 5, 6)] == [0, 0.5, 0.75, 0.938, 0.969]


@pytest.mark.parametrize(("first", "second"), [(1, 1), (2, 3), (3, 3), (5, 3), (6, 6), (9, 4), (9, 9)])
def test_equal_programs_seem_to_differ_as_often_as_is_said(first, second):
    """Tries every order of the repeats of two equal programs."""
    ranks, apart, orders = range(first + second), 0, 0
    for mine in combinations(ranks, first):
        others = [rank for rank in ranks if rank not in mine]
        cut, cut_others = rank_of(first), rank_of(second)
        apart += mine[-cut] < others[cut_others - 1] or others[-cut_others] < mine[cut - 1]
        orders += 1
    assert chance_apart(first, second) == pytest.approx(apart / orders)


def test_a_spread_keeps_every_repeat_and_the_median_is_one_of_them():
    runs = [made_up(throughput_tx_s=value, latency_ms={"p50": value / 10}) for value in (30, 10, 20, 40)]
    spread = spread_of(runs)
    throughput, latency = spread.figures["throughput_tx_s"], spread.figures["latency_ms.p50"]
    assert (throughput.median, throughput.low, throughput.high) == (20, 10, 40)
    assert throughput.values == [30, 10, 20, 40]
    assert latency.median == 2
    assert (spread.repeats, spread.confidence) == (4, 0.875)


def test_a_figure_missing_in_one_repeat_has_no_interval():
    assert spread_of([made_up(link_delays=1), made_up()]).figures["link_delays"] is None
    assert spread_of([made_up(latency_ms={"p99": 1}), made_up()]).figures["latency_ms.p99"] is None
