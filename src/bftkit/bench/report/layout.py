"""Format results as CSV, and as paragraphs and tables for both the terminal and the HTML report."""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from io import StringIO
from typing import Any, NamedTuple

from msgspec.structs import asdict, replace

from bftkit.bench.experiment.network import MACHINE_SETTINGS, Topology
from bftkit.bench.percentiles import PERCENTILES, samples_needed
from bftkit.bench.report.comparison import Comparison, Pair, Verdict
from bftkit.bench.report.figures import (
    BLOCKS,
    BYTES,
    COMMITTED,
    COSTS,
    DELAYS,
    FIGURES,
    KINDS,
    MESSAGES,
    P50,
    P99,
    P999,
    PAUSE,
    THROUGHPUT,
    UPLINK_SHARE,
    WIRE,
    Figure,
    error_text,
    throughput_error,
)
from bftkit.bench.report.settings import (
    Alert,
    call_size,
    common_settings,
    describe_settings,
    fault_model_of,
    hosts_of,
    labels_of,
    machines_of,
    protocols_of,
    settings_of,
    timeouts_of,
    tolerated_by,
    warnings_of,
)
from bftkit.bench.report.statistics import meaning_of, weakest_spread
from bftkit.bench.results import SIGNED, Caveat, Run, RunEvent, Runs, Sample


class ReportTable(NamedTuple):
    """A table with column headings and rows of formatted cells."""

    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    keys: int = 1
    """Number of leading columns that identify a row."""


Block = ReportTable | str
"""An element of a report, either a table or a paragraph."""

SPEED = {"per s": THROUGHPUT, "p50 ms": P50, "p99 ms": P99, "p99.9 ms": P999}
COST_COLUMNS = dict(zip(("cpu ms/payload", "payloads", "messages", "signed", "verified", "syncs"), COSTS, strict=True))
KEYS = {"validators": "n", "workload": "workload", "payload_bytes": "bytes", "outstanding": "in flight"}
KEYS |= {
    "depth": "depth",
    "term_ms": "term ms",
    "majority": "majority",
    "block_size": "block",
    "leader_region": "leader",
}
KEYS |= {name: name for name in ("envelope", "options", "limits", "workers", "generators", "power", "network")}
"""The column headings of the settings that a sweep can vary."""
VERDICT_WORDS: dict[Verdict, str] = {
    "better": "better",
    "worse": "WORSE",
    "higher": "higher",
    "lower": "lower",
    "within_noise": "within noise",
    "unknown": "too few repeats",
}


def number(value: float | None, digits: int = 1) -> str:
    """Format a number with thousands separators, or return "-" for None."""
    return "-" if value is None else f"{value:,.{digits}f}"


def layout_of(result: Runs) -> list[Block]:
    """Return the paragraphs and tables that present a result."""
    return [*summary_of(result), *details_of(result), *notes_of(result)]


# --- `bench run` and `bench simulate` -------------------------------------------------------------------------------


def summary_of(result: Runs) -> Iterator[Block]:
    """Yield the opening of a report: the result in one line, its table, the warnings and the settings."""
    runs = result.runs
    yield _headline(result)
    yield runs_table(runs)
    yield from warnings_of(runs)
    fewest = min(run.latency_ms.samples for run in runs)
    needed = {name: samples_needed(share) for name, share in PERCENTILES.items()}
    if missing := ", ".join(f"{name} needs {count:,}" for name, count in needed.items() if fewest < count):
        yield f"percentiles with too few samples (calls) are omitted: {missing}"
    counts = sorted({run.repeats for run in runs})
    repeats = f"median of {' or '.join(map(str, counts))} runs" if counts[-1] > 1 else "not repeated"
    shared = common_settings(runs)
    if len({*(names := _network_columns(runs).get("network", []))}) == 1:
        shared["network"] = names[0]
    yield f"settings: {describe_settings(shared, ['engine'])}; {repeats}; bftkit {result.version}"


def _headline(result: Runs) -> str:
    def span(figures: Iterable[float | None], digits: int) -> str:
        values = sorted(value for value in figures if value is not None)
        return " to ".join(dict.fromkeys(number(each, digits) for each in values[:1] + values[-1:]))

    if not result.is_safe:
        return Alert("NOT SAFE: a run failed its check, so its figures are invalid")
    kind = "simulated, in virtual time: " if result.mode == "simulated" else ""
    medians = [P50.of(run) for run in result.runs]
    bound = "at least " if any(Caveat.UNANSWERED in run.warnings for run in result.runs) else ""
    latency = f", median latency {bound}{span(medians, 1)} ms" if all(medians) else ""
    rates = [run.rate for run in result.runs]
    offered = f" ({span(rates, 0)} offered)" if all(rates) else ""
    unit = "calls" if result.runs[0].workload else "payloads"
    kilobytes = [each / 1000 for run in result.runs if (each := COMMITTED.of(run)) is not None]
    committed = f", {span(kilobytes, 0 if max(kilobytes) >= 100 else 1)} kB/s" if kilobytes else ""
    return f"{kind}{span(map(THROUGHPUT.of, result.runs), 0)} {unit} per second{offered}{latency}{committed}"


def details_of(result: Runs) -> Iterator[Block]:
    """Yield the tables that follow the summary, each after its heading."""
    runs = result.runs
    yield from _intervals(runs)
    if outcomes := [run.outcomes for run in runs if run.outcomes]:
        yield "calls after the warm-up, in all repeats together:"
        counts = ("succeeded", "rejected", "failed", "timeouts")
        yield _by_run(runs, {name: [f"{getattr(each, name):,}" for each in outcomes] for name in counts})
        yield "these counts include calls that began in the warm-up, which are not among the samples"
    if any(len(run.operations) > 1 for run in runs):
        yield "latency of the successful calls by operation, in the run with the median throughput:"
        rows = [(run, name, each) for run in runs for name, each in run.operations.items()]
        cells = [(name, number(each.p50), number(each.p99), f"{each.samples:,}") for _, name, each in rows]
        headings = ("operation", "p50 ms", "p99 ms", "samples")
        yield _by_run([row[0] for row in rows], {name: [row[at] for row in cells] for at, name in enumerate(headings)})
    if costs := {name: each for name, each in COST_COLUMNS.items() if any(map(each.of, runs))}:
        yield "costs of all members together, for each block unless stated:"
        yield _by_run(runs, {name: [each.text(each.of(run)) for run in runs] for name, each in costs.items()})
    if any(run.messages_per_decision for run in runs):
        yield "sent between the members for each decision (order: engine and finality; spread: proposals):"
        names = {each.name.replace("messages", "msgs").replace("ing", ""): each for each in (*MESSAGES, *BYTES)}
        yield _by_run(runs, {name: [each.text(each.of(run)) for run in runs] for name, each in names.items()})
    if wire := {kind: each for kind, each in zip(KINDS, WIRE, strict=True) if any(map(each.of, runs))}:
        yield "bytes on the wire between the members for each committed byte:"
        yield _by_run(runs, {kind: [each.text(each.of(run)) for run in runs] for kind, each in wire.items()})
    if any(run.hosts for run in runs):
        yield "hosts of the validators:"
        yield _by_run(runs, {"hosts": [hosts_of(run) or "-" for run in runs]})
    if any(run.events for run in runs):
        yield "faults and changes, and the longest time without a reply around them:"
        events = [_history(run) for run in runs]
        yield _by_run(runs, {"events": events, "pause ms": [PAUSE.text(run.commit_gap_ms) for run in runs]})


def _intervals(runs: Sequence[Run]) -> Iterator[Block]:
    """Yield the confidence intervals of repeated runs, and say why any is missing."""

    def cell(figure: Figure, run: Run) -> str:
        found = run.spread.figures.get(figure.key) if run.spread else None
        return f"{figure.text(found.low)} to {figure.text(found.high)}" if found and found.low < found.high else "-"

    if (spread := weakest_spread(runs)) is None:
        return
    ends = {name: [cell(each, run) for run in runs] for name, each in SPEED.items() if any(map(each.interval, runs))}
    cells = [each for column in ends.values() for each in column]
    if len({run.repeats for run in runs}) > 1:
        ends["repeats"] = [str(run.repeats) for run in runs]
    if set(cells) != {"-"}:
        yield f"the interval {meaning_of(spread)}:"
        yield _by_run(runs, ends)
    if "-" in cells:
        yield "a figure has no interval if its repeats are equal, lack samples, or are only lower bounds"


def notes_of(result: Runs) -> Iterator[str]:
    """Yield the caveats and context to print with a result."""
    yield from _notes(result.runs)
    yield from (f"left out: {each.reason}" for each in result.left_out)
    yield from result.notes
    if protocols := protocols_of(result.runs):
        yield f"protocols: {'; '.join(protocols)}"
    yield from dict.fromkeys(_load_note(run) for run in result.runs)
    if result.mode == "real":
        cpu, cores, python, disk = map(result.environment.get, ("cpu", "cores", "python", "file_system"))
        yield f"{cpu}, {cores} cores, {python}, {disk}"
        if any(run.hosts for run in result.runs):
            yield f"the validators ran on {machines_of(result.runs)}"
        else:
            yield "all processes and the load generator share one machine"


def _load_note(run: Run) -> str:
    if run.mode == "running":
        return "a payload is one call of the class; the figures include the Python client and the way to the nodes"
    if run.workload == SIGNED:
        return "each call is a signed transaction, which one validator gossips and every validator verifies"
    if run.workload:
        return (
            "a payload is one call of the class; the figures include the Python client, HTTP without TLS, the nodes' "
            "signatures and mempool, and the state on disk"
        )
    size = call_size(run)
    return f"each call carries {size:,} opaque payload{'s' * (size != 1)} to every validator"


def _latency_columns(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return a column for each percentile that any run has, followed by the sample counts.

    The latencies of a run with unanswered calls are marked as lower bounds.
    """

    def cell(run: Run, ms: float | None) -> str:
        return f">={number(ms)}" if ms is not None and Caveat.UNANSWERED in run.warnings else number(ms)

    latencies = [run.latency_ms for run in runs]
    values = zip(*((each.p50, each.p99, each.p999, each.max) for each in latencies), strict=True)
    named = zip((*PERCENTILES, "max"), values, strict=True)
    columns = {f"{name} ms": [*map(cell, runs, column, strict=True)] for name, column in named if any(column)}
    return columns | {"samples": [f"{each.samples:,}" for each in latencies]}


def describe_event(event: RunEvent, network: Topology | None = None) -> str:
    """Describe an event and its targets, including their regions if the network has several."""
    words = f"{event.kind} {event.target}".strip()
    if network is None or len(network.regions) == 1 or not re.fullmatch(r"n\d+(\+n\d+)*", event.target):
        return words
    regions = dict.fromkeys(network.region_of(int(name[1:])) for name in event.target.split("+"))
    return f"{words} in {'+'.join(regions)}"


def _history(run: Run) -> str:
    """Describe a run's events and their times, separately for each repeat if the repeats differ."""
    found = [
        ", ".join(
            f"{describe_event(each, run.topology)} at {each.t_s:.1f} s ({PAUSE.text(each.commit_gap_ms)} ms)"
            for each in events
        )
        for events in run.all_events
    ]
    return found[0] if len(set(found)) == 1 else "; ".join(f"repeat {at}: {each}" for at, each in enumerate(found, 1))


def _network_columns(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return a column for each setting of the machines that varies, and one with the rest of the networks' names."""
    networks = [run.topology for run in runs if run.topology]
    if len(networks) < len(runs):
        return {}
    varied = [name for name in MACHINE_SETTINGS if len({each.text_of(name) for each in networks}) > 1]
    columns = {name.replace("_", " "): [each.text_of(name) for each in networks] for name in varied}
    return {"network": [each.name_without(varied) for each in networks], **columns}


def _by_run(runs: Sequence[Run], columns: dict[str, list[str]]) -> ReportTable:
    """Return a table with one row per benchmark run, showing the settings that vary, any offered rate and `columns`."""

    def cell(value: Any) -> str:
        return f"{value:,}" if type(value) is int else {True: "yes", False: "no", None: "-"}.get(value, value)

    settings, shared = [*map(settings_of, runs)], common_settings(runs).keys() - {"engine"}
    if len({(each["engine"], each["options"]) for each in settings}) == len({run.engine for run in runs}):
        shared.add("options")  # the engine determines them, and a note states them
    keys = {
        heading: [cell(each[name]) for each in settings]
        for name, heading in ({"engine": "engine"} | KEYS).items()
        if name not in shared
    }
    if "network" in keys and (parts := _network_columns(runs)):
        del keys["network"]
        keys |= {heading: cells for heading, cells in parts.items() if len({*cells}) > 1}
    if any(run.rate for run in runs):
        keys["offered"] = [number(run.rate, 0) for run in runs]
    return ReportTable([*keys, *columns], list(zip(*keys.values(), *columns.values(), strict=True)), len(keys))


def runs_table(runs: Sequence[Run]) -> ReportTable:
    """Return the throughput, latency and verdict of each benchmark run."""
    columns = {"tolerates": [*map(tolerated_by, runs)]} if any(map(fault_model_of, runs)) else {}
    columns["per s"] = [number(run.throughput_tx_s, 0) for run in runs]
    columns["±"] = [error_text(throughput_error(run)) for run in runs]
    if any(run.uplink_share is not None for run in runs):
        columns["kB/s"] = [COMMITTED.text(run.committed_bytes_per_s) for run in runs]
        columns["% of uplink"] = [UPLINK_SHARE.text(run.uplink_share) for run in runs]
    if len({run.depth for run in runs}) > 1 and any(map(BLOCKS.of, runs)):
        columns["blocks/s"] = [BLOCKS.text(run.blocks_per_s) for run in runs]
    columns |= _latency_columns(runs)
    if any(run.unanswered for run in runs):
        columns["unanswered"] = [f"{run.unanswered:,}" for run in runs]
    if runs[0].mode == "simulated" and any(run.link_delays for run in runs):
        columns["link delays"] = [DELAYS.text(run.link_delays) for run in runs]
    if any(run.equal_state is not None or not run.is_safe for run in runs):
        columns["safe"] = [*map(_safety, runs)]
    return _by_run(runs, columns)


def _safety(run: Run) -> str:
    if not run.is_safe:
        return "NO"
    return "-" if run.equal_state is None else "yes"


def options_table(runs: Sequence[Run]) -> ReportTable:
    """Return a table of the engine options that the benchmark set for each run."""
    options = [", ".join(f"{name} = {value}" for name, value in run.engine_options.items()) or "-" for run in runs]
    return _by_run(runs, {"options": options})


def network_table(network: Topology) -> ReportTable:
    """Return a table of the one-way delay and bandwidth between each pair of regions."""
    one_each, places = replace(network, members=()), range(len(network.regions))
    links = [[one_each.link(sender, receiver) for receiver in places] for sender in places]
    cells = [[f"{each.delay_ms:g} ms" + f", {each.mbit:,g} Mbit/s" * bool(each.mbit) for each in row] for row in links]
    return ReportTable(
        ("from", *network.regions), [(name, *row) for name, row in zip(network.regions, cells, strict=True)]
    )


def _notes(runs: Sequence[Run]) -> list[str]:
    """Return warnings about conditions that make the results less reliable."""
    notes = []
    for run, name in zip(runs, labels_of(runs), strict=True):
        if run.unknown:
            notes.append(f"{name}: {run.unknown:,} payloads of unknown outcome")
        if run.outcomes and run.outcomes.reasons:
            notes.append(f"{name}: {run.outcomes.commonest()}")
        if run.wrong_answers:
            notes.append(f"{name}: {run.wrong_answers:,} wrong answers")
    if any(run.uplink_share is not None and has_unequal_uplinks(run) for run in runs):
        notes.append("the uplinks differ, and the share of the uplink refers to their median")
    return notes


def has_unequal_uplinks(run: Run) -> bool:
    """Return whether some validators of a run can send more than others."""
    network = run.topology
    return network is not None and len({network.bandwidth_of(each).uplink_mbit for each in range(run.validators)}) > 1


# --- `bench compare` ------------------------------------------------------------------------------------------------


def describe_pair(pair: Pair) -> str:
    """Describe the settings of a compared configuration, with the fault model of its engine."""
    model = f" ({pair.tolerance})" if pair.tolerance else ""
    return describe_settings(pair.settings | {"engine": pair.settings["engine"] + model})


def pair_table(pair: Pair) -> ReportTable:
    """Return a table of each metric's medians before and after, for one configuration."""
    rows = []
    for figure in FIGURES:
        found = pair.figures.get(figure.key)
        if found is not None:
            medians = (figure.text(side.median) for side in (found.before, found.after))
            change = "-" if found.change is None else f"{found.change:+.1%}"
            rows.append((f"{figure.name}, {figure.unit}", *medians, change, VERDICT_WORDS[found.verdict]))
    rows.insert(1, ("error of the throughput, ±", *map(error_text, pair.throughput_errors), "", ""))
    rows.append(("latency samples per run", *(f"{each:,}" for each in pair.samples), "", ""))
    if any(pair.unanswered):
        rows.append(("unanswered calls", *(f"{each:,}" for each in pair.unanswered), "", ""))
    return ReportTable(("", "before", "after", "change", ""), rows)


def comparison_layout(comparison: Comparison) -> list[Block]:
    """Return the tables and paragraphs that present a comparison.

    The summary and the warnings come first. Each shared configuration then gets a table.
    """
    blocks: list[Block] = [comparison_summary(comparison), *map(Alert, comparison.warnings)]
    for pair in comparison.pairs:
        blocks += ["", describe_pair(pair), pair_table(pair)]
        for name, (before, after) in (("fitted timeouts", pair.fitted_timeouts), ("hosts", pair.hosts)):
            if before != after:
                blocks.append(Alert(f"warning: the {name} differ: {before or 'none'} before, {after or 'none'} after"))
            elif before:
                blocks.append(f"{name}: {before}")
    return [
        *blocks,
        *(f"only before: {describe_settings(each)}" for each in comparison.only_before),
        *(f"only after: {describe_settings(each)}" for each in comparison.only_after),
        f"measured with bftkit {' and '.join(dict.fromkeys(comparison.versions))}",
        *(f"measured in different environments: {each}" for each in comparison.environment_differs),
    ]


def comparison_summary(comparison: Comparison) -> str:
    """Summarize how many metrics improved or regressed, and the expected false-positive rate."""
    if comparison.count("unknown"):
        return "too few repeats to compare: run both measurements with `--repeat 3` or more"
    counts: tuple[Verdict, ...] = ("better", "worse", "within_noise")
    verdicts = ", ".join(f"{comparison.count(verdict)} {verdict.replace('_', ' ')}" for verdict in counts)
    one_in = round(1 / max(pair.chance for pair in comparison.pairs))
    return f"{verdicts}; without any change, 1 figure in {one_in:,} would still seem better or worse"


# --- CSV ------------------------------------------------------------------------------------------------------------


def csv_of(result: Runs) -> str:
    """Return a result as CSV, with one row per timeline interval, which also has the run's settings and totals."""
    rows = [row | {"bftkit": result.version} for run in result.runs for row in _run_rows(run)]
    text = StringIO()
    writer = csv.DictWriter(text, rows[0], lineterminator="\n")
    writer.writeheader()
    writer.writerows({name: _as_text(value) for name, value in row.items()} for row in rows)
    return text.getvalue()


def _as_text(value: Any) -> Any:
    """Put an apostrophe before a text that a spreadsheet would evaluate, such as a network named `=1+1`."""
    return f"'{value}" if isinstance(value, str) and value.lstrip().startswith(("=", "+", "-", "@")) else value


def _run_rows(run: Run) -> Iterator[dict[str, Any]]:
    is_safe = None if run.equal_state is None else run.is_safe
    checks = {"safe": is_safe, "warnings": " ".join(run.warnings), "fewest_run_samples": run.latency_ms.samples}
    conditions = {
        "protocol": run.protocol,
        "fault_model": fault_model_of(run),
        "uplink_mbit": run.uplink_mbit,
        "fitted_timeouts": timeouts_of(run),
        "unanswered_in_all_repeats": run.unanswered,
        "hosts": " ".join(run.hosts),
    }
    events = dict(enumerate(run.spread.events if run.spread else []))
    for at, timeline in enumerate((run.spread.timelines if run.spread else []) or [run.timeline]):
        whole = {
            f"run.{each.key}": found.values[at] if found and len(found.values) == run.repeats else None
            for each in FIGURES
            for found in [each.interval(run)]
        }
        for row in _sample_rows(timeline, events.get(at, run.events if timeline == run.timeline else [])):
            yield {
                **settings_of(run),
                "repeat": at + 1,
                **row,
                **checks,
                **whole,
                "throughput_error": run.throughput_error,
                **conditions,
            }


def _sample_rows(timeline: Sequence[Sample], events: Sequence[RunEvent]) -> list[dict[str, Any]]:
    rows = [
        asdict(sample)
        | {"events": "; ".join(describe_event(each) for each in events if began <= each.t_s < sample.t_s)}
        for began, sample in zip([0.0, *(each.t_s for each in timeline)], timeline, strict=False)
    ]
    return rows or [dict.fromkeys((*Sample.__struct_fields__, "events"))]
