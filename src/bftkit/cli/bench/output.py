"""Print the result of a benchmark, and optionally save it as HTML, CSV and plots."""

import shlex
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from textwrap import fill
from typing import Any

import click
import msgspec
from click import get_current_context

from bftkit.cli.bench.files import DRAWINGS, declare_parameters
from bftkit.cli.main import CHECK_FAILED, FINE, UNSAFE
from bftkit.cli.options import (
    add_options,
    emit,
    for_plots,
    html_option,
    in_a_dir,
    json_option,
    printable,
    table,
    wrapped,
)
lazy from bftkit.bench.report.layout import Block, csv_of, layout_of
lazy from bftkit.bench.report.pages import result_page
lazy from bftkit.bench.report.plots import Plot, plots_of
lazy from bftkit.bench.results import Caveat, Runs

NAME_WIDTH = 18
"""The length above which a name in the first column is wrapped, so that the figures fit beside it."""

_OPTIONS = (
    html_option,
    click.option(
        "--plots",
        type=click.Path(path_type=Path, file_okay=False, writable=True),
        callback=for_plots,
        help="Also write each plot to this directory, as SVG and PDF.",
    ),
    click.option(
        "--csv",
        type=click.Path(path_type=Path, dir_okay=False, writable=True),
        callback=in_a_dir,
        help="Also write throughput and latency over time to this CSV file.",
    ),
    json_option,
)


@dataclass(frozen=True)
class Output:
    """The output formats and files that the user requested."""

    as_json: bool
    html: Path | None
    plots: Path | None
    csv: Path | None

    def write(self, result: Runs, layout: Callable[[Runs], list[Block]] | None = None) -> int:
        """Print a result, by default in full, write the requested files, and return the exit code."""
        emit(msgspec.to_builtins(result), as_text((layout or layout_of)(result)), as_json=self.as_json)
        plots = plots_of(result) if self.html or self.plots else []
        drawings = self._drawings(plots)
        if self.csv is not None:
            self.csv.write_text(csv_of(result), encoding="utf-8")
        if self.html is not None:
            self.html.write_text(result_page(result, plots), encoding="utf-8")
        for path, content in drawings.items():
            path.parent.mkdir(exist_ok=True)
            path.write_bytes(content)
        if not result.is_safe:
            return UNSAFE
        has_failed = result.has_failed_swap or any(each.kind == "failed" for each in result.left_out)
        has_stalled = all(Caveat.NO_PROGRESS in run.warnings for run in result.runs)
        return CHECK_FAILED if has_failed or has_stalled else FINE

    def _drawings(self, plots: Iterable[Plot]) -> dict[Path, bytes]:
        """Return the files of `--plots`."""
        if self.plots is None:
            return {}
        return {self.plots / f"{plot.name}.{kind}": plot.render(kind) for plot in plots for kind in DRAWINGS}


def output_options(function: Callable[..., int]) -> Callable[..., int]:
    """Add `--html`, `--plots`, `--csv` and `--json`, and pass them to the command as a single `output` argument."""

    @wraps(function)
    def verb(*, as_json: bool, html: Path | None, plots: Path | None, csv: Path | None, **others: Any) -> int:
        declare_parameters()
        return function(output=Output(as_json, html, plots, csv), **others)

    return add_options(verb, _OPTIONS)


def repeating_command() -> str:
    """Return the current command line without its output options, so that rerunning it overwrites no files."""
    root, files = get_current_context().find_root(), ("--html", "--plots", "--csv", "--save")
    words, kept = iter(root.obj), []
    for word in words:
        if word in files:
            next(words, None)
        elif word.partition("=")[0] not in (*files, "--json"):
            kept.append(word)
    return f"{root.info_name} {shlex.join(kept)}"


def as_text(blocks: Iterable[Block]) -> str:
    """Format paragraphs and tables for a terminal. Control characters in users' names are escaped."""
    lines: list[str] = []
    for block in blocks:
        if isinstance(block, str):
            lines += wrapped(["", printable(block)] if block.endswith(":") else [printable(block)])
        else:
            escaped = [[*map(printable, row)] for row in block.rows]
            rows = [(name if " " in name else fill(name, NAME_WIDTH), *cells) for name, *cells in escaped]
            lines.append(table(block.columns, rows, keys=block.keys))
    return "\n".join(lines)
