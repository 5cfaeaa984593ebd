"""`bftkit snapshot export`: write a backup as JSON Lines."""

from pathlib import Path
from typing import Any

import msgspec
import rich_click as click

from bftkit.cli.options import emit, json_option, print_progress, table
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.snapshot.restore import backup_options


@click.command()
@click.argument("backup", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@backup_options
@json_option
@ends_on_signals()
def export(*, backup: Path, file: Path, as_json: bool, **options: Any) -> None:
    """Write the data in BACKUP to the new FILE as JSON Lines.

    A new cluster can start from FILE with --initial-state. To change the schema incompatibly, or to divide the data
    among several clusters, transform FILE first.
    """
    from bftkit.admin.backup.export import export_backup

    exported = export_backup(backup, file, print_progress, **options)
    lines = [
        table(("data", "lines"), [(name, f"{count:,}") for name, count in exported.lines.items()]),
        f"Not exported: {exported.dropped_sessions:,} client sessions"
        + (", and the pending reconfiguration." if exported.has_dropped_change else "."),
        f"A cluster that starts from {file} has generation {exported.generation}.",
    ]
    emit(msgspec.to_builtins(exported), "\n".join(lines), as_json=as_json)
