"""`bftkit bench run`: measure the throughput, latency and cost of validators on real processes."""

from functools import partial
from pathlib import Path
from typing import Any

import rich_click as click

from bftkit.cli.bench.experiment import ExperimentCommand, axes_of, experiment_options, plans_from
from bftkit.cli.bench.options import directory_option, listed
from bftkit.cli.bench.output import Output, output_options, repeating_command
from bftkit.cli.options import print_progress
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import cluster_at, dask_option


@click.command("run", cls=ExperimentCommand)
@experiment_options
@click.option(
    "--workers",
    metavar="NUMBERS",
    callback=listed(click.IntRange(0, 8)),
    help="Each validator's worker processes. By default, they depend on the number of cores.",
)
@directory_option
@dask_option
@output_options
def run(
    *, repeat: int, save: Path | None, directory: Path | None, scheduler: str | None, output: Output, **given: Any
) -> int:
    """Measure throughput, latency and cost on real processes, for each combination of the comma-separated values.

    EXPERIMENT is a TOML file of options, or a name as for `bench simulate`. Each call carries opaque payloads, and the
    results count payloads. After each run, the chain is checked for lost and duplicated payloads.
    """
    from bftkit.bench.plan import RunPlan
    from bftkit.bench.sweep import Measurement, Sweep, axis, environment_of_workers, notes_on

    plans, left_out = plans_from(RunPlan, [*axes_of(given), axis("workers", given["workers"])], save, output)
    measurement = Measurement(directory=directory)
    with ends_on_signals(), cluster_at(scheduler) as workers:
        machine = environment_of_workers(measurement, workers) if workers else measurement.environment()
        work = partial(measurement.on_worker, machine) if workers else partial(measurement.here, print_progress)
        fields = {
            "mode": "real",
            "left_out": left_out,
            "notes": notes_on(plans),
            "environment": machine,
            "command": repeating_command(),
        }
        result = (sweep := Sweep(plans, repeat, fields, save)).run(work, workers, print_progress)
    code = output.write(result)
    sweep.clean_up()
    return code
