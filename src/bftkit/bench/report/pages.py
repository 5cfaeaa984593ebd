"""The HTML reports of `bftkit bench`, one function per kind of JSON document."""

from collections.abc import Mapping, Sequence
from typing import Any
from xml.etree.ElementTree import Element

import msgspec

from bftkit.bench.report.comparison import Comparison, Pair
from bftkit.bench.report.figures import FIGURES, LATENCIES, THROUGHPUT, Figure
from bftkit.bench.report.html import (
    Series,
    bars,
    curves_of,
    definitions,
    element,
    latency_lines,
    load_curve,
    page,
    sentence,
)
from bftkit.bench.report.settings import combination_words, common_settings
from bftkit.bench.report.statistics import Interval, Spread
from bftkit.bench.report.summary import is_safe
from bftkit.bench.report.text import VERDICT_WORDS, comparison_notes, comparison_summary, own_load_notes


def _environment(environment: Mapping[str, Any]) -> list[Element]:
    """Return the section about the machine and its software, without what is not known."""
    terms = {name.replace("_", " "): value for name, value in environment.items() if value not in (None, [], {})}
    texts = {}
    for name, value in terms.items():
        if isinstance(value, Mapping):
            texts[name] = ", ".join(f"{part} {text}" for part, text in value.items() if text is not None)
        else:
            texts[name] = " ".join(map(str, value)) if isinstance(value, list) else str(value)
    return [element("h2", "Where it was measured"), definitions(texts)]


def _meanings() -> list[Element]:
    return [element("h2", "What the numbers mean"), definitions({figure.name: figure.meaning for figure in FIGURES})]


# --- `bench run` and `bench saturation` -----------------------------------------------------------------------------


def run_page(document: Mapping[str, Any]) -> str:
    """Return the report of what `bench run --json` prints."""
    runs = document["runs"]
    engines = list(dict.fromkeys(run["engine"] for run in runs))
    common = common_settings(runs)
    series = [
        Series(
            name=run["engine"],
            colour=engines.index(run["engine"]),
            figures=msgspec.convert(run["spread"], Spread).figures,
            note=combination_words(run, without=("engine", *common)),
        )
        for run in runs
    ]
    title = f"Throughput and latency of {', '.join(engines)}"
    place = (
        "Compare these figures only with others from the same machine. All processes and the load generator share it. "
        "Connections use TLS and votes wait for the disk, unless the settings above say otherwise."
    )
    if runs[0]["mode"] == "cluster":
        place = "This is the machine of the load generator. The members of the cluster may run elsewhere."
    return page(
        title,
        element("h1", title),
        *_safety(runs),
        *_plots(runs, series),
        element("h2", "All figures"),
        element("div", _all_figures(series), class_="scroll"),
        *(element("p", f"Left out: {each['reason']}.") for each in document["left_out"]),
        *_environment(document["environment"]),
        element("p", place),
        *_meanings(),
    )


def _safety(runs: Sequence[dict[str, Any]]) -> list[Element]:
    wrong = [combination_words(run) for run in runs if not is_safe(run)]
    if wrong:
        text = (
            "Commands were lost or executed twice, or replicas have different states, so these figures mean nothing: "
            f"{'; '.join(wrong)}"
        )
        return [element("p", text, class_="bad")]
    committed = sum(run["committed"] for run in runs)
    notes = [
        element("p", sentence(note)) for note in dict.fromkeys(note for run in runs for note in own_load_notes(run))
    ]
    safe = element("p", "No command was lost or executed twice, and all replicas had the same state.", class_="good")
    return [
        *(notes or [safe]),
        element("p", f"{committed:,} commands were committed."),
    ]


def _plots(runs: Sequence[dict[str, Any]], rows: Sequence[Series]) -> list[Element]:
    settings = f"Measured with {combination_words(common_settings(runs))}."
    spread = msgspec.convert(runs[0]["spread"], Spread)
    if spread.repeats > 1:
        settings += f" Each dot is a repeat. The line is their interval, {spread.meaning}."
    marks = "● median, ○ p99, ∘ p99.9 and | longest; the scale is logarithmic."
    parts = [
        element("h2", "Throughput"),
        element("p", settings, class_="faint"),
        *bars(THROUGHPUT, rows),
        element("h2", "Latency"),
        element("p", marks, class_="faint"),
        *latency_lines(rows),
    ]
    if curves := curves_of(runs):
        points = (
            "Each point is a load. Up to the bend, more load gives more throughput; beyond it, only longer waiting."
        )
        parts += [
            element("h2", "Median latency over throughput"),
            element("p", points, class_="faint"),
            load_curve(curves),
        ]
    return parts


def _all_figures(columns: Sequence[Series]) -> Element:
    """Return a table with a column per run and a row per figure; a cell is the median of the repeats."""
    rows = []
    for figure in FIGURES:
        found = [column.figures.get(figure.key) for column in columns]
        if any(found):
            cells = (element("td", figure.text(each.median if each else None)) for each in found)
            rows.append(element("tr", element("th", figure.name, element("small", figure.unit)), *cells))
    heads = (element("th", column.name, element("small", column.note)) for column in columns)
    return element("table", element("thead", element("tr", element("th"), *heads)), element("tbody", *rows))


# --- `bench compare` ------------------------------------------------------------------------------------------------


def comparison_page(comparison: Comparison, names: tuple[str, str], environment: Mapping[str, Any]) -> str:
    """Return the report of a comparison. `names` are those of the two documents, the environment is the first one's."""
    title = f"{names[0]} and {names[1]}"
    return page(
        title,
        element("h1", title),
        element("p", sentence(comparison_summary(comparison)), "."),
        *(element("p", sentence(note), ".") for note in comparison_notes(comparison)),
        *(part for pair in comparison.pairs for part in _pair(pair, names)),
        *_environment(environment),
        *_meanings(),
    )


def _pair(pair: Pair, names: tuple[str, str]) -> list[Element]:
    before = {key: figure.before for key, figure in pair.figures.items()}
    after = {key: figure.after for key, figure in pair.figures.items()}
    rows = [Series(names[0], 0, before), Series(names[1], 1, after)]
    parts = [element("h2", combination_words(pair.settings))]
    for figure in FIGURES:
        found = pair.figures.get(figure.key)
        if found is not None:
            colour = {"better": "good", "worse": "bad"}.get(found.verdict, "faint")
            change = "" if found.change is None else f"{found.change:+.1%}, "
            verdict = element("span", change, VERDICT_WORDS[found.verdict].lower(), class_=colour)
            parts += [element("h3", sentence(figure.name), ": ", verdict), *bars(figure, rows)]
    return parts


# --- Documents with a single value per bar --------------------------------------------------------------------------

PAUSE = Figure(
    "commit_gap_ms",
    "pause",
    "ms",
    "less",
    "The longest time without a reply from 1 s before a swap to 2 s after it. A longer pause counts as 3,000 ms.",
    0,
)
LINKS = Figure("link_delays", "delays", "links", "less", "How many link delays a request takes until its reply.")


class Bar(msgspec.Struct, frozen=True):
    """One value."""

    name: str
    value: float | None
    """None if it was not measured; the bar is left out then."""
    note: str = ""


class Plot(msgspec.Struct, frozen=True):
    """Bars of one figure. Bars with the same name have the same colour."""

    heading: str
    figure: Figure
    bars: Sequence[Bar]


def bars_page(title: str, summary: str, plots: Sequence[Plot], environment: Mapping[str, Any] | None) -> str:
    """Return a report with some plots; the environment is left out if it is None."""
    parts = []
    for plot in plots:
        names = list(dict.fromkeys(bar.name for bar in plot.bars))
        rows = []
        for bar in plot.bars:
            interval = None if bar.value is None else Interval(bar.value, bar.value, bar.value, [bar.value])
            rows.append(Series(bar.name, names.index(bar.name), {plot.figure.key: interval}, bar.note))
        meaning = element("p", plot.figure.meaning, class_="faint")
        parts += [element("h2", plot.heading), meaning, *bars(plot.figure, rows)]
    where = _environment(environment) if environment else []
    return page(title, element("h1", title), element("p", summary), *parts, *where)


def swaps_page(document: Mapping[str, Any]) -> str:
    """Return the report of what `bench swap --json` prints."""
    swaps = [Bar(f"to {each['to']}", each["commit_gap_ms"], f"from {each['from']}") for each in document["each"]]
    summary = (
        f"{document['swaps']} engine swaps of {document['replicas']} replicas under "
        f"{document['throughput_tx_s']:,.0f} commands per second. {document['lost']:,} commands were lost, "
        f"{document['duplicated']:,} executed twice."
    )
    return bars_page("Engine swaps under load", summary, [Plot("Each swap", PAUSE, swaps)], document["environment"])


def simulated_page(document: Mapping[str, Any]) -> str:
    """Return the report of what `bench simulate --json` prints."""
    runs = document["runs"]
    names = [(run, f"{run['replicas']} replicas, {run['link_ms']:g} ms") for run in runs]
    plots = [
        Plot("Link delays", LINKS, [Bar(run["engine"], run["link_delays"], note) for run, note in names]),
        Plot(
            "In virtual time", LATENCIES[0], [Bar(run["engine"], run["latency_ms"]["p50"], note) for run, note in names]
        ),
    ]
    return bars_page("Latency in a simulated network", "Computation takes no virtual time.", plots, None)
