"""`bftkit snapshot export`: write a backup as JSON Lines."""

from pathlib import Path
from typing import Any

import msgspec
import rich_click as click

from bftkit.cli.options import emit, json_option, print_progress, refuse_options, table
from bftkit.cli.signals import ends_on_signals
from bftkit.cli.snapshot.restore import backup_options


@click.command()
@click.argument("backup", type=click.Path(path_type=Path, exists=True))
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
@backup_options
@json_option
@ends_on_signals()
def export(*, backup: Path, file: Path, as_json: bool, **options: Any) -> None:
    """Write the data in BACKUP to the new FILE as JSON Lines.

    A new cluster can start from FILE with --initial-state, even with another number of groups. To change the schema
    incompatibly, transform FILE first.
    """
    from bftkit.admin.backup.export import export_backup

    if not backup.is_dir():
        refuse_options(("--allow-mixed",), "applies only to the backup of a sharded cluster, which is a directory")
    exported = export_backup(backup, file, print_progress, **options)
    lines = [
        table(("data", "lines"), [(name, f"{count:,}") for name, count in exported.lines.items()]),
        f"Not exported: {exported.dropped_sessions:,} client sessions"
        + (", and the pending reconfiguration." if exported.has_dropped_change else "."),
        f"A cluster that starts from {file} has generation {exported.generation}.",
    ]
    emit(msgspec.to_builtins(exported), "\n".join(lines), as_json=as_json)
