"""Make the tables that come from `bftkit bench run`: `python -m benchmarks.real NAME...`."""

from collections import defaultdict
from collections.abc import Callable
from itertools import pairwise
from statistics import median

from benchmarks.networks import bench
from benchmarks.options import series_parser
from benchmarks.publishing import origin, report
from benchmarks.tables import caveats, markdown, measured, rounded
from bftkit.bench.report.figures import error_text, throughput_error
from bftkit.bench.report.overview import overview_table
from bftkit.bench.report.settings import engine_of
from bftkit.bench.results import Run
from bftkit.cli.bench.output import as_text

TOUR = ("raft", "pbft", "hotstuff", "raft", "hotstuff", "pbft", "raft")
"""A sequence of engines that has each of the six swaps once."""
SWAP_CALLERS = 60
WORKER_CALLERS = 2_000
"""Enough for the worker to have transactions while the validator makes a block of others."""
SIGNED_COLUMNS = "workers", "transactions per second", "kB/s", "median ms", "validators' CPU ms for each", "client's"


def overview(repeat: int, seconds: int) -> list[str]:
    """Return the README's table of signed transactions. The command without options has its own length."""
    runs = bench("run", f"--repeat={repeat}").runs
    shown = f"```console\n$ bftkit bench run\n{as_text([overview_table(runs)])}\n```"
    return [shown, origin(repeat) + (f" The runs have warnings{found}." if (found := caveats(*runs)) else "")]


def signed(repeat: int, seconds: int) -> list[str]:
    """Return the table for each engine, without a worker and with one."""
    words = "run", "--workload=signed", "--engine=raft,pbft,hotstuff", "--workers=0,1"
    runs = bench(*words, f"--seconds={seconds}", f"--repeat={repeat}").runs
    return [markdown([f"{runs[0].outstanding} callers", *SIGNED_COLUMNS], [*map(signed_row, runs)]), origin(repeat)]


def worker(repeat: int, seconds: int) -> list[str]:
    """Return the table for a lone validator, which leaves a core to its worker."""
    words = "run", "--workload=signed", "--engine=pbft", "--validators=1", "--workers=0,1"
    without, with_one = bench(*words, f"--callers={WORKER_CALLERS}", f"--seconds={seconds}", f"--repeat={repeat}").runs
    table = markdown([f"{WORKER_CALLERS:,} callers", *SIGNED_COLUMNS], [signed_row(without), signed_row(with_one)])
    gain = with_one.throughput_tx_s / without.throughput_tx_s
    return [table, f"One worker gives {gain:.2f} times the transactions. {origin(repeat)}"]


def signed_row(run: Run) -> list[str]:
    """Return a run's name, and its cells for `SIGNED_COLUMNS`."""
    client_ms = 1000 * measured(run.generator_cpu_share) / run.throughput_tx_s
    throughput = f"{rounded(run.throughput_tx_s)} ± {error_text(throughput_error(run))}"
    figures = measured(run.committed_bytes_per_s) / 1000, run.latency_ms.p50, run.cpu_s_per_1000_tx, client_ms
    return [engine_of(run) + caveats(run), str(run.workers), throughput, *map(rounded, figures)]


def swap_rows(run: Run) -> list[list[str]]:
    """Return the median and the longest pause of each swap, over the repeats of the `TOUR`."""
    pauses = defaultdict[tuple[str, str], list[float]](list)
    for events in run.all_events:
        for swap, event in zip(pairwise(TOUR), events, strict=True):
            pauses[swap].append(measured(event.commit_gap_ms))
    return [[" to ".join(swap), rounded(median(each)), rounded(max(each))] for swap, each in sorted(pauses.items())]


def swaps(repeat: int, seconds: int) -> list[str]:
    """Return the table of the pauses. A swap takes far less than the second between two of them."""
    faults = [f"--fault=engine:{engine}@{at + 0.5}" for at, engine in enumerate(TOUR[1:])]
    load = f"--engine={TOUR[0]}", f"--callers={SWAP_CALLERS}", f"--seconds={len(faults) + 0.5}"
    (run,) = bench("run", *load, *faults, f"--repeat={repeat}").runs
    head = [f"four validators, {SWAP_CALLERS} callers{caveats(run)}", "median pause, ms", "longest"]
    return [markdown(head, swap_rows(run)), f"The median call took {rounded(run.latency_ms.p50)} ms. {origin(repeat)}"]


TABLES: dict[str, Callable[[int, int], list[str]]] = {
    "overview": overview,
    "signed": signed,
    "worker": worker,
    "swaps": swaps,
}


def main() -> None:
    parser = series_parser(__doc__, seconds=3)
    parser.add_argument("names", nargs="+", choices=TABLES)
    options = parser.parse_args()
    for name in options.names:
        report(name, *TABLES[name](options.repeat, options.seconds), publish=options.publish)


if __name__ == "__main__":
    main()
