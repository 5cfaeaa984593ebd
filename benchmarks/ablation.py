"""Measure what a feature costs or saves, by changing one at a time: `python -m benchmarks.ablation [NAME ...]`.

Callers write to a replicated `Dict` on four validators, over HTTP. The baseline has a depth of 1 and no workers. Each
variant runs between two baseline runs and is compared with their mean, which cancels a slow drift of the machine.
The table has the medians of those ratios. *Noise* is the largest ratio between two consecutive baseline runs.
"""

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from statistics import fmean, median
from typing import NamedTuple

from benchmarks import variants
from benchmarks.networks import caveats, measured, network, parser_for, path_of, print_table, puts, rounded
from bftkit.bench.environment import version_of
from bftkit.bench.results import Run
from bftkit.ops import Home


class Change(NamedTuple):
    description: str
    prepare: Callable[[list[Home]], object] = len
    options: tuple[str, ...] = ()
    """Further options of `testnet new`."""


def add_workers(homes: list[Home]) -> None:
    for home in homes:
        home.edit(workers=1)


BASELINE = Change("baseline")
CHANGES = {
    "batching": Change("one call in each block", partial(variants.use, "no_batching")),
    "shared-signature": Change("one signature for each call", partial(variants.use, "no_shared_signature")),
    "fsync": Change("no syncs", partial(variants.use, "no_fsync")),
    "tls": Change("no encryption between nodes", partial(variants.use, "no_tls")),
    "signatures": Change("no signing or verifying", partial(variants.use, "no_signatures")),
    "signature-cache": Change("no cache of verified votes", partial(variants.use, "no_signature_cache")),
    "workers": Change("one worker for each node", add_workers),
    "depth": Change("a depth of 4", options=("--depth=4",)),
}
FIGURES: dict[str, Callable[[Run], float]] = {
    "calls per second": lambda run: run.throughput_tx_s,
    "median latency, ms": lambda run: measured(run.latency_ms.p50),
    "CPU ms per call": lambda run: measured(run.cpu_s_per_1000_tx),
}


def rows_of(names: list[str], runs: list[Run]) -> list[list[str]]:
    """Return the table for runs that begin and end with the baseline, and have it between any two variants."""
    baselines, figures = runs[::2], FIGURES.values()
    rows = [[f"baseline{caveats(*baselines)}", *(rounded(median(map(each, baselines))) for each in figures)]]
    for name in dict.fromkeys(names):
        places = [2 * at + 1 for at, each in enumerate(names) if each == name]
        ratios = (median(of(runs[at]) / fmean([of(runs[at - 1]), of(runs[at + 1])]) for at in places) for of in figures)
        label = CHANGES[name].description + caveats(*(runs[at] for at in places))
        rows.append([label, *(f"{ratio:.2f} times" for ratio in ratios)])
    noise = (max(max(pair) / min(pair) for pair in pairwise(map(each, baselines))) for each in figures)
    return [*rows, ["noise", *(f"{ratio:.2f} times" for ratio in noise)]]


def measure(change: Change, engine: str, callers: int, seconds: int) -> Run:
    with network(f"--engine={engine}", *change.options, prepare=change.prepare) as nodes:
        return puts(path_of(nodes), seconds, callers=callers)


def main() -> None:
    parser = parser_for(__doc__, seconds=5)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"by default all: {', '.join(CHANGES)}")
    parser.add_argument("--engine", default="pbft")
    parser.add_argument("--callers", type=int, default=60)
    parser.add_argument("--repeat", type=int, default=5)
    options = parser.parse_args()
    if unknown := set(options.names) - CHANGES.keys():
        parser.error(f"unknown change {min(unknown)}")
    names = (options.names or [*CHANGES]) * options.repeat
    order = [BASELINE, *(each for name in names for each in (CHANGES[name], BASELINE))]
    runs = [measure(each, options.engine, options.callers, options.seconds) for each in order]
    title = f"bftkit {version_of('bftkit')}, {options.engine}, {options.callers} callers"
    print_table([title, *FIGURES], rows_of(names, runs))


if __name__ == "__main__":
    main()
