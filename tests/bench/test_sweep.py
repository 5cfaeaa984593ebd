"""Sweeps over several machines. tests/testing/campaign/test_dask_executor.py runs them on Dask workers."""

import pytest

from bftkit.bench.plan import RunPlan
from bftkit.bench.sweep import Measurement, expect_equal
from bftkit.errors import ConfigurationError

PLAN = RunPlan(engine="raft", validators=3, payload_bytes=128, outstanding=200, rate=None, seconds=1.0)


def test_figures_of_different_machines_share_no_table():
    here = Measurement().environment()
    assert expect_equal({"a": here, "b": {**here, "load_average": 7.0}}) == here
    with pytest.raises(ConfigurationError, match=r"from a and c cannot .* differ in cores \(\d+ and 1000\)"):
        expect_equal({"a": here, "b": here, "c": {**here, "cores": 1000}})


def test_a_worker_on_another_machine_that_came_later_measures_nothing():
    measurement = Measurement()
    with pytest.raises(ConfigurationError, match="a worker that joined later"):
        measurement.on_worker({**measurement.environment(), "cores": 1000}, PLAN, 0)
