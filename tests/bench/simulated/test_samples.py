"""Repeats are independent samples of a long run."""

import pytest
from msgspec.structs import replace

from bftkit.bench.experiment.faults import parse_fault
from bftkit.bench.experiment.network import FIVE_REGIONS, even_network
from bftkit.bench.report.summary import median_run
from bftkit.bench.simulated.model import Hardware
from bftkit.bench.simulated.run import SimulatedRun, simulate_run
from tests.bench.test_simulated import LIGHT


def repeats_of(plan, count):
    return [simulate_run(plan, repeat, hardware=Hardware()) for repeat in range(count)]


def test_the_interval_of_short_runs_contains_the_median_of_a_long_one():
    plan = replace(LIGHT, network=FIVE_REGIONS, validators=5, outstanding=4, rate=None, seconds=4.0)
    interval = median_run(repeats_of(plan, 6)).spread.figures["latency_ms.p50"]
    (long,) = repeats_of(replace(plan, seconds=30.0), 1)
    assert interval.low <= long.latency_ms.p50 <= interval.high
    assert len(set(interval.values)) > 2


@pytest.mark.parametrize("power", [None, "2:1:1:1"])
def test_each_seed_has_its_own_leader(power):
    plan = replace(LIGHT, rate=2.0, power=power, term_ms=500, faults=(parse_fault("slow:leader:1@0"),))
    assert len({each.events[0].target for each in repeats_of(plan, 6)}) > 2


def test_each_seed_begins_its_measurement_at_its_own_moment_of_a_term():
    chains = [SimulatedRun(replace(LIGHT, term_ms=1_000), Hardware(), seed) for seed in range(6)]
    for chain in chains:
        chain.warm_up()
    moments = sorted(chain.world.now_ms % 1_000 for chain in chains)
    assert moments[-1] - moments[0] > 500


@pytest.mark.slow
def test_repeats_cut_the_rounds_of_a_closed_loop_at_different_places():
    plan = replace(LIGHT, network=even_network(link_ms=100), outstanding=4, rate=None, seconds=1.0)
    interval = median_run(repeats_of(plan, 6)).spread.figures["throughput_tx_s"]
    (long,) = repeats_of(replace(plan, seconds=20.0), 1)
    assert interval.low < long.throughput_tx_s < interval.high


def test_equal_repeats_and_lower_bounds_have_no_interval():
    found = median_run(repeats_of(replace(LIGHT, faults=(parse_fault("partition:n0+n1@0.5"),)), 3))
    assert (found.spread.figures["latency_ms.max"], len(found.spread.without_interval["latency_ms.max"])) == (None, 3)
    found = median_run(repeats_of(LIGHT, 3))
    assert found.spread.figures["throughput_tx_s"] is None
    assert found.spread.without_interval["throughput_tx_s"] == [found.throughput_tx_s] * 3
