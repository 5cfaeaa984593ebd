"""Results of `bftkit bench` as tables and lines of text. The command line draws the tables."""

from collections.abc import Sequence
from statistics import median
from typing import Any

import msgspec

from bftkit.bench.report.comparison import Comparison, Pair, Verdict
from bftkit.bench.report.figures import FIGURES, LATENCIES, THROUGHPUT
from bftkit.bench.report.settings import combination_words
from bftkit.bench.report.statistics import Spread
from bftkit.bench.report.summary import is_safe

Table = tuple[Sequence[str], Sequence[Sequence[str]]]
"""The names of the columns, and the cells of each row."""

SWAP_PHASES = ("hand over", "first decision", "replies")
"""Parts of the pause around an engine swap: until the new epoch starts, until it executes a batch, until clients get
replies."""
SLOWEST_SWAPS = 3
"""How many of the slowest swaps get a row of their own."""
VERDICT_WORDS: dict[Verdict, str] = {
    "better": "better",
    "worse": "WORSE",
    "higher": "higher",
    "lower": "lower",
    "within_noise": "within noise",
    "unknown": "too few repeats",
}


def number(value: float | None, digits: int = 1) -> str:
    """Return a number with separators of thousands, or "-" for None."""
    return "-" if value is None else f"{value:,.{digits}f}"


# --- `bench run` ----------------------------------------------------------------------------------------------------


def _load_cells(run: dict[str, Any]) -> tuple[str, ...]:
    size = f"{run['groups']}x{run['replicas']}" if run.get("groups", 1) > 1 else str(run["replicas"])
    return run["engine"], size, str(run["payload_bytes"]), f"{run['outstanding']:,}"


LOAD_COLUMNS = ("engine", "n", "bytes", "in flight")


def runs_table(runs: Sequence[dict[str, Any]]) -> Table:
    """Return one row per run. With callers or groups, the processor time for a command replaces the messages."""
    has_callers = bool(runs[0].get("callers"))
    has_cpu = has_callers or any(run.get("groups", 1) > 1 for run in runs)
    cost, digits = "cpu ms/ cmd" if has_cpu else "msgs/ block", 2 if has_callers else 3
    columns = ("tx/s", "p50 ms", "p99 ms", "p99.9 ms", "cmds/ block", cost, "safe")
    rows = [
        (
            *_load_cells(run),
            number(run["throughput_tx_s"], 0),
            *(number(run["latency_ms"][quantile]) for quantile in ("p50", "p99", "p999")),
            number(run["commands_per_block"], 0),
            number(run["cpu_s_per_1000_tx"], digits) if has_cpu else number(run["messages_per_block"]),
            "NO" if not is_safe(run) else "-" if run["lost"] is None else "yes",
        )
        for run in runs
    ]
    return (*LOAD_COLUMNS, *columns), rows


def own_load_notes(run: dict[str, Any]) -> list[str]:
    """Return what limits the value of a run of a user's own application; nothing for another run."""
    if "application" not in run:
        return []
    notes = []
    if run["refused"]:
        notes.append(
            f"{run['refused']:,} commands ({run['refused_share']:.1%}) were refused or have failed, and count in the "
            f"throughput. Most often: {run['refusal']}"
        )
    if run["changed_state"] is False:
        notes.append("the state is as it was before the load: check that the commands do what you want to measure")
    states = {True: "are equal", False: "DIFFER: see `bftkit check-app`", None: "could not all be compared"}
    return [*notes, f"the members' states {states[run['equal_state']]}; lost or repeated commands are not counted"]


def spread_table(runs: Sequence[dict[str, Any]]) -> Table:
    """Return the interval that the repeats of each run cover, for throughput and the latency quantiles."""
    shown = (THROUGHPUT, *LATENCIES[:3])
    rows = []
    for run in runs:
        figures = msgspec.convert(run["spread"], Spread).figures
        intervals = [(figure, figures[figure.key]) for figure in shown]
        rows.append((*_load_cells(run), *(each.text(figure) if each else "-" for figure, each in intervals)))
    return (*LOAD_COLUMNS, "tx/s", "p50 ms", "p99 ms", "p99.9 ms"), rows


# --- `bench compare` ------------------------------------------------------------------------------------------------


def pair_table(pair: Pair) -> Table:
    """Return one row per figure of a combination that both documents contain, with the medians of its repeats."""
    rows = []
    for figure in FIGURES:
        found = pair.figures.get(figure.key)
        if found is not None:
            medians = (figure.text(side.median) for side in (found.before, found.after))
            change = "-" if found.change is None else f"{found.change:+.1%}"
            rows.append((f"{figure.name}, {figure.unit}", *medians, change, VERDICT_WORDS[found.verdict]))
    return ("", "before", "after", "change", ""), rows


def comparison_notes(comparison: Comparison) -> list[str]:
    """Return a line per combination that only one document contains, and per difference of the environments."""
    return [
        *(f"only before: {combination_words(each)}" for each in comparison.only_before),
        *(f"only after: {combination_words(each)}" for each in comparison.only_after),
        *(f"measured in different environments: {each}" for each in comparison.environment_differs),
    ]


def comparison_summary(comparison: Comparison) -> str:
    """Return how many figures got better or worse, and how many would seem to by chance alone."""
    if comparison.count("unknown"):
        return "too few repeats to compare: run both measurements with `--repeat 3` or more"
    counts: tuple[Verdict, ...] = ("better", "worse", "within_noise")
    verdicts = ", ".join(f"{comparison.count(verdict)} {verdict.replace('_', ' ')}" for verdict in counts)
    one_in = round(1 / max(pair.chance for pair in comparison.pairs))
    return f"{verdicts}; without any change, 1 figure in {one_in:,} would still seem better or worse"


# --- `bench swap` ---------------------------------------------------------------------------------------------------


def phases_ms(swap: dict[str, Any]) -> tuple[int, int, int] | None:
    """Divide the pause around an engine swap into `SWAP_PHASES`; None if no replica reported how long it paused.

    Replicas and clients measure independently, so the last phase may come out as 0.
    """
    handover, pause, gap = swap["handover_ms"], swap["pause_ms"], swap["commit_gap_ms"]
    if None in (handover, pause):
        return None
    return handover, max(0, pause - handover), max(0, gap - pause)


def phases_table(swaps: Sequence[dict[str, Any]]) -> Table:
    """Return the median phases by new engine, then the slowest swaps; no rows if no phases are known."""
    known = [(swap, phases) for swap in swaps if (phases := phases_ms(swap)) is not None]
    rows = []
    for engine in dict.fromkeys(swap["to"] for swap, _ in known):
        found = [(*phases, swap["commit_gap_ms"]) for swap, phases in known if swap["to"] == engine]
        medians = (f"{median(column):.0f}" for column in zip(*found, strict=True))
        rows.append((f"to {engine}", str(len(found)), *medians))
    known.sort(key=lambda each: -each[0]["commit_gap_ms"])
    for swap, phases in known[:SLOWEST_SWAPS]:
        rows.append((f"{swap['from']} -> {swap['to']}", "slow", *map(str, phases), str(swap["commit_gap_ms"])))
    return ("", "swaps", *SWAP_PHASES, "pause, ms"), rows


# --- `bench simulate` -----------------------------------------------------------------------------------------------


def simulated_table(runs: Sequence[dict[str, Any]]) -> Table:
    """Return one row per simulated run."""
    columns = ("engine", "n", "link ms", "virtual p50 ms", "virtual p99 ms", "links/request", "msgs per block")
    rows = [
        (
            run["engine"],
            str(run["replicas"]),
            f"{run['link_ms']:g}",
            number(run["latency_ms"]["p50"]),
            number(run["latency_ms"]["p99"]),
            number(run["link_delays"]),
            number(run["messages_per_block"]),
        )
        for run in runs
    ]
    return columns, rows
