"""Measure many configurations, either locally or on the machines of a Dask cluster."""

import sys
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import msgspec

from bftkit.bench import run
from bftkit.bench.load.environment import environment
from bftkit.bench.report.comparison import environment_differences
from bftkit.bench.report.summary import median_run
from bftkit.bench.results import FAILED_SWAP, Run
from bftkit.bench.run import RunPlan
from bftkit.bench.running_cluster import RunningCluster
from bftkit.errors import ConfigurationError
from bftkit.host.config.hosts import host_key

if TYPE_CHECKING:
    from bftkit.testing.campaign.dask_executor import DaskExecutor


class Measurement(msgspec.Struct, frozen=True, kw_only=True):
    """The target cluster and repeat count for measuring each configuration in a sweep."""

    cluster: RunningCluster | None = None
    """A running cluster to measure, or None to start a new cluster for each run."""
    repeat: int = 1
    directory: Path | None = None
    """Parent directory for node data, or None for the system's temporary directory."""

    def environment(self) -> dict[str, Any]:
        """Return a description of this machine's hardware and software."""
        isolation = "processes" if self.cluster is None else "running cluster"
        return {**environment(self.directory or Path(tempfile.gettempdir())), "isolation": isolation}

    def of(self, plan: RunPlan, on_event: Callable[[dict[str, Any]], None]) -> Run:
        """Measure a configuration from this machine and return the median run.

        Raises:
            NotReady: A cluster does not start.
        """
        if self.cluster is not None:
            return median_run([self.cluster.measure(plan, on_event) for _ in range(self.repeat)])
        repeats = [run.run_once(plan, on_event, self.directory) for _ in range(self.repeat)]
        middle = median_run(repeats)
        failures = [event for each in repeats for event in each.events if event.kind == FAILED_SWAP]
        return msgspec.structs.replace(middle, events=[*dict.fromkeys([*middle.events, *failures])])


def measure_on_worker(how: tuple[Measurement, Mapping[str, Any]], plan: RunPlan) -> Run:
    """Measure a configuration on a Dask worker.

    The worker may have joined after `environment_of_workers` ran, so its environment is checked again.

    Raises:
        ConfigurationError: This worker's machine differs from the other machines.
    """
    measurement, expected = how
    expect_equal({"the others": expected, "a worker that joined later": measurement.environment()})
    return measurement.of(plan, lambda event: None)


def environment_of_workers(measurement: Measurement, cluster: "DaskExecutor") -> dict[str, Any]:
    """Return the hardware and software description shared by all machines in a Dask cluster.

    Raises:
        ConfigurationError: The machines differ, which makes their results incomparable, or if a machine has several
            worker threads, whose measurements would interfere with each other.
    """
    environments = cluster.ask_workers(measurement.environment)
    machines = {host_key(urlsplit(address).hostname or "") for address in environments}
    if cluster.jobs > len(machines):
        raise ConfigurationError(
            f"too many Dask worker threads: got {cluster.jobs} on {len(machines)} machines; start one worker per "
            "machine with --nworkers 1 --nthreads 1, because concurrent measurements interfere"
        )
    return {**expect_equal(environments), "command": sys.argv[1:]}


def expect_equal(environments: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the environment shared by the named workers.

    Raises:
        ConfigurationError: The environments differ.
    """
    (first, expected), *others = environments.items()
    for name, found in others:
        if differences := environment_differences(expected, found):
            raise ConfigurationError(
                f"results from {first} and {name} cannot be compared: they differ in {', '.join(differences)}"
            )
    return expected
