"""`bftkit bench run`: measure the throughput, latency and cost of validators on real processes."""

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import click
from click import get_current_context
from click.core import ParameterSource

from bftkit.cli.bench.experiment import (
    SIGNED_CALLERS,
    ExperimentCommand,
    axes_of,
    experiment_options,
    own_validators,
    plans_from,
)
from bftkit.cli.bench.options import listed
from bftkit.cli.bench.output import Output, output_options, repeating_command
from bftkit.cli.bench.running import ACCESS, CALLERS, measure_chain, running_options, script_of
from bftkit.cli.bench.workloads import load_in_files, name_or_file, ycsb_workloads
from bftkit.cli.options import Number, genesis_argument_option, print_progress, refuse_options
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.sim.options import dask_option
from bftkit.errors import ConfigurationError
from bftkit.extras import missing_extra
lazy from bftkit.apps.replicated.client.described import Method
lazy from bftkit.apps.replicated.loading import load_application
lazy from bftkit.bench.environment import environment
lazy from bftkit.bench.load.workload import OwnClass, Ycsb
lazy from bftkit.bench.plan import RunPlan
lazy from bftkit.bench.real import run as real
lazy from bftkit.bench.real.machines.cluster import leased_cluster, one_for_each_machine
lazy from bftkit.bench.real.machines.dask_machine import address_of
lazy from bftkit.bench.real.on_cluster import ClusterPlan, environment_of, measure_on, notes_on_machines
lazy from bftkit.bench.report.overview import overview_of
lazy from bftkit.bench.results import LeftOut, Run
lazy from bftkit.bench.sweep import Axis, Sweep, axis, notes_on
lazy from bftkit.testing.campaign.dask_executor import dask_executor

OVERVIEW: dict[str, object] = {"engine": ["raft", "pbft", "hotstuff"], "workload": ["signed"], "seconds": 3.0}
"""What the command measures unless an option describes a run. Most of its minute is left for slow starts."""


@click.command("run", cls=ExperimentCommand)
@experiment_options
@click.option(
    "--workers",
    metavar="NUMBERS",
    callback=listed(click.IntRange(0, 8)),
    help="Each validator's worker processes. By default, they depend on the number of cores.",
)
@click.option(
    "--generators",
    metavar="NUMBERS",
    callback=listed(click.IntRange(1, 64)),
    help="Processes that share the load, by default 1. With --dask, they are spread over the machines.",
)
@click.option(
    "--workload",
    metavar="NAMES",
    callback=listed(name_or_file),
    help=f"`signed` has {SIGNED_CALLERS} callers send signed transactions through the mempool and the workers. "
    "YCSB's core workloads, ycsb-a to ycsb-f, or a workload file of YCSB, load a replicated table over HTTP.",
)
@click.option(
    "--records",
    default="1000",
    show_default=True,
    metavar="NUMBERS",
    callback=listed(click.IntRange(1, 10_000_000)),
    help="The records with which --workload starts. Without this option, a file's recordcount replaces the default.",
)
@click.option(
    "--distribution",
    metavar="NAMES",
    callback=listed(click.Choice(["zipfian", "uniform", "latest", "hotspot", "sequential", "exponential"])),
    help="How --workload chooses keys: zipfian, uniform, latest, hotspot, sequential or exponential. The default is "
    "latest for ycsb-d, else zipfian.",
)
@click.option(
    "--application",
    metavar="MODULE:CLASS",
    help="Load your replicated class over HTTP, with its samplers or --command.",
)
@click.option(
    "--queries",
    default="0",
    show_default=True,
    metavar="NUMBERS",
    callback=listed(Number(0, 100)),
    help="The percentage of the calls to --application that are queries.",
)
@genesis_argument_option
@running_options
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path),
    help="Directory for the validators' data, with --dask on each machine. Defaults to the temporary directory.",
)
@dask_option
@output_options
def run(
    *, repeat: int, save: Path | None, directory: Path | None, scheduler: str | None, output: Output, **given: Any
) -> int:
    """Measure throughput, latency and cost on real processes, for each combination of the comma-separated values.

    Without options, compare Raft, PBFT and HotStuff with signed transactions, for 3 seconds each.

    EXPERIMENT is a TOML file of options, or a name as for `bench simulate`. Each call carries opaque payloads, and the
    results count payloads. After each run, the chain is checked for lost and duplicated payloads.

    With YCSB or --application, the validators run a replicated class, and the Python client calls it over HTTP.
    A payload is then one call, and there are 64 --callers by default.

    With --dask, the validators and the load generators are spread over the machines of the cluster.

    With --home or --url, no validator is started: the calls of --command or --commands go to a running chain of a
    class, and change its state.
    """
    if given["home"] or given["urls"]:
        with ends_on_signals():
            return output.write(measure_chain(given, repeat))
    refuse_options(ACCESS, "needs --home or --url")
    source = get_current_context().get_parameter_source
    if is_overview := all(source(name) is not ParameterSource.COMMANDLINE for name in [*given, "scheduler"]):
        given |= OVERVIEW
    is_signed = _is_signed(given)
    workloads = [] if is_signed else _workloads(given)
    given |= load_in_files(given)
    if (is_signed or workloads) and not (given["callers"] or given["outstanding"] or given["rate"]):
        given["outstanding"] = [SIGNED_CALLERS if is_signed else CALLERS]
    axes = [*axes_of(given), axis("workers", given["workers"]), axis("workload", workloads)]
    axes.append(axis("generators", [None if count == 1 else count for count in given["generators"]]))
    axes += [[{"signed": True, "envelope": 1}]] * is_signed
    log = (lambda line: None) if is_overview else print_progress
    place = _on_cluster(scheduler, axes, directory, log) if scheduler else _here(axes, directory, log)
    with own_validators(), ends_on_signals(), place as setup:
        fields = {
            "mode": "real",
            "left_out": setup.left_out,
            "notes": setup.notes,
            "environment": setup.environment,
            "command": repeating_command(),
        }
        sweep = Sweep(setup.plans, repeat, fields, save, is_short=is_overview and repeat == 1)
        result = sweep.run(lambda plan, _: setup.measure(plan), None, print_progress)
    code = output.write(result, overview_of if is_overview else None)
    sweep.clean_up()
    return code


class _Setup(NamedTuple):
    """The plans of a sweep, and the machines that measure them."""

    plans: Sequence[RunPlan]
    left_out: list[LeftOut]
    notes: list[str]
    environment: dict[str, Any]
    measure: Callable[[RunPlan], Run]


@contextmanager
def _here(axes: Sequence[Axis], directory: Path | None, log: Callable[[str], None]) -> Iterator[_Setup]:
    if directory is not None and not directory.is_dir():
        raise click.UsageError(f"--dir: {directory} is not a directory")
    plans, left_out = plans_from(RunPlan, axes)
    machine = environment(directory or Path(tempfile.gettempdir()))
    yield _Setup(plans, left_out, notes_on(plans), machine, lambda plan: real.run_once(plan, log, directory))


@contextmanager
def _on_cluster(
    scheduler: str, axes: Sequence[Axis], directory: Path | None, log: Callable[[str], None]
) -> Iterator[_Setup]:
    with dask_executor(scheduler) as dask:
        workers = one_for_each_machine(dask.client.nthreads())
        print_progress(f"using the machines {', '.join(map(address_of, workers))}")
        with leased_cluster(dask.client, workers, directory, print_progress) as cluster:
            found = environment_of(cluster)
            cores = tuple(each["cores_usable"] for each in found["machines"])
            plans, left_out = plans_from(ClusterPlan, [*axes, [{"cores": cores}]])
            notes = [*notes_on_machines(found["machines"], plans), *notes_on(plans)]
            yield _Setup(plans, left_out, notes, found, lambda plan: measure_on(cluster, log, plan))


def _is_signed(given: Mapping[str, Any]) -> bool:
    """Return whether the load has signed transactions, and refuse the options that then do not apply."""
    if "signed" not in given["workload"]:
        return False
    if len(given["workload"]) > 1:
        raise click.UsageError("--workload signed cannot be combined with other workloads")
    others = "--envelope", "--records", "--distribution", "--application", "--queries", "--genesis-argument"
    refuse_options([*others, "--command", "--commands"], "does not apply to --workload signed")
    return True


def _workloads(given: Mapping[str, Any]) -> list[Ycsb | OwnClass]:
    """Return the loads for a replicated class, if any, after checking all that needs no process."""
    if not given["workload"]:
        refuse_options(["--records", "--distribution"], "needs --workload")
    if not given["application"]:
        refuse_options(["--queries", "--genesis-argument"], "needs --application")
        refuse_options(["--command", "--commands"], "needs --application, --home or --url")
        if not given["workload"]:
            return []
    refuse_options(["--payload", "--envelope"], "does not apply to a replicated class, whose calls are sent one by one")
    modules = "httptools", "starlette", "uvicorn", "websockets", "aiohttp", "urllib3"
    if missing := missing_extra("the benchmark of a replicated class", *modules):
        raise ConfigurationError(missing)
    if not given["application"]:
        return [*ycsb_workloads(given)]
    refuse_options(["--workload"], "cannot be combined with --application")
    interface = load_application(given["application"]).interface
    if given["lines"] or given["file"]:
        refuse_options(["--queries"], "does not apply to given calls, which may include queries")
        methods = {each.name: Method(each.name, each.schema) for each in interface.program.offered.values()}
        return [OwnClass(given["application"], 0, given["genesis_arguments"], script_of(given, methods))]
    own = [OwnClass(given["application"], share, given["genesis_arguments"]) for share in given["queries"]]
    for each in own:
        each.load()
    return [*own]
