"""`bftkit bench storage`: throughput and latency of the write-ahead log on each kind of storage."""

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
    """Write a log, sync it and read it back, on each kind of storage that is installed."""
    from bftkit.bench.load.environment import environment, version_of
    from bftkit.bench.report.pages import storages_page
    from bftkit.bench.report.text import storages_table
    from bftkit.bench.storage import measure_storages
    from bftkit.storage.backends import KINDS, kind_problem

    machine = environment(directory or Path(tempfile.gettempdir()))
    machine["isolation"] = "one process"
    machine["libraries"]["lmdb"] = version_of("lmdb")
    problems = {kind: kind_problem(kind) for kind in KINDS}
    left_out = [{"storage": kind, "reason": problem} for kind, problem in problems.items() if problem]
    with ends_on_signals():
        figures = measure_storages([kind for kind in KINDS if not problems[kind]], seconds, directory, print_progress)
    place = f"{machine['cpu']}, {machine['cores']} cores, {machine['python']}, {machine['file_system']}"
    notes = [*(f"left out: {each['reason']}" for each in left_out), place, "the log was read from the system's cache"]
    lines = [table(*storages_table(figures), keys=2), *wrapped(notes)]
    document = {"storages": figures, "left_out": left_out, "environment": machine}
    emit(document, "\n".join(lines), as_json=as_json)
    if html is not None:
        html.write_text(storages_page(document), encoding="utf-8")
    return FINE if all(each["replayed"] == each["records"] for each in figures) else CHECK_FAILED
