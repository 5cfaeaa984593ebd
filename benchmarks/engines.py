"""Run the benchmarks for the pages about engines and throughput, and regenerate their tables and figures.

`python -m benchmarks.engines tables figures` gives the same results on every machine, and takes about eight minutes of
one core. You can also name individual series or built-in experiments.

`python -m benchmarks.engines real` measures real processes, and needs an idle machine for about ten minutes. A page
shows that table if it has the marker `<!-- benchmarks.engines: real -->`.
"""

import argparse
import re
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
from msgspec.structs import replace

from benchmarks.networks import bench
from benchmarks.tables import caveats, markdown, measured
from bftkit.bench.report.figures import error_text, throughput_error
from bftkit.bench.report.plots import plots_of
from bftkit.bench.report.settings import engine_of
from bftkit.bench.results import Run, Runs
from bftkit.cli.bench.experiment import CLASSICS

SAVED = Path(__file__).with_suffix(".json")
DOCS = Path(__file__).parents[1] / "docs"
PAGES = (DOCS / "start/choose-an-engine.md", DOCS / "explanation/what-limits-throughput.md")
TABLE = re.compile(r"(<!-- benchmarks.engines: (\w+) -->\n\n)(?:\|.*\n)+")

ALL = "--engine raft,pbft,hotstuff"
FIFTH = "--engine pbft,minimmit"
SERIES = {
    "sparse": f"{ALL} --link-ms 50 --rate 0.4 --envelope 1 --seconds 60",
    "delays": f"{ALL} --link-ms 50 --callers 1 --seconds 20",
    "regions": f"{ALL} --validators 7 --network five-regions --rate 200 --envelope 10 --fault kill:leader@3",
    "large": f"{ALL} --validators 100 --callers 1 --seconds 1",
    "six": f"{FIFTH} --validators 6 --link-ms 50 --rate 0.4 --envelope 1 --seconds 60",
    "continents": f"{FIFTH} --validators 7 --network five-regions --rate 200 --envelope 10",
    "deep": f"{FIFTH} --validators 7 --network five-regions --depth 4 --rate 200 --envelope 10",
}
"""The options of `bftkit bench simulate` for each series."""
REAL = {
    "loaded": f"{ALL} --workload signed --seconds 3 --repeat 5",
    "alone": f"{ALL} --callers 1 --seconds 3 --repeat 5",
    "distant": f"{ALL} --link-ms 50 --callers 1 --seconds 10",
}
"""Likewise for `bftkit bench run`."""


def saved() -> dict[str, Runs]:
    return msgspec.json.decode(SAVED.read_bytes(), type=dict[str, Runs])


def _brief(run: Run) -> Run:
    """Return what the tables need of a run. Its error then includes the spread of its repeats."""
    return replace(run, timeline=[], spread=None, throughput_error=throughput_error(run))


def tables(found: dict[str, Runs]) -> dict[str, str]:
    """Return the tables of both pages by name."""

    def row(series: str, label: str, figure: Callable[[Run], float | None]) -> list[str]:
        label += caveats(*found[series].runs)
        return [label, *(f"{float(f'{measured(figure(run)):.3g}'):,.10g}" for run in found[series].runs)]

    def table(title: str, *rows: list[str], engines: str = "delays") -> str:
        return markdown([title, *map(engine_of, found[engines].runs)], [*rows]) + "\n"

    real = {}
    if REAL.keys() <= found.keys():
        real["real"] = table(
            "real processes, four validators",
            row("loaded", "signed transactions per second", lambda run: run.throughput_tx_s),
            ["their error, ±", *(error_text(run.throughput_error) for run in found["loaded"].runs)],
            row("loaded", "their kB/s", lambda run: measured(run.committed_bytes_per_s) / 1000),
            row("alone", "one caller: median latency, ms", lambda run: run.latency_ms.p50),
            row("alone", "one caller: CPU time of all validators, ms", lambda run: run.cpu_s_per_1000_tx),
            row("distant", "links of 50 ms: median latency in message delays", lambda run: run.link_delays),
        )
    return real | {
        "delays": table(
            "simulated, median latency in message delays",
            row("sparse", "a call to an idle chain", lambda run: run.link_delays),
            row("delays", "a caller that calls again at once", lambda run: run.link_delays),
        ),
        "regions": table(
            "simulated, seven validators",
            row("regions", "median latency, ms", lambda run: run.latency_ms.p50),
            row("regions", "longest time without a reply, ms", lambda run: run.events[0].commit_gap_ms),
        ),
        "fifth": table(
            "simulated, median latency",
            row("six", "a call to an idle chain of six, in message delays", lambda run: run.link_delays),
            row("continents", "a steady load on seven in five regions, in ms", lambda run: run.latency_ms.p50),
            row("deep", "the same with a depth of 4", lambda run: run.latency_ms.p50),
            engines="six",
        ),
        "large": table(
            "simulated, 100 validators, for each block",
            row("large", "ordering messages", lambda run: measured(run.messages_per_decision).ordering),
            row("large", "other messages", lambda run: measured(run.messages_per_decision).other),
            row("large", "kB for ordering", lambda run: measured(run.bytes_per_decision).ordering / 1000),
            row("large", "signatures made", lambda run: run.signatures_per_block),
            row("large", "signatures verified", lambda run: run.verifications_per_block),
            row("large", "latency of a call, ms", lambda run: run.latency_ms.p50),
        ),
    }


def filled(page: Path, found: dict[str, Runs]) -> str:
    """Return the text of a documentation page with its tables regenerated from the results."""
    new = tables(found)
    return TABLE.sub(lambda match: match[1] + new[match[2]], page.read_text(encoding="utf-8"))


def main() -> int:
    groups = {"tables": [*SERIES], "figures": [*CLASSICS], "real": [*REAL], "pages": []}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="+", choices=[*groups, *SERIES, *REAL, *CLASSICS])
    found = saved()
    for name in [name for given in parser.parse_args().names for name in groups.get(given, [given])]:
        result = (
            bench("run", *REAL[name].split()) if name in REAL else bench("simulate", *SERIES.get(name, name).split())
        )
        if name in CLASSICS:
            (DOCS / "_static" / f"{name}.svg").write_bytes(plots_of(result)[0].render("svg"))
        else:
            found[name] = replace(result, runs=[*map(_brief, result.runs)])
            SAVED.write_bytes(msgspec.json.encode(found) + b"\n")
    for page in PAGES:
        page.write_text(filled(page, found), encoding="utf-8")
    print(*tables(found).values(), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
