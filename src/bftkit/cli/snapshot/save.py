"""`bftkit snapshot save`: write a backup and report the height that it covers."""

from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import (
    SECONDS,
    emit,
    in_a_dir,
    json_option,
    print_progress,
    refuse_options,
    timeout_option,
)
from bftkit.errors import ConfigurationError

if TYPE_CHECKING:
    from bftkit.admin.backup.writing import SavedBackup
    from bftkit.core.epoch import Genesis


@click.command()
@click.argument("file", type=click.Path(path_type=Path), callback=in_a_dir)
@click.option("--from", "member", metavar="MEMBER", help="Save this running member's latest snapshot. Needs no quorum.")
@click.option(
    "--from-dir",
    "directory",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Save the latest snapshot in this node or data directory. Needs no quorum.",
)
@click.option("--replay", is_flag=True, help="With --from-dir: also replay the log after the snapshot.")
@click.option("--application", default="", help="The package.module:Class to use if the genesis file has none.")
@click.option(
    "--wait", default=600.0, show_default=True, type=SECONDS, help="Seconds to wait for the members to take a snapshot."
)
@cluster_option
@timeout_option
@json_option
def save(
    *,
    file: Path,
    member: str | None,
    directory: Path | None,
    replay: bool,
    application: str,
    wait: float,
    cluster: ClusterLocation,
    timeout: float,
    as_json: bool,
) -> int:
    """Write a certified snapshot to FILE, including every command acknowledged so far.

    The cluster directory must contain an operator key.
    """
    from bftkit.admin.backup.from_dir import replay_dir, save_from_dir
    from bftkit.admin.backup.from_members import BackupOptions, save_backup, save_from_member

    if member is not None and directory is not None:
        raise click.UsageError("--from and --from-dir are mutually exclusive")
    if replay and directory is None:
        raise click.UsageError("--replay needs --from-dir")
    if directory is not None:
        refuse_options(("--wait", "--timeout"), "does not apply with --from-dir")
    if file.is_dir():
        raise click.UsageError(f"{file} is a directory: specify a file name for the backup")
    if (member is not None or directory is not None) and file.exists():
        raise click.UsageError(f"{file} already exists, and may be a newer backup: choose another name")
    options = BackupOptions(application=application, address=cluster.address, timeout_s=timeout, wait_s=wait)
    is_own = True
    if directory is not None:
        saved, first = (replay_dir if replay else save_from_dir)(directory, file, application)
        is_own = _is_dir_of(first, cluster)
    elif member is not None:
        saved = anyio.run(save_from_member, cluster.directory, file, member, options)
    else:
        saved = anyio.run(save_backup, cluster.directory, file, options)
    if is_own:
        _record(cluster.directory, saved, file)
    emit(msgspec.to_builtins(saved), _described(file, saved), as_json=as_json)
    return FINE


def _is_dir_of(first: "Genesis", cluster: ClusterLocation) -> bool:
    from bftkit.client.config import client_parts

    try:
        parts = client_parts(cluster.directory)
        return bool(parts["settings"].genesis.cluster_digest() == first.cluster_digest())
    except ConfigurationError:
        return False  # a surviving machine may have only its node directory


def _record(where: Path, saved: "SavedBackup", file: Path) -> None:
    from bftkit.admin.backup.writing import record_backup

    try:
        record_backup(where, saved.at, saved.height, str(file.absolute()))
    except ConfigurationError as error:
        print_progress(f"the backup was written, but could not be recorded for `bftkit doctor`: {error}")


def _described(file: Path, saved: "SavedBackup") -> str:
    kind = "certified" if saved.is_certified else "uncertified"
    lines = [f"{file}: the {kind} state at height {saved.height}, {saved.size:,} bytes, from {saved.source}"]
    if saved.is_complete:
        lines.append("It holds every command that was acknowledged before this call.")
    else:
        lines.append(f"Commands after height {saved.height} are not included, even if they were acknowledged.")
    if not saved.is_certified:
        lines.append("It relies on a single member's log: restore it with --allow-uncertified.")
    if saved.checked_by == "none":
        lines.append("The application could not check the state here (see --application); restored members will do so.")
    return "\n".join(lines)
