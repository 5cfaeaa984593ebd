"""Plot results with matplotlib (the `plots` extra), sized for the text width of a two-column paper.

Curves differ in marker, line style and size, so they remain legible in greyscale and where they coincide.
matplotlib writes PDF without a browser or a JavaScript runtime, which Plotly and Vega-Lite need.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from io import BytesIO
from math import inf, nan
from textwrap import fill
from typing import Any, Literal, NamedTuple

import matplotlib.style
from matplotlib.axes import Axes
from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullFormatter, NullLocator
from msgspec.structs import replace

from bftkit.bench.report.figures import (
    BLOCKS,
    BYTES,
    COMMITTED,
    CPU,
    LONGEST,
    MESSAGES,
    P50,
    P99,
    PAUSE,
    PAYLOADS,
    RATES,
    THROUGHPUT,
    WIRE,
    Figure,
)
from bftkit.bench.report.layout import describe_event, has_unequal_uplinks
from bftkit.bench.report.settings import (
    LOADS,
    MAX_NAMED,
    SERIES,
    common_settings,
    describe_settings,
    engine_of,
    labels_of,
    machines_of,
    protocols_of,
    series_of,
    warnings_of,
)
from bftkit.bench.report.statistics import interval_of, meaning_of, weakest_spread
from bftkit.bench.results import Caveat, Interval, Run, RunEvent, Runs, Sample

WIDTH_INCHES = 7.0
MAX_COLUMNS = 4
MAX_LABELS = 12
"""Maximum number of event labels in a timeline.

With more events, the markers are unlabelled.
"""
LOGARITHMIC_FROM = 10
"""The ratio of the largest to the smallest value at which an axis becomes logarithmic.

Throughput axes always stay linear.
"""
ENGINES = ("raft", "pbft", "hotstuff", "minimmit")
"""The engines that have the same colour in every plot."""
LIMITED = {
    Caveat.SATURATED_GENERATOR: ("x", "limited by the generator"),
    Caveat.CAPPED: ("+", "limited by the cap"),
    Caveat.NO_PROGRESS: ("1", "stalled"),
}
"""The marker and the label of a point that does not show what the validators can do."""
LEADER_LIMIT = "uplink / (n \N{MINUS SIGN} 1)"
LABEL_INCHES = 0.8
"""The width of an event's label."""
COLOURS = (
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9",
    "#000000", "#882255", "#999933", "#332288", "#888888", "#663300",
)  # fmt: skip
"""The Okabe-Ito palette, which is suitable for colour-blind readers, followed by five darker colours."""
MARKERS = "os^DvPX*<>p"
DASHES = ("-", "--", "-.", ":")
MAX_LINES = len(DASHES)
"""The maximum number of curves in one timeline."""
AXES = {"validators": "validators (log scale)", "depth": "depth (log scale)"}
"""The settings that can be a horizontal axis, with their labels."""
NAME_WIDTH = 48
"""The number of characters at which a name in a legend or beside a bar is wrapped."""
STYLE: dict[str, Any] = {
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "grid.color": "0.92",
    "lines.linewidth": 1.2,
    "lines.markersize": 4.5,
    "errorbar.capsize": 2,
    "text.parse_math": False,
    "pdf.fonttype": 42,  # publishers refuse the default, Type 3
    "svg.fonttype": "none",
    "svg.hashsalt": "bftkit",
}
OVER_TIME = {THROUGHPUT: "throughput_tx_s", P50: "p50_ms", LONGEST: "max_ms"}

Panels = Mapping[str, Sequence[tuple[str, Run]]]
"""The runs in each panel with the name of their curve, by the panel's title."""


class Plot(NamedTuple):
    """A report figure with one or more panels."""

    name: str
    """Base name of the plot's files."""
    caption: str
    canvas: Canvas

    def render(self, kind: Literal["svg", "pdf"]) -> bytes:
        """Render the plot as SVG or PDF.

        Dates are omitted so that the output is reproducible.
        """
        file = BytesIO()
        unwanted = ("CreationDate",) if kind == "pdf" else ("Date", "Creator", "Format", "Type")
        with matplotlib.style.context(STYLE, after_reset=True):
            self.canvas.savefig(file, format=kind, metadata=dict.fromkeys(unwanted))
        return file.getvalue()


class Bar(NamedTuple):
    """One labelled row in a bar chart drawn by `bars`."""

    name: str
    values: Sequence[Interval | float | None]
    """The row's value for each metric in the chart."""
    colour: str = COLOURS[0]


@matplotlib.style.context(STYLE, after_reset=True)
def plots_of(result: Runs) -> list[Plot]:
    """Return every plot for which a result has data."""
    is_simulated = result.mode == "simulated"
    kind = "simulated, in virtual time" if is_simulated else "real processes"
    shared = describe_settings(common_settings(result.runs), ["mode", "engine", "options", "faults"])
    parts = [f"bftkit {result.version}", kind + f" on {machines_of(result.runs)}" * (result.mode == "real"), shared]
    parts += protocols_of(result.runs)
    parts += [f"swap to {each.target}" for run in result.runs for each in run.events if each.kind == "swap"]
    parts += [*result.notes, *(f"left out: {each.reason}" for each in result.left_out[:MAX_NAMED])]
    alerts = ["NOT SAFE: a run failed its check"] * (not result.is_safe) + warnings_of(result.runs)
    plots = with_footer([*_plots_of_runs(result.runs)], ["; ".join(dict.fromkeys(parts)), *alerts])
    return [plot._replace(name="simulated-" * is_simulated + plot.name) for plot in plots]


def _wrapped(text: str, width: int, max_lines: int | None = None) -> str:
    """Wrap a text. It may contain a user's names, whose control characters neither a font nor XML can represent."""
    return fill(re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", text), width, max_lines=max_lines)


def with_footer(plots: list[Plot], lines: Sequence[str]) -> list[Plot]:
    """Write lines below each plot, so that they stay with a plot that is copied from its report."""
    for canvas in (plot.canvas for plot in plots if lines):
        text = "\n".join(_wrapped(line, int(17 * canvas.get_figwidth())) for line in lines)
        canvas.supxlabel(text, x=0.995, ha="right", size=7, color="0.35")
        canvas.set_figheight(canvas.get_figheight() + 0.13 * len(text.splitlines()))
    return plots


def _plots_of_runs(runs: Sequence[Run]) -> Iterator[Plot]:
    spread = weakest_spread(runs)
    repeats = "Each value is a single run, so the spread is unknown."
    if spread is not None:
        lower = "" if spread.repeats % 2 else " (the lower of the two middle repeats)"
        repeats = f"Values are medians{lower}. An error bar is the interval {meaning_of(spread)}."
    if any(run.throughput_error for run in runs):
        repeats += " The error bar of a throughput covers at least the error from the edges of the measured time."
    whole = " The faults are included." if runs[0].faults else ""
    if runs[0].mode == "real" and not any(run.hosts for run in runs):
        whole += " All members and the load generator share one machine."
    calm = " Counted before the first fault." if runs[0].faults else ""
    whole += f" Each latency is from at least {min(run.latency_ms.samples for run in runs):,} calls."
    # The tail is the same statistic for all runs, so that a slow engine with few samples is not left out.
    latencies = [*([P50] if any(map(P50.of, runs)) else []), P99 if all(map(P99.of, runs)) else LONGEST]
    timelines = _timelines([run for run in runs if run.timeline])
    if len(runs) == 1 and runs[0].repeats == 1 and runs[0].timeline:
        yield from timelines  # every other chart would have a single bar
        return
    if runs[0].faults:
        yield from timelines
    has_sizes = len({run.validators for run in runs}) > 1
    has_uplinks = any(run.uplink_share is not None for run in runs)
    if has_sizes and has_uplinks:
        caption = f"Throughput against the number of validators, on limited uplinks.{whole} {repeats}"
        yield Plot("uplinks", caption, _curves(runs, [COMMITTED, latencies[0]], ["validators"]))
    if len({(run.rate, run.outstanding) for run in runs}) > 1:
        caption = f"Latency against throughput. Each point is one load.{whole} {repeats}"
        yield Plot("latency-throughput", caption, _curves(runs, latencies, LOADS))
    if len({(run.protocol, run.engine, run.depth) for run in runs}) > len({(run.protocol, run.engine) for run in runs}):
        rate = BLOCKS if all(map(BLOCKS.of, runs)) else THROUGHPUT
        caption = f"{rate.name.capitalize()} and latency against the number of open blocks.{whole} {repeats}"
        yield Plot("depth", caption, _curves(runs, [rate, latencies[0]], ["depth"]))
    offered = " Where throughput is the offered rate, it is not the capacity." if all(run.rate for run in runs) else ""
    purposes = "that all members send to each other for one decision: to order it, to spread its block, and the rest."
    looks = _looks(runs)
    names = [
        ", ".join(
            [
                label.replace(run.engine, engine_of(run), 1),
                *(words for caveat, (_, words) in LIMITED.items() if caveat in run.warnings),
            ]
        )
        for label, run in zip(labels_of(runs), runs, strict=True)
    ]
    for name, caption, figures in (
        (
            "throughput",
            f"Throughput and latency{' against the number of members' * has_sizes}.{offered}{whole}",
            (THROUGHPUT, *latencies),
        ),
        (
            "committed",
            f"Committed bytes, and their share of an uplink.{whole}",
            RATES[1:] if has_uplinks and not has_sizes else (),
        ),
        ("pauses", PAUSE.meaning + _timeouts(runs), (PAUSE,)),
        ("messages", f"Messages {purposes}{calm}", MESSAGES),
        ("bytes", f"Bytes {purposes}{calm}", BYTES),
        (
            "wire",
            f"Bytes on the wire between all members for each committed byte, by kind (B/B).{calm}",
            _kinds_in(runs),
        ),
        ("cost", f"Total CPU time of all members, and payloads per decision.{calm}", (CPU, PAYLOADS)),
    ):
        if not (known := [each for each in figures if any(each.of(run) is not None for run in runs)]):
            continue
        rows = [
            Bar(label, [_shown(each, run) for each in known], looks[series]["color"])
            for label, series, run in zip(names, series_of(runs), runs, strict=True)
        ]
        yield Plot(
            name, f"{caption} {repeats}", _curves(runs, known, ["validators"]) if has_sizes else bars(known, rows)
        )
    if not runs[0].faults:
        yield from timelines


def _shown(figure: Figure, run: Run) -> Interval | None:
    """Return a metric in its unit, with the ends of its error bar."""
    if (found := figure.interval(run)) is None:
        return None
    error = found.median * (run.throughput_error or 0) if figure in RATES else 0
    low = min(found.low, max(0, found.median - error))
    high = max(found.high, found.median + error)
    scale = figure.scale
    return Interval(found.median * scale, low * scale, high * scale, [value * scale for value in found.values])


def _kinds_in(runs: Sequence[Run]) -> list[Figure]:
    """Return the kinds of bytes on the wire that occur, under names that fit beside each other."""
    return [replace(each, name=each.key.partition(".")[2], unit="B/B") for each in WIRE[1:] if any(map(each.of, runs))]


def _timeouts(runs: Sequence[Run]) -> str:
    """Return a caption sentence that lists each leader timeout with the engines and group sizes that used it."""
    sizes: dict[tuple[float, str], set[int]] = {}
    for run in runs:
        if run.leader_timeout_ms is not None:
            sizes.setdefault((run.leader_timeout_ms, run.engine), set()).add(run.validators)
    engines: dict[str, list[str]] = {}
    for (ms, engine), counts in sizes.items():
        engines.setdefault(f"{ms:,} ms with {' or '.join(map(str, sorted(counts)))} members", []).append(engine)
    found = "; ".join(f"{words} ({', '.join(names)})" for words, names in engines.items())
    return f" It depends on the timeouts for a leader: {found}." if found else ""


def _happened(panels: Panels) -> str:
    """Return caption text that lists the members affected in each panel, since the leader varies between runs."""
    text = ""
    for title, runs in panels.items():
        engines: dict[str, list[str]] = {}
        for series, run in runs:
            words = ", ".join(describe_event(each, run.topology) for each in run.events)
            engines.setdefault(words or "no event", []).append(series.replace(engine_of(run), run.engine, 1))
        found = "; ".join(f"{words} ({', '.join(names)})" for words, names in engines.items())
        text += f" With {title}: {found}." if title else f" Carried out: {found}."
    return text


# --- Panels and axes ------------------------------------------------------------------------------------------------


def _panels(runs: Sequence[Run], along: Collection[str]) -> dict[str, list[tuple[str, Run]]]:
    """Group runs into `Panels`, within which they differ only in their curve and in the settings in `along`."""
    panels: dict[str, list[tuple[str, Run]]] = {}
    for title, series, run in zip(labels_of(runs, (*SERIES, *along)), series_of(runs, along), runs, strict=True):
        panels.setdefault(title, []).append((series, run))
    return panels


def _looks(runs: Sequence[Run], along: Collection[str] = ()) -> dict[str, dict[str, Any]]:
    """Return the style of each curve: a colour and a stroke for each engine, and a marker for each of its variants.

    If there is only one engine, its variants differ in all three.
    """
    engines = {series: run.engine for series, run in zip(series_of(runs, along), runs, strict=True)}
    places = {name: at for at, name in enumerate(ENGINES) if name in engines.values()}
    looks, has_variants = {}, len(engines) > len(set(engines.values()))
    for name in engines.values():
        places.setdefault(name, min(set(range(len(places) + 1)) - {*places.values()}))
    for rank, name in enumerate(sorted(places, key=places.__getitem__)):
        for variant, series in enumerate(each for each in engines if engines[each] == name):
            shape = variant if has_variants else places[name]
            looks[series] = {
                "color": COLOURS[(shape if len(places) == 1 else places[name]) % len(COLOURS)],
                "marker": MARKERS[shape % len(MARKERS)],
                **(_stroke(variant, len(engines)) if len(places) == 1 else _stroke(rank, len(places))),
            }
    return looks


def _stroke(rank: int, count: int) -> dict[str, Any]:
    """Return the line of one of `count` curves. It is thinner than those below it, and has smaller markers."""
    layer = rank % MAX_LINES
    above = min(count, MAX_LINES) - 1 - layer
    sizes = {"linewidth": 1 + 0.4 * above, "markersize": 4 + 2 * above}
    return {"linestyle": DASHES[layer], "zorder": 3 + layer / MAX_LINES, **sizes}


def _grid(titles: Sequence[str], figures: Sequence[Figure], x: str, *, stacked: bool) -> tuple[Canvas, Any]:
    """Return a canvas and its axes, indexed by title and metric.

    Each title gets a column if `stacked` is true, and a row otherwise.
    """
    rows, columns = (len(figures), len(titles)) if stacked else (len(titles), len(figures))
    width = WIDTH_INCHES if stacked or columns > 1 else WIDTH_INCHES / 2
    canvas = Canvas(figsize=(width, 0.9 + 1.45 * rows), layout="constrained")
    is_one_scale = _are_parts(figures)
    grid = canvas.subplots(rows, columns, squeeze=False, sharex=True, sharey=is_one_scale or ("col", "row")[stacked])
    for axes in grid[-1]:
        axes.set_xlabel(x if columns < MAX_COLUMNS else x.replace(" (log", "\n(log"))
    panels = grid.T if stacked else grid
    for title, panel in zip(titles, panels, strict=True):
        panel[0 if stacked else len(panel) // 2].set_title(_wrapped(title, 100 // columns if stacked else 80))
        for figure, axes in zip(figures, panel, strict=True):
            if not stacked or title == titles[0]:
                axes.set_ylabel(f"{figure.name}\n({figure.unit})")
    return canvas, panels


def _are_parts(figures: Sequence[Figure]) -> bool:
    """Return whether some metrics are the parts of one total, and so need one scale."""
    return figures[0].key in {each.key for each in (*MESSAGES, *BYTES, *WIRE)}


def _tick(value: float, _: int | None) -> str:
    return f"{value / 1e6:g}M" if value >= 1e6 else f"{value:,g}"


def _finish(canvas: Canvas, panels: Any, figures: Sequence[Figure], *, is_timeline: bool = False) -> None:
    """Scale each vertical axis, either from 0 or logarithmically, and add one legend."""
    for figure, axes in zip(figures, panels[0], strict=True):
        shared = axes.get_shared_y_axes().get_siblings(axes)
        alike = shared
        if is_timeline and figure.key != THROUGHPUT.key:
            alike = list(panels[:, 1:].flat)  # both latencies get the same scale
        low, high = min(each.dataLim.y0 for each in alike), max(each.dataLim.y1 for each in alike)
        if figure.key != THROUGHPUT.key and 0 < LOGARITHMIC_FROM * low <= high:
            axes.set_yscale("log")
            axes.set_ylim(low / 1.4, high * 1.4)
            axes.yaxis.set_major_locator(LogLocator(subs=(1, 3) if high < 300 * low else (1,)))
            axes.yaxis.set_minor_formatter(NullFormatter())
            for each in shared:
                each.set_ylabel(each.get_ylabel().replace(f"({figure.unit})", f"({figure.unit}, log scale)"))
        else:
            axes.set_ylim(0, 1.1 * high if high > 0 else 1)
        axes.yaxis.set_major_formatter(FuncFormatter(_tick))
    lines = {name: line for axes in panels.flat for line, name in zip(*axes.get_legend_handles_labels(), strict=True)}
    if LEADER_LIMIT in lines:
        lines[LEADER_LIMIT] = lines.pop(LEADER_LIMIT)  # after the engines
    if lines:
        names = [_wrapped(name, NAME_WIDTH) for name in lines]
        entry_inches = 0.6 + 0.057 * min(NAME_WIDTH, max(map(len, names)))
        columns = max(1, int(canvas.get_figwidth() / entry_inches))
        legend = canvas.legend(
            lines.values(), names, loc="outside upper center", ncols=columns, frameon=False, handlelength=3
        )
        canvas.set_figheight(canvas.get_figheight() + legend.get_window_extent().height / canvas.dpi)
    canvas.align_ylabels()


def _errors(intervals: Sequence[Interval]) -> list[list[float]] | None:
    errors = [[each.median - each.low for each in intervals], [each.high - each.median for each in intervals]]
    return errors if any(len(each.values) > 1 or each.low < each.high for each in intervals) else None


# --- Kinds of plots -------------------------------------------------------------------------------------------------


def _leader_limit(axes: Axes, runs: Sequence[Run]) -> None:
    """Draw what one uplink can commit if it sends every byte to each other validator, and nothing else."""
    uplinks = {run.uplink_mbit for run in runs}
    sizes = sorted({run.validators for run in runs} - {1})
    if len(uplinks) == 1 and (mbit := uplinks.pop()) and not any(map(has_unequal_uplinks, runs)):
        kilobytes = [mbit * 1e6 / 8 * COMMITTED.scale / (size - 1) for size in sizes]
        axes.plot(sizes, kilobytes, color="0.55", linewidth=0.8, zorder=1, label=LEADER_LIMIT)


def _curves(runs: Sequence[Run], figures: Sequence[Figure], along: Collection[str]) -> Canvas:
    """Draw one curve for each engine and its variants.

    The horizontal axis shows the setting in `along` if that is one of `AXES`, and the throughput otherwise.
    """
    found, looks, setting = (
        _panels(runs, along),
        _looks(runs, along),
        next((each for each in along if each in AXES), ""),
    )
    label = AXES.get(setting, f"{THROUGHPUT.name} ({THROUGHPUT.unit})")
    canvas, panels = _grid([*found], figures, label, stacked=1 < len(found) <= MAX_COLUMNS)
    for shown, panel in zip(found.values(), panels, strict=True):
        # In the order of the load, not of throughput: the curve of an overloaded chain bends back.
        shown.sort(key=lambda each: (getattr(each[1], setting, 0), each[1].rate or inf, each[1].outstanding or inf))
        for figure, axes in zip(figures, panel, strict=True):
            placed = (
                (series, run, interval_of([getattr(run, setting)]) if setting else _shown(THROUGHPUT, run))
                for series, run in shown
            )
            points = [(series, run, x, y) for series, run, x in placed if x and (y := _shown(figure, run))]
            for index, (name, look) in enumerate(looks.items()):
                if own := [(x, y) for series, _, x, y in points if series == name]:
                    xs, ys = zip(*own, strict=True)
                    medians = ([each.median for each in side] for side in (xs, ys))
                    # Caps of different widths stay visible where the error bars of engines coincide.
                    bar = {"elinewidth": 0.7, "capsize": 4 - index % 3}
                    axes.errorbar(*medians, _errors(ys), _errors(xs), label=name, mfc="none", **bar | look)
            if figure is COMMITTED and setting == "validators":
                _leader_limit(axes, [run for _, run in shown])
            for caveat, (marker, words) in LIMITED.items():
                if limited := [(x.median, y.median) for _, run, x, y in points if caveat in run.warnings]:
                    axes.plot(*zip(*limited, strict=True), f"k{marker}", markersize=10, label=words, zorder=4)
    axes = panels[0][0]
    if setting:
        axes.set_xscale("log")
        axes.set_xticks(_spaced({getattr(run, setting) for run in runs}, 18 // axes.get_gridspec().ncols))
        axes.xaxis.set_minor_locator(NullLocator())
    else:
        axes.set_xlim(0, 1.08 * max(1, *(each.dataLim.x1 for each in panels.flat)))
        axes.xaxis.set_major_locator(MaxNLocator(4))
    axes.xaxis.set_major_formatter(FuncFormatter(_tick))
    _finish(canvas, panels, figures)
    if figures[0] in MESSAGES and axes.get_yscale() == "log":
        for axes in panels.flat:
            _growth(axes, sorted({run.validators for run in runs}))
    return canvas


def _spaced(sizes: Collection[int], most: int) -> list[int]:
    """Return the sizes that get a label on a logarithmic axis with room for `most` labels."""
    kept, step = [max(sizes)], (max(sizes) / min(sizes)) ** (1 / most)
    for size in sorted(sizes, reverse=True):
        kept += [size] * (size * step < kept[-1])
    return kept[::-1]


def _growth(axes: Axes, sizes: Sequence[int]) -> None:
    """Draw reference lines for linear and quadratic growth.

    On log-log axes, a curve is parallel to the reference line with the same growth rate.
    """
    for power, name in ((1, "n"), (2, "n²")):
        axes.plot(sizes, [size**power for size in sizes], color="0.65", linewidth=0.6, zorder=1)
        axes.annotate(name, (sizes[-1], sizes[-1] ** power), (-9, 2), textcoords="offset points", color="0.4", size=7)


def _timelines(runs: Sequence[Run]) -> list[Plot]:
    """Return page-sized timeline plots of up to `MAX_LINES` curves and `MAX_COLUMNS` panels."""
    looks, plots = _looks(runs), []
    for first in range(0, len(looks), MAX_LINES):
        some, panels = [*looks][first : first + MAX_LINES], _panels(runs, ()).items()
        found = [(title, own) for title, shown in panels if (own := [each for each in shown if each[0] in some])]
        plots += [_timeline(dict(found[at : at + MAX_COLUMNS]), looks) for at in range(0, len(found), MAX_COLUMNS)]
    return plots if len(plots) == 1 else [plot._replace(name=f"timeline-{at}") for at, plot in enumerate(plots, 1)]


def _timeline(found: Panels, looks: Mapping[str, dict[str, Any]]) -> Plot:
    every = [run for runs in found.values() for _, run in runs]
    names = [name for name in looks if any(name == series for runs in found.values() for series, _ in runs)]
    span_s = max(run.timeline[-1].t_s for run in every)
    figures = [*OVER_TIME]
    canvas, panels = _grid([*found], figures, "time (s)", stacked=True)
    caption = f"Throughput and latency over time, in intervals of {every[0].timeline[0].t_s:.2g} s. A payload counts "
    caption += "when its reply arrives; an interval with too few replies has no median."
    if any(run.events for run in every):
        caption += " Dotted vertical lines mark faults and changes."
        caption += f" Planned: {', '.join(every[0].faults)}.{_happened(found)}"
        caption += " Calls that fall due in a pause add to the throughput after it." if every[0].rate else ""
    if any(run.repeats > 1 for run in every):
        caption += " A line is the repeat with the median throughput; its band covers all repeats."
    for runs, panel in zip(found.values(), panels, strict=True):
        for key, axes in zip(OVER_TIME.values(), panel, strict=True):
            for series, run in runs:
                look = {"color": looks[series]["color"], "label": series, **_stroke(names.index(series), len(names))}
                repeats = run.spread.timelines if run.spread else []
                _series(axes, key, run.timeline, repeats, look)
        label_s = span_s * len(found) * LABEL_INCHES / (WIDTH_INCHES - 1.5)
        _mark(panel, [event for _, run in runs for event in run.events], label_s)
    panels[0][0].set_xlim(0, span_s)
    _finish(canvas, panels, figures, is_timeline=True)
    return Plot("timeline", caption, canvas)


def _series(axes: Axes, key: str, line: list[Sample], repeats: list[list[Sample]], look: dict[str, Any]) -> None:
    """Draw one `Sample` field as a step line, with a shaded band for the range across repeated runs."""
    edges = [0.0, *(sample.t_s for sample in line)]
    times = [edge for at in range(len(line)) for edge in edges[at : at + 2]]

    def steps(timelines: list[list[Sample]], choose: Any) -> list[float]:
        values = ([getattr(each[at], key) for each in timelines if at < len(each)] for at in range(len(line)))
        return [choose((one for one in each if one is not None), default=nan) for each in values for _ in range(2)]

    # Above the axis, which would hide a throughput of 0.
    axes.plot(times, steps([line], min), clip_on=False, **look)
    if repeats:
        axes.fill_between(times, steps(repeats, min), steps(repeats, max), color=look["color"], alpha=0.2, linewidth=0)


def _mark(panel: Sequence[Axes], events: Sequence[RunEvent], label_s: float) -> None:
    """Draw a vertical line for each event. Events within `label_s`, the width of a label, share one."""
    groups: list[list[RunEvent]] = []
    for event in sorted(events, key=lambda event: event.t_s):
        if not groups or event.t_s - groups[-1][0].t_s >= label_s:
            groups.append([])
        groups[-1].append(event)
        for axes in panel:
            axes.axvline(event.t_s, color="0.35", linestyle=":", linewidth=0.8)
    if not 0 < len(groups) <= MAX_LABELS:
        return
    labels = []
    for group in groups:
        targets = {event.target for event in group}
        words = ", ".join(dict.fromkeys(event.kind for event in group))
        labels.append(_wrapped(f"{words} {group[0].target}" if len(targets) == 1 else words, 12, max_lines=5))
    above = panel[0].secondary_xaxis("top")
    above.set_xticks([group[0].t_s for group in groups], labels, size=7)
    above.spines["top"].set_visible(False)


@matplotlib.style.context(STYLE, after_reset=True)
def bars(figures: Sequence[Figure], rows: Sequence[Bar]) -> Canvas:
    """Draw a bar chart with one panel per metric.

    Each bar shows the median, the confidence interval and a dot for each repeat.
    """
    names = [_wrapped(row.name, NAME_WIDTH) for row in rows]
    row_inches = 0.12 + 0.13 * max(len(name.splitlines()) for name in names)
    canvas = Canvas(figsize=(WIDTH_INCHES, 0.7 + row_inches * len(rows)), layout="constrained")
    (panels,) = canvas.subplots(1, len(figures), squeeze=False, sharey=True, sharex=_are_parts(figures))
    for column, (figure, axes) in enumerate(zip(figures, panels, strict=True)):
        for index, row in enumerate(rows):
            value = row.values[column]
            if found := value if isinstance(value, Interval) else interval_of([value]):
                bar = axes.barh(index, found.median, 0.65, xerr=_errors([found]), color=row.colour, alpha=0.75)
                axes.bar_label(bar, [f"{found.median:{',.0f' if found.median >= 100 else '.3g'}}"], padding=4, size=7)
                if len(found.values) > 1:
                    axes.plot(found.values, [index] * len(found.values), "k.")
        axes.set_xlabel(f"{figure.name}\n({figure.unit})")
        axes.xaxis.set(
            major_locator=MaxNLocator(3 if max(map(len, names)) < NAME_WIDTH / 2 else 2),
            major_formatter=FuncFormatter(_tick),
        )
        axes.margins(x=0.3)
        axes.grid(visible=False, axis="y")
    panels[0].set_yticks(range(len(rows)), names)
    panels[0].set_ylim(len(rows) - 0.5, -0.5)
    return canvas
