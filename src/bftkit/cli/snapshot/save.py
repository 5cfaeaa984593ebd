"""`bftkit snapshot save`: write a backup, and say up to which height it goes."""

from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.options import SECONDS, emit, in_a_folder, json_option, print_progress, timeout_option
from bftkit.errors import ConfigurationError

if TYPE_CHECKING:
    from bftkit.admin.backup.writing import SavedBackup
    from bftkit.core.epoch import Genesis


@click.command()
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False), callback=in_a_folder)
@click.option("--from", "member", metavar="MEMBER", help="Without a quorum: the newest snapshot of a running member.")
@click.option(
    "--from-folder",
    "folder",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Without a quorum: the newest snapshot in the folder of a node, or in its data folder.",
)
@click.option("--replay", is_flag=True, help="With --from-folder: execute the log behind the snapshot, too.")
@click.option("--application", default="", help="package.module:Class, where the genesis file names none.")
@click.option(
    "--wait", default=600.0, show_default=True, type=SECONDS, help="Seconds that the members may take for a snapshot."
)
@cluster_option
@timeout_option
@json_option
def save(
    *,
    file: Path,
    member: str | None,
    folder: Path | None,
    replay: bool,
    application: str,
    wait: float,
    cluster: ClusterLocation,
    timeout: float,
    as_json: bool,
) -> None:
    """Write a certified snapshot of the cluster to FILE, with every command that was acknowledged before.

    The folder of the cluster must hold an operator's key.
    """
    from bftkit.admin.backup.from_folder import replay_folder, save_from_folder
    from bftkit.admin.backup.from_members import BackupOptions, save_backup, save_from_member

    if member is not None and folder is not None:
        raise click.UsageError("--from and --from-folder exclude each other")
    if replay and folder is None:
        raise click.UsageError("--replay needs --from-folder")
    if (member is not None or folder is not None) and file.exists():
        raise click.UsageError(f"{file} already exists, and may be a newer backup: choose another name")
    options = BackupOptions(application=application, address=cluster.address, timeout_s=timeout, wait_s=wait)
    is_of_cluster = True
    if folder is not None:
        saved, first = (replay_folder if replay else save_from_folder)(folder, file, application)
        is_of_cluster = _is_folder_of(first, cluster)
    elif member is not None:
        saved = anyio.run(save_from_member, cluster.folder, file, member, options)
    else:
        saved = anyio.run(save_backup, cluster.folder, file, options)
    if is_of_cluster:
        _record(cluster.folder, saved)
    emit(msgspec.to_builtins(saved), _described(file, saved), as_json=as_json)


def _is_folder_of(first: "Genesis", cluster: ClusterLocation) -> bool:
    from bftkit.client.config import client_parts

    try:
        return bool(client_parts(cluster.folder)["settings"].genesis.cluster_digest() == first.cluster_digest())
    except ConfigurationError:
        return False  # a surviving machine has the folder of its node alone


def _record(where: Path, saved: "SavedBackup") -> None:
    from bftkit.admin.backup.writing import record_backup

    try:
        record_backup(where, saved)
    except ConfigurationError as error:
        print_progress(f"the backup is written, but `bftkit doctor` will not know of it: {error}")


def _described(file: Path, saved: "SavedBackup") -> str:
    kind = "certified" if saved.is_certified else "uncertified"
    lines = [f"{file}: the {kind} state at height {saved.height}, {saved.size:,} bytes, from {saved.source}"]
    if saved.is_complete:
        lines.append("It holds every command that was acknowledged before this call.")
    else:
        lines.append(f"Commands behind height {saved.height} are not in it, even if they were acknowledged.")
    if not saved.is_certified:
        lines.append("It rests on the log of one member: restore it with --allow-uncertified.")
    if saved.checked_by == "none":
        lines.append("The application could not check the state here (see --application); restored members will do so.")
    return "\n".join(lines)
