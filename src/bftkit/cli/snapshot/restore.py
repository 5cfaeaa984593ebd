"""`bftkit snapshot restore`: put a backup into a new cluster."""

from pathlib import Path

import msgspec
import rich_click as click

from bftkit.cli.options import Integer, emit, json_option, refuse_options


@click.command()
@click.argument("file", type=click.Path(path_type=Path, exists=True))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@click.option("--allow-uncertified", is_flag=True, help="Accept a backup that was made with --replay.")
@click.option("--allow-mixed", is_flag=True, help="Accept files of groups that were copied from another backup.")
@click.option(
    "--generation",
    type=Integer(1),
    show_default="the backup's plus one",
    help="Generation of the new cluster. It must exceed that of every earlier restore.",
)
@click.option("--reset-time", is_flag=True, help="Set an agreed time that is ahead back to when the backup was saved.")
@json_option
def restore(
    *,
    file: Path,
    directory: Path,
    allow_uncertified: bool,
    allow_mixed: bool,
    generation: int | None,
    reset_time: bool,
    as_json: bool,
) -> None:
    """Let the new cluster in DIRECTORY start from the backup FILE.

    Write DIRECTORY with `cluster new` or `testnet new` first, and start none of its members before this.
    The backup of a sharded cluster is a folder, and the new cluster needs the same number of groups.
    """
    from bftkit.admin.backup.restore import restore_backup, restore_groups

    if file.is_dir():
        groups = restore_groups(
            file,
            directory,
            allow_uncertified=allow_uncertified,
            allow_mixed=allow_mixed,
            generation=generation,
            reset_time=reset_time,
        )
        _warn_of_time(max(each.time_ahead_ms for each in groups))
        lines = [
            f"group {group} starts from height {each.backup_height} on {', '.join(each.members)}"
            + ", without the reconfiguration that was pending" * each.has_dropped_change
            for group, each in enumerate(groups)
        ]
        lines.append(f"The new cluster has generation {groups[0].generation}.")
        lines.append(f"next: copy the folders to their machines, or `bftkit up {directory}`")
        documents = [{"group": group, **msgspec.to_builtins(each)} for group, each in enumerate(groups)]
        emit({"groups": documents}, "\n".join(lines), as_json=as_json)
        return
    refuse_options(("--allow-mixed",), "is for the backup of a sharded cluster, which is a directory")
    restored = restore_backup(
        file, directory, allow_uncertified=allow_uncertified, generation=generation, reset_time=reset_time
    )
    _warn_of_time(restored.time_ahead_ms)
    lines = [
        f"{directory} starts from height {restored.backup_height} of the cluster {restored.origin} (genesis "
        f"{restored.origin_genesis[:16]}), with {restored.sessions} client sessions",
        f"The new cluster has generation {restored.generation}, and continues after height {restored.height}.",
        *(["A reconfiguration that was pending there does not take place."] if restored.has_dropped_change else []),
        f"next: copy the folders of {', '.join(restored.members)} to their machines, or `bftkit up {directory}`",
    ]
    emit(msgspec.to_builtins(restored), "\n".join(lines), as_json=as_json)


def _warn_of_time(ahead_ms: int) -> None:
    if ahead_ms:
        click.echo(
            f"warning: the agreed time of the backup is {ahead_ms // 1_000:,} s ahead of this machine's clock, so "
            "timers and leases will stand still. To correct it, write a new cluster and restore with --reset-time.",
            err=True,
        )
