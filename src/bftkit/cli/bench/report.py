"""`bftkit bench report`: produce tables and plots from a saved result."""

from pathlib import Path

import click

from bftkit.cli.bench.output import Output, output_options
from bftkit.cli.help import Command
from bftkit.cli.options import EXISTING_FILE
lazy from bftkit.bench.results import read_result


@click.command("report", cls=Command)
@click.argument("file", type=EXISTING_FILE)
@output_options
def report(*, file: Path, output: Output) -> int:
    """Print and plot a saved result without measuring again.

    FILE is the file of a sweep, finished or not, or the --json output of a benchmark.
    """
    return output.write(read_result(file))
