"""Self-contained HTML pages with SVG plots: no scripts, no requests, light and dark colours.

Positions in a plot are percentages of its width and sizes are pixels, so plots fit any screen and keep their text size.
"""

from collections.abc import Mapping, Sequence
from html import escape
from importlib.resources import files
from itertools import pairwise
from math import ceil, floor, log10
from typing import Any
from xml.etree.ElementTree import Element, tostring

import msgspec

from bftkit.bench.report.figures import LATENCIES, THROUGHPUT, Figure
from bftkit.bench.report.settings import combination_of, combination_words
from bftkit.bench.report.statistics import Interval, Spread

BAR_PX = 18
CURVE_PX = 280
MOST_TICKS = 5
COLOURS = 6
"""How many colours page.html defines."""
LOADS = ("outstanding", "rate")
"""The settings that determine the load."""


def element(tag: str, *content: Element | str, **attributes: object) -> Element:
    """Return an HTML or SVG element. Strings become escaped text.

    An underscore in an attribute's name becomes a hyphen, or nothing at the end: `class_`.
    """
    made = Element(tag, {name.rstrip("_").replace("_", "-"): str(value) for name, value in attributes.items()})
    for part in content:
        if isinstance(part, Element):
            made.append(part)
        elif len(made):
            # ElementTree stores text that follows a child in that child's tail.
            made[-1].tail = (made[-1].tail or "") + part
        else:
            made.text = (made.text or "") + part
    return made


def sentence(text: str) -> str:
    """Return the text with its first letter in upper case; `str.capitalize` would change the others too."""
    return text[:1].upper() + text[1:]


def definitions(terms: dict[str, str]) -> Element:
    """Return a list of terms with their explanations."""
    return element("dl", *(part for name, text in terms.items() for part in (element("dt", name), element("dd", text))))


def page(title: str, *content: Element) -> str:
    """Return a complete HTML page."""
    template = files("bftkit.bench.report").joinpath("page.html").read_text(encoding="utf-8")
    body = tostring(element("body", *content), encoding="unicode", method="html")
    return template.replace("__TITLE__", escape(title)).replace("__BODY__", body)


# --- One row per run ------------------------------------------------------------------------------------------------


class Series(msgspec.Struct, frozen=True):
    """One row of a plot."""

    name: str
    colour: int
    figures: Mapping[str, Interval | None]
    """By key."""
    note: str = ""


def colour_class(colour: int) -> str:
    """Return the CSS class of a colour; numbers beyond `COLOURS` start again at 0."""
    return f"c{colour % COLOURS}"


def bars(figure: Figure, rows: Sequence[Series]) -> list[Element]:
    """Return a bar per row that has the figure: its length is the median, with the interval and a dot per repeat."""
    found = [(row, interval) for row in rows if (interval := row.figures.get(figure.key)) is not None]
    longest = max((max(interval.values) for _, interval in found), default=0) or 1
    return [_bar(figure, row, interval, longest) for row, interval in found]


def _bar(figure: Figure, row: Series, interval: Interval, longest: float) -> Element:
    def at(value: float) -> str:
        return f"{value / longest:.2%}"

    middle, repeated = BAR_PX / 2, len(interval.values) > 1
    marks = [
        element("rect", class_="track", width="100%", height=BAR_PX),
        element("rect", class_="bar", width=at(interval.median), height=BAR_PX),
        element("line", class_="median", x1=at(interval.median), x2=at(interval.median), y1=0, y2=BAR_PX),
    ]
    if repeated:
        marks.append(element("line", class_="span", x1=at(interval.low), x2=at(interval.high), y1=middle, y2=middle))
        marks += [element("circle", class_="dot", cx=at(value), cy=middle, r=3) for value in interval.values]
    median = figure.text(interval.median)
    value = element("span", element("b", median), f" {figure.unit}")
    if repeated:
        value.append(element("small", f" ({interval.text(figure)})"))
    label = f"{row.name}: {median} {figure.unit}"
    return _row(row, value, element("svg", *marks, height=BAR_PX, role="img", aria_label=label))


def _row(row: Series, value: Element, drawing: Element) -> Element:
    name = element("span", element("b", row.name))
    if row.note:
        name.append(element("span", f" {row.note}", class_="faint"))
    return element("div", name, value, drawing, class_=f"row {colour_class(row.colour)}")


# --- Latency --------------------------------------------------------------------------------------------------------


class LogScale:
    """A logarithmic scale from the power of ten below all values to the one above them."""

    def __init__(self, values: Sequence[float]) -> None:
        self.first: int = floor(log10(min(values)))
        self.last: int = max(self.first + 1, ceil(log10(max(values))))

    def at(self, value: float) -> str:
        """Return the position of a value, from 0 to 100 %."""
        return f"{(log10(value) - self.first) / (self.last - self.first):.2%}"

    def from_above(self, value: float) -> str:
        """Return the position where the greatest value is at the top: SVG counts y from there."""
        return f"{(self.last - log10(value)) / (self.last - self.first):.2%}"

    def ticks(self) -> list[float]:
        """Return the powers of ten from end to end."""
        return [10.0**power for power in range(self.first, self.last + 1)]


def latency_lines(rows: Sequence[Series]) -> list[Element]:
    """Return a line per row from the median latency to the longest, with marks at p99 and p99.9, and the scale."""
    known = []
    for row in rows:
        medians = [interval.median for figure in LATENCIES if (interval := row.figures.get(figure.key)) is not None]
        if len(medians) == len(LATENCIES) and medians[0] > 0:
            known.append((row, medians))
    if not known:
        return []
    scale = LogScale([value for _, medians in known for value in medians])
    places = [scale.at(tick) for tick in scale.ticks()]
    grid = [element("line", class_="grid", x1=place, x2=place, y1=0, y2=BAR_PX) for place in places]
    anchors = ["start", *["middle"] * (len(places) - 2), "end"]
    marks = [
        element("text", f"{tick:,g}", x=place, y=12, text_anchor=anchor)
        for tick, place, anchor in zip(scale.ticks(), places, anchors, strict=True)
    ]
    lines = [_latency_line(row, medians, scale, grid) for row, medians in known]
    return [*lines, element("svg", *marks, height=16, aria_hidden="true")]


def _latency_line(row: Series, medians: Sequence[float], scale: LogScale, grid: Sequence[Element]) -> Element:
    middle, places = BAR_PX / 2, [scale.at(value) for value in medians]
    median, p99, p999, longest = places
    marks = [
        element("line", class_="span", x1=median, x2=longest, y1=middle, y2=middle),
        element("circle", class_="dot", cx=median, cy=middle, r=6),
        element("circle", class_="ring", cx=p99, cy=middle, r=5),
        element("circle", class_="ring", cx=p999, cy=middle, r=3),
        element("line", class_="median", x1=longest, x2=longest, y1=middle - 5, y2=middle + 5),
    ]
    texts = [figure.text(value) for figure, value in zip(LATENCIES, medians, strict=True)]
    value = element("span", element("b", texts[0]), f" · {' · '.join(texts[1:])} ms")
    return _row(row, value, element("svg", *grid, *marks, height=BAR_PX, role="img", aria_label=f"{row.name}, latency"))


# --- Latency over throughput ----------------------------------------------------------------------------------------


class CurvePoint(msgspec.Struct, frozen=True):
    """One load."""

    throughput: float
    latency_ms: float
    """The median."""
    load: str


def curves_of(runs: Sequence[Mapping[str, Any]]) -> dict[str, list[CurvePoint]]:
    """Return a curve per cluster that was measured under several loads, by the cluster's settings in words."""
    found: dict[str, list[CurvePoint]] = {}
    for run in runs:
        figures = msgspec.convert(run["spread"], Spread).figures
        throughput, latency = figures[THROUGHPUT.key], figures[LATENCIES[0].key]
        if throughput is not None and latency is not None and latency.median > 0:
            settings = combination_of(run)
            load = combination_words({name: settings[name] for name in LOADS})
            points = found.setdefault(combination_words(run, without=LOADS), [])
            points.append(CurvePoint(throughput.median, latency.median, load))
    return {
        name: sorted(points, key=lambda point: point.throughput) for name, points in found.items() if len(points) > 1
    }


def load_curve(curves: Mapping[str, Sequence[CurvePoint]]) -> Element:
    """Return the plot of latency over throughput of at least one curve, with a legend."""
    points = [point for curve in curves.values() for point in curve]
    most, scale = max(point.throughput for point in points) or 1, LogScale([point.latency_ms for point in points])
    drawn = []
    for latency in scale.ticks():
        y = scale.from_above(latency)
        drawn.append(element("line", class_="grid", x1=0, x2="100%", y1=y, y2=y))
        drawn.append(element("text", f"{latency:,g} ms", x=0, y=y, dy=-4))
    for throughput in _ticks_up_to(most):
        x = f"{throughput / most:.2%}"
        drawn.append(element("text", f"{throughput:,g}", x=x, y=CURVE_PX, dy=16, text_anchor="end"))
    for colour, curve in enumerate(curves.values()):
        places = [(f"{point.throughput / most:.2%}", scale.from_above(point.latency_ms)) for point in curve]
        lines = [element("line", class_="span", x1=x1, y1=y1, x2=x2, y2=y2) for (x1, y1), (x2, y2) in pairwise(places)]
        dots = [
            element("circle", element("title", point.load), class_="dot", cx=x, cy=y, r=5)
            for point, (x, y) in zip(curve, places, strict=True)
        ]
        drawn.append(element("g", *lines, *dots, class_=colour_class(colour)))
    legend = (
        element("span", element("i", "● "), name, class_=colour_class(colour)) for colour, name in enumerate(curves)
    )
    return element(
        "div",
        element("p", *legend, class_="legend"),
        element("svg", *drawn, height=CURVE_PX, role="img", aria_label="median latency over throughput"),
        element("p", "commands/s", class_="axis"),
    )


def _ticks_up_to(most: float) -> list[float]:
    """Return at most `MOST_TICKS` round numbers at equal distances."""
    power = 10.0 ** floor(log10(most))
    step = next(size for size in (power / 5, power / 2, power, 2 * power) if most / size <= MOST_TICKS)
    return [step * count for count in range(1, int(most / step) + 1)]
