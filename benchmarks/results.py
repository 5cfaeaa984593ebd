"""Checks of the results that the benchmark scripts publish."""

from typing import TypeVar

from bftkit.bench.report.caveats import warnings_of
from bftkit.bench.results import Run

T = TypeVar("T")


def measured(figure: T | None) -> T:
    """Return a metric's value, or exit if it was not measured."""
    if figure is None:
        raise SystemExit("a required metric was not measured; use an idle machine or a longer run")
    return figure


def checked(run: Run) -> Run:
    """Print the run's warnings and return the run, or exit if it violated safety or committed nothing."""
    if not run.is_safe or not run.throughput_tx_s:
        raise SystemExit(f"a run violated safety or committed nothing: {run}")
    for line in warnings_of([run]):
        print(line)
    return run
