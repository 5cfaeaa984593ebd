"""`bftkit bench simulate`: benchmark groups in virtual time, with one simulated machine per member."""

from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec

from bftkit.cli.bench.experiment import (
    SIGNED_CALLERS,
    ExperimentCommand,
    axes_of,
    experiment_options,
    own_validators,
    plans_from,
)
from bftkit.cli.bench.output import Output, output_options, repeating_command
from bftkit.cli.main import UNSAFE
from bftkit.cli.options import Integer, Number, emit, print_progress, refuse_options
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import cluster_at, dask_option
lazy from bftkit.bench.environment import version_of
lazy from bftkit.bench.plan import SimulatedPlan
lazy from bftkit.bench.simulated.model import Hardware, parse_cpu_costs
lazy from bftkit.bench.simulated.run import simulate_run
lazy from bftkit.bench.sweep import Sweep, notes_on
lazy from bftkit.platform import allowed_cores
lazy from bftkit.testing.campaign.process_pool import worker_pool
lazy from bftkit.testing.violation import Violation

LINK_MS = 10.0
"""The delay of every link by default. Without delays and CPU costs, a group would be infinitely fast."""


@click.command("simulate", cls=ExperimentCommand)
@experiment_options
@click.option(
    "--workload",
    type=click.Choice(["signed"]),
    help=f"`signed` has {SIGNED_CALLERS} callers send signed transactions, each to one validator's mempool. "
    "By default, calls are opaque, and go to all validators.",
)
@click.option(
    "--cpu-costs",
    default="",
    metavar="NAME=US,...",
    help="CPU microseconds for any of sign, verify, message, call and kib. By default, work takes no time.",
)
@click.option("--sync-ms", default=0.1, show_default=True, type=Number(0), help="How long a disk sync takes.")
@click.option("--seed", default=0, show_default=True, type=Integer(0), help="First seed; each repeat adds 1.")
@click.option("--jobs", show_default="all cores", type=click.IntRange(1, 1024), help="Number of processes.")
@dask_option
@output_options
def simulate(
    *,
    workload: str | None,
    cpu_costs: str,
    sync_ms: float,
    seed: int,
    jobs: int | None,
    repeat: int,
    save: Path | None,
    scheduler: str | None,
    output: Output,
    **given: Any,
) -> int:
    """Measure up to 100 members in virtual time, for each combination of the comma-separated values.

    EXPERIMENT is a TOML file of options, or one of block-sizes, group-sizes, commit-rules, crash-and-swap, depths and
    uplinks. Without a network, every link takes 10 ms. The same options give the same results on every machine.
    """
    if not (given["network"] or given["link_ms"] or given["regions"]):
        given["link_ms"] = [LINK_MS]
    hardware = Hardware(parse_cpu_costs(cpu_costs), sync_ms)
    if workload:
        refuse_options(["--envelope"], "does not apply to --workload signed")
        if not (given["callers"] or given["outstanding"] or given["rate"]):
            given["outstanding"] = [SIGNED_CALLERS]
    axes = axes_of(given)
    if workload:
        axes.append([{"signed": True, "envelope": 1}])
    plans, left_out = plans_from(SimulatedPlan, axes)
    model = f"each member has its own CPU, and these costs in microseconds: {hardware.cpu_costs}"
    fields = {
        "mode": "simulated",
        "left_out": left_out,
        "notes": [model if str(hardware.cpu_costs) else "work takes no time without --cpu-costs", *notes_on(plans)],
        "environment": msgspec.to_builtins(hardware) | {"seed": seed, "libraries": {"bftkit": version_of("bftkit")}},
        "command": repeating_command(),
    }
    sweep = Sweep(plans, repeat, fields, save)
    with own_validators(), ends_on_signals(), ExitStack() as stack:
        executor: Any = stack.enter_context(cluster_at(scheduler))
        if executor is None and (count := min(jobs or allowed_cores(), len(sweep.missing))) > 1:
            executor = stack.enter_context(worker_pool(count))
        try:
            result = sweep.run(partial(simulate_run, hardware=hardware, first_seed=seed), executor, print_progress)
        except Violation as violation:
            emit({"error": str(violation), "kind": "Violation"}, str(violation), as_json=output.as_json)
            return UNSAFE
    code = output.write(result)
    sweep.clean_up()
    return code
