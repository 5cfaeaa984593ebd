"""`bftkit snapshot restore`: put a backup into a new cluster."""

from pathlib import Path

import msgspec
import rich_click as click

from bftkit.cli.options import emit, json_option


@click.command()
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--allow-uncertified", is_flag=True, help="Accept a backup that was made with --replay.")
@json_option
def restore(file: Path, directory: Path, allow_uncertified: bool, as_json: bool) -> None:
    """Let the new cluster in DIRECTORY start from the backup FILE.

    Write DIRECTORY with `cluster new` or `testnet new` first, and start none of its members before this.
    """
    from bftkit.admin.backup.restore import restore_backup

    restored = restore_backup(file, directory, allow_uncertified=allow_uncertified)
    lines = [
        f"{directory} starts from height {restored.height} of the cluster {restored.origin} (genesis "
        f"{restored.origin_genesis[:16]}), with {restored.sessions} client sessions",
        *(["A reconfiguration that was pending there does not take place."] if restored.has_dropped_change else []),
        f"next: copy the folders of {', '.join(restored.members)} to their machines, or `bftkit up {directory}`",
    ]
    emit(msgspec.to_builtins(restored), "\n".join(lines), as_json=as_json)
