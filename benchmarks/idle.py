"""Measure what it costs to start a node, and to leave it idle: `python -m benchmarks.idle`.

The last of four validators is started when the others run, and its start ends when it has opened its data and its
ports. Its bytecode is cached. A *wake* is a voluntary context switch of any of its threads. This needs Linux.
"""

import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from statistics import median
from typing import Any, NamedTuple

import psutil

from benchmarks.networks import DICT, ROOT, new_chain
from benchmarks.options import series_parser
from benchmarks.publishing import origin, report
from benchmarks.tables import markdown, rounded
from bftkit.cli.applications import kind_for

SETTLE_S = 1

ABCI_COMMAND = [sys.executable, str(ROOT / "examples/abci_app.py"), "{port}", "application"]
APPLICATIONS: Mapping[str, Mapping[str, Any]] = {
    "a class, with its HTTP API": {"class": DICT},
    "ABCI, with its RPC": {"abci": "", "command": ABCI_COMMAND},
}


class Costs(NamedTuple):
    """The figures of one run."""

    start_s: float
    start_cpu_s: float
    wakes_per_s: float
    idle_cpu_ms_per_s: float


def cpu_s(node: psutil.Process) -> float:
    times = node.cpu_times()
    return times.user + times.system


def wakes(node: psutil.Process) -> dict[int, int]:
    """Return how often each thread has slept."""
    counts = {}
    for thread in node.threads():
        with suppress(psutil.NoSuchProcess):  # a pool ends the threads that it does not need
            counts[thread.id] = psutil.Process(thread.id).num_ctx_switches().voluntary
    return counts


def costs_of(application: Mapping[str, Any], seconds: int) -> Costs:
    """Measure the last node of a new chain that makes no empty blocks."""
    with new_chain(kind_for(application), application, empty_block_interval_ms=None) as chain:
        for home in chain.homes:
            home.edit(workers=0)
        *others, last = chain.homes
        chain.start(*others)
        began = time.monotonic()
        chain.launch(last)
        node = psutil.Process(chain.pid(last))
        start = time.monotonic() - began, cpu_s(node)
        chain.start()
        time.sleep(SETTLE_S)
        cpu_before, before = cpu_s(node), wakes(node)
        time.sleep(seconds)
        woken = sum(count - before.get(thread, 0) for thread, count in wakes(node).items())
        return Costs(*start, woken / seconds, 1_000 * (cpu_s(node) - cpu_before) / seconds)


def main() -> None:
    parser = series_parser(__doc__, seconds=10)
    parser.set_defaults(repeat=3)
    options = parser.parse_args()
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    rows = []
    for name, application in APPLICATIONS.items():
        runs = [costs_of(application, options.seconds) for _ in range(options.repeat)]
        rows.append([name, *(rounded(median(figures)) for figures in zip(*runs, strict=True))])
    head = ["node", "start, s", "CPU time of the start, s", "idle wakes per second", "idle CPU ms per second"]
    report("idle", markdown(head, rows), origin(options.repeat), publish=options.publish)


if __name__ == "__main__":
    main()
