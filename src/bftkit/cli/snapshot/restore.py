"""`bftkit snapshot restore`: restore a backup into a new cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import rich_click as click

from bftkit.cli.options import Integer, add_options, emit, json_option
from bftkit.cli.signals import ends_on_signals

F = TypeVar("F", bound=Callable[..., Any])


def backup_options(function: F) -> F:
    """Add the options shared by `snapshot restore` and `snapshot export`."""
    options = (
        click.option("--allow-uncertified", is_flag=True, help="Accept a backup that was made with --replay."),
        click.option(
            "--generation",
            type=Integer(1),
            show_default="the backup's plus one",
            help="Generation of the new cluster. It must exceed that of every earlier restore.",
        ),
    )
    return add_options(function, options)


@click.command()
@click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False))
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False))
@backup_options
@click.option("--reset-time", is_flag=True, help="If the agreed time is ahead, reset it to when the backup was saved.")
@json_option
@ends_on_signals()
def restore(
    *,
    file: Path,
    directory: Path,
    allow_uncertified: bool,
    generation: int | None,
    reset_time: bool,
    as_json: bool,
) -> None:
    """Restore the backup FILE into the new cluster in DIRECTORY.

    First create DIRECTORY with `cluster new`, `testnet new` or `org join`, but do not start any member.
    """
    from bftkit.admin.backup.restore import restore_backup

    restored = restore_backup(
        file, directory, allow_uncertified=allow_uncertified, generation=generation, reset_time=reset_time
    )
    _warn_of_time(restored.time_ahead_ms)
    _print_fingerprint(directory)
    local = [name for name in restored.members if (directory / name).is_dir()]
    lines = [
        f"{directory} starts from height {restored.backup_height} of the cluster {restored.origin} (genesis "
        f"{restored.origin_genesis[:16]}), with {restored.sessions} client sessions",
        f"The new cluster has generation {restored.generation}, and continues after height {restored.height}.",
        *(["The reconfiguration that was pending in the backup was discarded."] if restored.has_dropped_change else []),
        f"next: copy the directories of {', '.join(local)} to their machines, or `bftkit up {directory}`",
    ]
    emit(msgspec.to_builtins(restored), "\n".join(lines), as_json=as_json)


def _print_fingerprint(directory: Path) -> None:
    from bftkit.admin.organizations.founding import fingerprint_of
    from bftkit.host.config.chain_file import GENESIS_FILE
    from bftkit.host.config.loader import load_genesis
    from bftkit.plugins import load_engines

    if len(load_genesis(file := directory / GENESIS_FILE, load_engines()).authorities) > 1:
        click.echo(f"compare the new fingerprint with all organizations: {fingerprint_of(file.read_bytes())}", err=True)


def _warn_of_time(ahead_ms: int) -> None:
    if ahead_ms:
        click.echo(
            f"warning: the agreed time of the backup is {ahead_ms // 1_000:,} s ahead of this machine's clock, so "
            "timers and leases will stall. To correct it, create a new cluster and restore with --reset-time.",
            err=True,
        )
