"""`bftkit snapshot restore`: put a backup into a new cluster."""

from pathlib import Path

import msgspec
import rich_click as click

from bftkit.cli.options import emit, json_option


@click.command()
@click.argument("file", type=click.Path(path_type=Path, exists=True))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--allow-uncertified", is_flag=True, help="Accept a backup that was made with --replay.")
@click.option("--allow-mixed", is_flag=True, help="Accept files of groups that were copied from another backup.")
@json_option
def restore(file: Path, directory: Path, allow_uncertified: bool, allow_mixed: bool, as_json: bool) -> None:
    """Let the new cluster in DIRECTORY start from the backup FILE.

    Write DIRECTORY with `cluster new` or `testnet new` first, and start none of its members before this.
    The backup of a sharded cluster is a folder, and the new cluster needs the same number of groups.
    """
    from bftkit.admin.backup.restore import restore_backup, restore_groups

    if file.is_dir():
        groups = restore_groups(file, directory, allow_uncertified=allow_uncertified, allow_mixed=allow_mixed)
        lines = [
            f"group {group} starts from height {each.height} on {', '.join(each.members)}"
            + ", without the reconfiguration that was pending" * each.has_dropped_change
            for group, each in enumerate(groups)
        ]
        lines.append(f"next: copy the folders to their machines, or `bftkit up {directory}`")
        documents = [{"group": group, **msgspec.to_builtins(each)} for group, each in enumerate(groups)]
        emit({"groups": documents}, "\n".join(lines), as_json=as_json)
        return
    restored = restore_backup(file, directory, allow_uncertified=allow_uncertified)
    lines = [
        f"{directory} starts from height {restored.height} of the cluster {restored.origin} (genesis "
        f"{restored.origin_genesis[:16]}), with {restored.sessions} client sessions",
        *(["A reconfiguration that was pending there does not take place."] if restored.has_dropped_change else []),
        f"next: copy the folders of {', '.join(restored.members)} to their machines, or `bftkit up {directory}`",
    ]
    emit(msgspec.to_builtins(restored), "\n".join(lines), as_json=as_json)
