"""The `bftkit bench` commands, which parse options and call `bftkit.bench`.

Start with `run.py`.
"""

from collections.abc import Mapping
from typing import ClassVar

import click

from bftkit.cli.main import LazyGroup


class Bench(LazyGroup):
    """The subcommands of `bftkit bench`."""

    verbs: ClassVar[Mapping[str, str]] = {
        "run": "bench.run:run",
        "simulate": "bench.simulate:simulate",
        "compare": "bench.compare:compare_results",
        "report": "bench.report:report",
    }


@click.group(cls=Bench)
def bench() -> None:
    """Benchmark validators on real processes and in virtual time."""
