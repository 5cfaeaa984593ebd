"""Several processes share the load of a run."""

import json

import pytest

from bftkit.bench.load.measurement import Measurement, total_of
from bftkit.bench.percentiles import Histogram
from bftkit.bench.real.messages import Streams
from bftkit.bench.results import Caveat, Sample
from bftkit.cli.main import FINE, USAGE, run

pytestmark = [pytest.mark.processes, pytest.mark.network, pytest.mark.timeout(600)]


@pytest.fixture
def measure(capsys, tmp_path):
    def measure(options):
        assert run(["bench", "run", "--json", "--seconds=1", f"--dir={tmp_path}", *options.split()]) == FINE
        (found,) = json.loads(capsys.readouterr().out)["runs"]
        assert (found["equal_state"], found["lost"], found["duplicated"], found["unknown"]) == (True, 0, 0, 0)
        assert [*tmp_path.iterdir()] == []
        return found

    return measure


def test_each_call_belongs_to_one_generator():
    calls = [Streams(first, 3).on_chain((stream, 7)) for first in range(3) for stream in range(2)]
    assert len(set(calls)) == 6
    assert [Streams(first, 3).own(calls) for first in range(3)] == [[(0, 7), (1, 7)]] * 3


def test_the_total_has_every_generators_latencies_and_warnings():
    def part(throughput, error, latency_us, warnings):
        (latencies := Histogram()).record(latency_us, 10)
        return Measurement(10, 1, throughput, error, latencies, [Sample(0.5, throughput, 1, latency_us, 5)], warnings)

    total = total_of([part(300, 0.0, 100, []), part(100, 0.2, 400, [Caveat.CAPPED])])
    assert (total.throughput, total.throughput_error, total.warnings) == (400, 0.05, [Caveat.CAPPED])
    assert [total.latencies_us.quantile(share) for share in (0.5, 0.55)] == [100, 400]
    assert total.timeline == [Sample(0.5, 400, 1, 400, 10)]


@pytest.mark.slow
def test_the_calls_that_are_due_at_all_generators_are_the_samples(measure):
    found = measure("--workload signed --engine raft --validators 1 --workers 0 --generators 2 --rate 40")
    assert found["latency_ms"]["samples"] == pytest.approx(40, abs=2)


@pytest.mark.slow
def test_a_fault_without_an_end_leaves_the_calls_of_all_generators_unanswered(measure):
    found = measure("--validators 2 --generators 3 --callers 7 --fault partition:n0@0.2")
    assert (found["unanswered"], "unanswered" in found["warnings"]) == (7, True)


@pytest.mark.parametrize("load", ["--workload=ycsb-a", "--callers=1"])
def test_a_load_that_cannot_be_shared_is_refused(load):
    assert run(["bench", "run", "--generators=2", load]) == USAGE
