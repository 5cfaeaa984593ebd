"""Sweeps over several machines. tests/testing/campaign/test_dask_executor.py runs them on Dask workers."""

import pytest

from bftkit.bench.sweep import Measurement, expect_equal, measure_on_worker
from bftkit.errors import ConfigurationError
from tests.bench.load.test_multi_node import PLAN


def test_figures_of_different_machines_share_no_table():
    here = Measurement().environment()
    assert expect_equal({"a": here, "b": {**here, "load_average": 7.0}}) == here
    with pytest.raises(ConfigurationError, match=r"from a and c cannot .* differ in cores \(\d+ and 1000\)"):
        expect_equal({"a": here, "b": here, "c": {**here, "cores": 1000}})


def test_a_worker_on_another_machine_that_came_later_measures_nothing():
    measurement = Measurement()
    with pytest.raises(ConfigurationError, match="a worker that joined later"):
        measure_on_worker((measurement, {**measurement.environment(), "cores": 1000}), PLAN)
