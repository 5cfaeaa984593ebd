"""Measure the cost of groups and the benefit of workers: ``uv run python -m benchmarks.groups [cost|workers]``.

`cost` compares CPU time per command between 8 groups and a single group, once with the same total load and once with
the same load per group. `workers` compares the throughput of two workers and one, for commands that compute for 1 ms;
it needs two idle cores.

The variants alternate for five rounds, and medians are reported. The exit code is 1 if a target is missed. Use an idle
machine: once replies take two seconds, clients retransmit and the results reflect overload.
"""

import argparse
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import median
from typing import TypeVar

from msgspec.structs import replace

from benchmarks.variants import Variant
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.bench import run as bench
from bftkit.bench.load.tally import Tally
from bftkit.bench.report.caveats import warnings_of
from bftkit.bench.results import Run
from bftkit.bench.run import ClusterSetup, RunPlan, run_once

T = TypeVar("T")

BULK = RunPlan(engine="pbft", replicas=4, payload_bytes=128, submit="batch", outstanding=6_400, rate=None, seconds=2.0)
"""The default load of `bftkit bench run`, but shorter."""
GROUPS = 8
MAX_COST = 1.5
MIN_GAIN = 1.7
COMMAND_S = 0.001
COLUMNS = {
    "commands/s": lambda run: run.throughput_tx_s,
    "CPU µs/cmd": lambda run: 1000 * run.cpu_s_per_1000_tx,
    "p50 ms": lambda run: measured(run.latency_ms.p50),
    "samples": lambda run: run.latency_ms.samples,
    "cmds/block": lambda run: run.commands_per_block,
    "msgs/1000": lambda run: 1000 * run.messages_per_block / run.commands_per_block,
    "syncs/1000": lambda run: 1000 * run.fsyncs_per_block / run.commands_per_block,
}


class BusyTally(Tally):
    """A `Tally` that burns `COMMAND_S` of CPU time per command while holding the GIL."""

    def apply(self, command: bytes) -> bytes:
        end = time.thread_time() + COMMAND_S
        while time.thread_time() < end:
            pass
        return super().apply(command)


class BusyWorkers(ClusterSetup):
    """Configures nodes to run `BusyTally` with the given number of workers."""

    def __init__(self, workers: int) -> None:
        self._settings = Variant(description="", settings={"workers": str(workers)})

    def write(self, net: Path, cluster: NewCluster, plan: RunPlan) -> None:
        write_testnet(net, replace(cluster, application="benchmarks.groups:BusyTally"))
        self._settings.write_settings(net)


def measured(figure: T | None) -> T:
    """Return a metric's value, or exit if it was not measured."""
    if figure is None:
        raise SystemExit("a required metric was not measured; use an idle machine or a longer run")
    return figure


def checked(run: Run) -> Run:
    """Print the run's warnings and return the run, or exit if it violated safety or committed nothing."""
    if not run.is_safe or not run.throughput_tx_s:
        raise SystemExit(f"a run violated safety or committed nothing: {run}")
    for line in warnings_of([run]):
        print(line)
    return run


def in_turns(variants: Mapping[str, tuple[RunPlan, ClusterSetup]], repeat: int) -> list[dict[str, float]]:
    """Run and print the variants, and return the medians of each by column."""
    runs: dict[str, list[Run]] = {name: [] for name in variants}
    for _ in range(repeat):
        for name, (plan, setup) in variants.items():
            runs[name].append(checked(run_once(plan, lambda event: None, setup=setup)))
    medians = []
    for name, (plan, _) in variants.items():
        print(f"{name}: {plan.outstanding:,} commands in flight, {plan.outstanding // plan.groups:,} in each group")
        values = {column: [*map(read, runs[name])] for column, read in COLUMNS.items()}
        for column, each in values.items():
            print(f"  {column:<10} {median(each):>10,.1f}  ({min(each):,.1f} to {max(each):,.1f})")
        if any(run.is_too_short for run in runs[name]):
            print("  NOT VALID: replies took longer than a run; use an idle machine, or more --seconds")
        medians.append({column: median(each) for column, each in values.items()})
    return medians


def cost(engine: str, seconds: float, repeat: int) -> bool:
    """Compare 8 groups with one, and return whether equally loaded groups meet the target."""
    one = replace(BULK, engine=engine, seconds=seconds)
    plans = {
        "one group": one,
        f"{GROUPS} groups, same load in all": replace(one, groups=GROUPS),
        f"{GROUPS} groups, same load in each": replace(
            one, groups=GROUPS, outstanding=GROUPS * one.outstanding, seconds=2 * seconds
        ),
    }
    plain, *sharded = in_turns({name: (plan, ClusterSetup()) for name, plan in plans.items()}, repeat)
    factors = [each["CPU µs/cmd"] / plain["CPU µs/cmd"] for each in sharded]
    for name, factor in zip(list(plans)[1:], factors, strict=True):
        print(f"{name}: {factor:.2f} times the CPU time of one group")
    print(f"the target for the same load in each group is at most {MAX_COST}")
    return factors[-1] <= MAX_COST


def workers(repeat: int) -> bool:
    """Compare two workers with one, on one machine with two groups, and return whether they meet the target."""
    plan = replace(BULK, engine="raft", replicas=1, groups=2, outstanding=120, envelope_commands=20, seconds=1.5)
    one, two = in_turns({"one worker": (plan, BusyWorkers(1)), "two workers": (plan, BusyWorkers(2))}, repeat)
    factor = two["commands/s"] / one["commands/s"]
    print(f"two workers: {factor:.2f} times the throughput of one; the target is at least {MIN_GAIN}")
    return factor >= MIN_GAIN


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("only", nargs="?", choices=["cost", "workers"])
    parser.add_argument("--engine", default=BULK.engine, help="for `cost`")
    parser.add_argument(
        "--seconds", type=float, default=BULK.seconds, help="for `cost`; the largest load runs twice as long"
    )
    parser.add_argument("--repeat", type=int, default=5)
    options = parser.parse_args()
    bench.WARM_UP_S = 0.5  # after a first round of replies; it keeps the series short
    is_cheap = options.only == "workers" or cost(options.engine, options.seconds, options.repeat)
    is_faster = options.only == "cost" or workers(options.repeat)
    return 0 if is_cheap and is_faster else 1


if __name__ == "__main__":
    raise SystemExit(main())
