"""Measure many combinations of settings, here or one at a time on each machine of a Dask cluster."""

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
    """How to measure each combination."""

    cluster: RunningCluster | None = None
    """The cluster to measure, in place of a new one for each run."""
    repeat: int = 1
    directory: Path | None = None
    """For the data of the nodes; None: the machine's folder for temporary files."""

    def environment(self) -> dict[str, Any]:
        """Return the fingerprint of this machine."""
        isolation = "processes" if self.cluster is None else "running cluster"
        return {**environment(self.directory or Path(tempfile.gettempdir())), "isolation": isolation}

    def of(self, plan: RunPlan, on_event: Callable[[dict[str, Any]], None]) -> Run:
        """Measure a combination in this process and return the median run; NotReady if a cluster does not start."""
        if self.cluster is not None:
            return median_run([self.cluster.measure(plan, on_event) for _ in range(self.repeat)])
        repeats = [run.run_once(plan, on_event, self.directory) for _ in range(self.repeat)]
        middle = median_run(repeats)
        failures = [event for each in repeats for event in each.events if event.kind == FAILED_SWAP]
        return msgspec.structs.replace(middle, events=[*dict.fromkeys([*middle.events, *failures])])


def measure_on_worker(how: tuple[Measurement, Mapping[str, Any]], plan: RunPlan) -> Run:
    """Measure a combination; called on a Dask worker. ConfigurationError if its machine differs from the others.

    The worker may have joined after `environment_of_workers` compared them.
    """
    measurement, expected = how
    expect_equal({"the others": expected, "a worker that joined later": measurement.environment()})
    return measurement.of(plan, lambda event: None)


def environment_of_workers(measurement: Measurement, cluster: "DaskExecutor") -> dict[str, Any]:
    """Return the fingerprint that all machines of a Dask cluster share.

    ConfigurationError if they differ, because figures of different machines cannot be compared, or if a machine has
    several worker threads, because measurements on it would slow each other.
    """
    environments = cluster.ask_workers(measurement.environment)
    machines = {host_key(urlsplit(address).hostname or "") for address in environments}
    if cluster.jobs > len(machines):
        raise ConfigurationError(
            f"there are {cluster.jobs} worker threads on {len(machines)} machines, and each machine may only measure "
            "one thing at a time: start one worker per machine, with --nworkers 1 --nthreads 1"
        )
    return {**expect_equal(environments), "command": sys.argv[1:]}


def expect_equal(environments: Mapping[str, Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the first of some environments, by the worker's name; ConfigurationError if another one differs."""
    (first, expected), *others = environments.items()
    for name, found in others:
        if differences := environment_differences(expected, found):
            raise ConfigurationError(
                f"figures from {first} and {name} cannot be compared: they differ in {', '.join(differences)}"
            )
    return expected
