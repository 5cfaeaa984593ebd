"""`bftkit bench report`: tables and plots of a saved result."""

from pathlib import Path

import rich_click as click

from bftkit.cli.bench.output import Output, output_options


@click.command("report")
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@output_options
def report(*, file: Path, output: Output) -> int:
    """Print and draw a result again, without measuring.

    FILE holds what `demo`, or `bench run`, `simulate`, `swap` or `saturation`, printed with --json.
    """
    from bftkit.bench.results import read_result

    return output.write(read_result(file))
