"""`bftkit bench simulate`: benchmark groups in virtual time, with one simulated machine per member."""

import itertools
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import rich_click as click

from bftkit.cli.bench.experiment import experiment_options
from bftkit.cli.bench.options import possible_groups
from bftkit.cli.bench.output import Output, output_options, repeating_command
from bftkit.cli.bench.run import load_shapes, run
from bftkit.cli.main import UNSAFE
from bftkit.cli.options import Integer, Number, emit, print_progress
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import cluster_at, dask_option

if TYPE_CHECKING:
    from bftkit.bench.experiment.faults import TimedFault
    from bftkit.bench.results import LeftOut

AS_IN_RUN = (
    "--engine", "--replicas", "--payload", "--seconds", "--submit", "--outstanding", "--callers", "--envelope",
    "--rate", "--repeat",
)  # fmt: skip
MODEL = "each simulated member has its own CPU, and clients take no time; CPU costs in microseconds"


@click.command("simulate", params=[option for option in run.params if option.opts[0] in AS_IN_RUN])
@experiment_options
@click.option(
    "--cpu-costs",
    metavar="NAME=US,...",
    help="CPU microseconds for sign, verify, operation, command and kib. By default, measured in a real run.",
)
@click.option("--sync-ms", default=0.1, show_default=True, type=Number(0), help="How long a disk sync takes.")
@click.option("--seed", default=0, show_default=True, type=Integer(0), help="First seed; each repeat adds 1.")
@dask_option
@output_options
def simulate(
    *,
    engines: str,
    replicas: list[int],
    payloads: list[int],
    loads: list[int],
    callers: list[int],
    rates: list[float | None],
    repeat: int,
    cpu_costs: str | None,
    sync_ms: float,
    seed: int,
    scheduler: str | None,
    output: Output,
    **settings: Any,
) -> int:
    """Measure up to 100 members in virtual time, each with a dedicated CPU as fast as one core of this machine.

    Loads, networks and faults are the same as for `bench run`, and members can also be Byzantine. The same --cpu-costs
    and
    --seed give the same results. One core simulates all members, so for large groups use a low --rate, few --seconds
    and --dask.
    """
    from bftkit.bench.experiment.real_run import experiment_notes
    from bftkit.bench.load.environment import environment
    from bftkit.bench.report.summary import median_run
    from bftkit.bench.results import Runs
    from bftkit.bench.simulated.costs import measure_cpu_costs, parse_cpu_costs
    from bftkit.bench.simulated.run import Machine, SimulatedPlan, simulate_task
    from bftkit.testing.campaign.tasks import map_ordered

    groups, left_out = _groups(engines.split(","), replicas, settings["faults"])
    plans = [
        SimulatedPlan(engine=engine, replicas=count, payload_bytes=size, **settings | shape)
        for (engine, count), size, shape in itertools.product(groups, payloads, load_shapes(loads, callers, rates))
    ]
    tasks, done = list(itertools.product(plans, range(seed, seed + repeat))), []
    with ends_on_signals():
        if cpu_costs is None:
            print_progress("measuring CPU costs on a real cluster of four nodes")
        machine = Machine(measure_cpu_costs() if cpu_costs is None else parse_cpu_costs(cpu_costs), sync_ms)
    with cluster_at(scheduler) as cluster:
        for found in map_ordered(simulate_task, machine, tasks, cluster):
            if isinstance(found, str):
                violation = f"{found} (--cpu-costs {machine.cpu_costs})"
                emit({"error": violation, "kind": "Violation"}, violation, as_json=output.as_json)
                return UNSAFE
            done.append(found)
            print_progress(f"{len(done)} of {len(tasks)}: {found.engine}, {found.replicas} replicas")
    return output.write(
        Runs(
            mode="simulated",
            runs=[median_run(done[first : first + repeat]) for first in range(0, len(done), repeat)],
            left_out=left_out,
            network=settings["network"],
            notes=[f"{MODEL}: {machine.cpu_costs}", *experiment_notes(done, settings["network"])],
            # With given cpu_costs, nothing depends on this machine.
            environment=({} if cpu_costs else environment(Path.cwd())) | msgspec.to_builtins(machine) | {"seed": seed},
            command=repeating_command() + ("" if cpu_costs else f" --cpu-costs {machine.cpu_costs}"),
        )
    )


def _groups(
    engines: list[str], replicas: list[int], faults: "tuple[TimedFault, ...]"
) -> "tuple[list[tuple[str, int]], list[LeftOut]]":
    """Like `possible_groups`, but skip crash-tolerant engines if there are Byzantine faults."""
    from bftkit.bench.results import LeftOut
    from bftkit.core.quorum import FaultModel
    from bftkit.plugins import load_engine

    groups, left_out = possible_groups(engines, replicas)
    if all(fault.kind != "byzantine" for fault in faults):
        return groups, left_out
    later = [fault.target for fault in faults if fault.kind == "engine"]
    weak = [name for name in engines + later if load_engine(name).fault_model is FaultModel.CRASH]
    kept = [group for group in groups if group[0] not in weak]
    if not kept or set(weak) & set(later):
        raise click.UsageError(f"{weak[-1]} does not tolerate Byzantine faults; use a BFT engine or remove the fault")
    dropped = (group for group in groups if group not in kept)
    return kept, [*left_out, *(LeftOut(name, size, f"{name} tolerates no Byzantine member") for name, size in dropped)]
