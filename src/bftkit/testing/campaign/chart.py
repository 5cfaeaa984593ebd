"""Render a simulated run as a message sequence chart in a self-contained HTML file.

Each instance has a line, time runs downwards, and arrows are messages; marks show crashes, faults and final blocks. The
page opens at the end, where the violation is, and has filters. Rows are events, not equal steps of time, so that busy
and quiet periods are both readable.
"""

from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

import msgspec

from bftkit.testing.simulator.journal import Journal

PLACE = "__DATA__"
"""Placeholder for the events in the template."""

_IN_SCRIPTS = (("&", "\\u0026"), ("<", "\\u003c"), (">", "\\u003e"), ("\u2028", "\\u2028"), ("\u2029", "\\u2029"))
"""Characters that must be escaped inside a script element."""


def chart_page(
    journal: Journal, *, title: str, violation: str | None = None, names: Sequence[str] | None = None
) -> str:
    """Render the chart of a run as HTML.

    See `write_chart` for the arguments.
    """
    data: dict[str, Any] = {
        "title": title,
        "violation": violation or "",
        "names": list(names) if names is not None else _names(journal),
        "entries": journal.entries,
    }
    text = msgspec.json.encode(data).decode()
    for plain, escaped in _IN_SCRIPTS:
        text = text.replace(plain, escaped)
    template = files("bftkit.testing.campaign").joinpath("chart.html").read_text(encoding="utf-8")
    return template.replace(PLACE, text)


def _names(journal: Journal) -> list[str]:
    instances = [entry.who for entry in journal.entries]
    instances += [entry.to for entry in journal.entries if entry.to is not None]
    return [f"n{index}" for index in range(max(instances, default=-1) + 1)]


def write_chart(
    path: str | Path,
    journal: Journal,
    *,
    title: str,
    violation: str | None = None,
    names: Sequence[str] | None = None,
) -> None:
    """Write the message sequence chart of a run to an HTML file.

    Args:
        path: The output file.
        journal: The events of the run.
        title: The page title.
        violation: The violation to display, if any.
        names: Instance labels; n0, n1, ... by default. An annotation may follow ": ".

    Raises:
        OSError: The file cannot be written.
    """
    page = chart_page(journal, title=title, violation=violation, names=names)
    Path(path).write_text(page, encoding="utf-8")
