"""Compare the cost of an idle group in a shared worker with that of a standalone node.

Usage: `python -m benchmarks.idle_groups`. Three clusters run concurrently, so they see the same conditions: one is
unsharded, and two are sharded with one worker per node. A group's CPU time is its share of the larger sharded cluster,
including the supervisor. Its memory use is derived from the difference between the two sharded clusters.
"""

import argparse
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from bftkit.admin.processes.cluster import NodeProcess, stop_nodes
from bftkit.admin.testnet import NewCluster, write_testnet

FEW, MANY, MEMBERS, RUNS = 2, 8, 4, 5


def start(stack: ExitStack, engine: str, groups: int) -> list[psutil.Process]:
    """Start a cluster, wait until it is ready, and return its processes."""
    directory = Path(stack.enter_context(TemporaryDirectory()))
    write_testnet(directory, NewCluster(replicas=MEMBERS, engine=engine, groups=groups, base_port=0))
    nodes = [NodeProcess(file.parent) for file in directory.glob("*/bftkit.toml")]
    stack.callback(stop_nodes, nodes)
    for node in nodes:
        file = node.directory / "bftkit.toml"
        file.write_text(file.read_text().replace('workers = "auto"', f"workers = {int(groups > 1)}"))
        node.start()
    while not all('"event": "ready"' in (node.directory / "node.log").read_text() for node in nodes):
        if not all(node.is_running for node in nodes):
            raise SystemExit(f"a node of the cluster with {groups} groups exited during startup")
        time.sleep(0.2)
    own = [psutil.Process(node.pid) for node in nodes]
    return own + [child for each in own for child in each.children()]


def cpu_s(processes: list[psutil.Process]) -> float:
    """Return total CPU seconds. On Linux, psutil counts ticks and would miss short wakeups."""
    if psutil.LINUX:
        return sum(time.clock_gettime(~each.pid << 3 | 2) for each in processes)  # as clock_getcpuclockid(3)
    return sum(sum(each.cpu_times()[:2]) for each in processes)


def resident_mb(processes: list[psutil.Process]) -> float:
    """Return the resident memory."""
    return sum(each.memory_info().rss for each in processes) / 1e6


def main() -> None:
    """Print the medians of five periods."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--engine", default="pbft")
    parser.add_argument("--seconds", default=3.0, type=float)
    options = parser.parse_args()
    with ExitStack() as stack:
        alone, few, many = (start(stack, options.engine, groups) for groups in (1, FEW, MANY))
        time.sleep(options.seconds)
        periods = []
        for _ in range(RUNS):
            before = cpu_s(alone), cpu_s(many)
            time.sleep(options.seconds)
            periods.append((cpu_s(alone) - before[0], (cpu_s(many) - before[1]) / MANY))
        node, group = (median(each) / MEMBERS / options.seconds for each in zip(*periods, strict=True))
        added = (resident_mb(many) - resident_mb(few)) / (MANY - FEW) / MEMBERS
        print(f"a node of its own: {node:.2%} of a core, {resident_mb(alone) / MEMBERS:.1f} MB")
        print(f"one of {MANY} groups: {group:.2%} of a core ({group / node:.2f} times), {added:.1f} MB")


if __name__ == "__main__":
    main()
