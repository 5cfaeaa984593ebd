"""`bftkit bench simulate`: link delays per request and messages per block, in virtual time."""

import rich_click as click

from bftkit.bench.results import Runs
from bftkit.cli.bench.options import positive_numbers, possible_groups
from bftkit.cli.bench.output import Output, output_options
from bftkit.cli.main import UNSAFE
from bftkit.cli.options import (
    Integer,
    Number,
    emit,
    print_progress,
)
from bftkit.cli.sim.options import cluster_at, dask_option


@click.command("simulate")
@click.option("--engine", "engines", default="pbft", show_default=True, help="Engines, separated by commas.")
@click.option(
    "--replicas", default="4", show_default=True, callback=positive_numbers, help="Numbers of members, with commas."
)
@click.option(
    "--link-ms",
    default=10.0,
    show_default=True,
    type=Number(0, min_open=True),
    help="Delay of a message between two machines.",
)
@click.option("--sync-ms", default=0.1, show_default=True, type=Number(0), help="How long a disk sync takes.")
@click.option(
    "--seed",
    default=0,
    show_default=True,
    type=Integer(0),
    help="Determines when clients send, and to which replica first.",
)
@dask_option
@output_options
def simulate(
    *,
    engines: str,
    replicas: list[int],
    link_ms: float,
    sync_ms: float,
    seed: int,
    scheduler: str | None,
    output: Output,
) -> int:
    """Measure latency in a simulated network, in virtual time: the result is the same on every machine.

    It shows how often a request crosses the network and how many messages a block takes. Computation takes no virtual
    time, so it says nothing about throughput.
    """
    from bftkit.bench.simulated import SimulatedPlan, simulate_group
    from bftkit.testing.campaign.tasks import in_turn

    groups, left_out = possible_groups(engines.split(","), replicas)
    engine, members = groups[0]
    plan = SimulatedPlan(engine=engine, replicas=members, link_ms=link_ms, sync_ms=sync_ms, seed=seed)
    runs = []
    with cluster_at(scheduler) as cluster:
        for (engine, members), run in zip(groups, in_turn(simulate_group, plan, groups, cluster), strict=True):
            if isinstance(run, str):
                violation = f"{engine} with {members} replicas: {run}"
                emit({"error": violation, "kind": "Violation"}, violation, as_json=output.as_json)
                return UNSAFE
            print_progress(f"{engine}, {members} replicas, {link_ms:g} ms")
            runs.append(run)
    return output.show(Runs(mode="simulated", runs=runs, left_out=left_out))
