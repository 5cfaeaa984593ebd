"""`bftkit bench storage`: throughput and latency of the write-ahead log on a disk."""

import tempfile
from pathlib import Path

import rich_click as click

from bftkit.cli.bench.options import directory_option
from bftkit.cli.main import CHECK_FAILED, FINE
from bftkit.cli.options import Number, emit, html_option, json_option, print_progress, table, wrapped
from bftkit.cli.signals import ends_on_signals


@click.command("storage")
@click.option("--seconds", default=3.0, show_default=True, type=Number(0.1), help="Length of each measurement.")
@directory_option
@html_option
@json_option
def storage(*, seconds: float, directory: Path | None, html: Path | None, as_json: bool) -> int:
    """Write a log, sync it and read it back, under a quiet and a busy load."""
    from bftkit.bench.load.environment import environment
    from bftkit.bench.report.pages import storage_page
    from bftkit.bench.report.text import storage_table
    from bftkit.bench.storage import measure_storage

    machine = environment(directory or Path(tempfile.gettempdir()))
    machine["isolation"] = "one process"
    with ends_on_signals():
        figures = measure_storage(seconds, directory, print_progress)
    place = f"{machine['cpu']}, {machine['cores']} cores, {machine['python']}, {machine['file_system']}"
    notes = [place, "the log was read from the system's cache"]
    lines = [table(*storage_table(figures), keys=1), *wrapped(notes)]
    document = {"loads": figures, "environment": machine}
    emit(document, "\n".join(lines), as_json=as_json)
    if html is not None:
        html.write_text(storage_page(document), encoding="utf-8")
    return FINE if all(each["replayed"] == each["records"] for each in figures) else CHECK_FAILED
