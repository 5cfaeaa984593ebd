"""`bftkit snapshot save`: write a backup and report the height that it covers."""

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import anyio
import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE, exit_code_of
from bftkit.cli.options import (
    SECONDS,
    emit,
    in_a_dir,
    json_option,
    print_progress,
    refuse_options,
    table,
    timeout_option,
    wrapped,
)
from bftkit.errors import ConfigurationError
from bftkit.protocol.wire.sanitize import printable

if TYPE_CHECKING:
    from bftkit.admin.backup.backup_set import BackupSet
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

    The cluster directory must contain an operator key. For a sharded cluster, FILE is a new directory with one backup
    per group. The groups are not saved at the same instant. Use --group, --from or --from-dir to add missing groups
    to that directory.
    """
    from bftkit.admin.backup.backup_set import BackupSet
    from bftkit.admin.backup.from_dir import first_genesis_in, replay_dir, save_from_dir
    from bftkit.admin.backup.from_members import BackupOptions, save_backup, save_from_member
    from bftkit.admin.each_group import groups_in, stored_groups
    from bftkit.client.config import client_parts

    if member is not None and directory is not None:
        raise click.UsageError("--from and --from-dir are mutually exclusive")
    if replay and directory is None:
        raise click.UsageError("--replay needs --from-dir")
    if directory is not None:
        refuse_options(("--wait", "--timeout"), "does not apply with --from-dir")
    options = BackupOptions(application=application, timeout_s=timeout, wait_s=wait)

    async def save_one(path: Path, group: int | None, address: str) -> "SavedBackup":
        if directory is not None:
            # Block the event loop to save one group at a time: each replay needs as much memory as a node.
            return (replay_dir if replay else save_from_dir)(directory, path, application, group)[0]
        of_group = msgspec.structs.replace(options, group=group, address=address)
        if member is not None:
            return await save_from_member(cluster.directory, path, member, of_group)
        return await save_backup(cluster.directory, path, of_group)

    groups = list(groups_in(cluster.directory) if directory is None else stored_groups(directory))
    is_of_one = member is not None or directory is not None
    if not groups and file.is_dir():
        raise click.UsageError(f"{file} is a directory: specify a file name for the backup")
    if not groups and is_of_one and file.exists():
        raise click.UsageError(f"{file} already exists, and may be a newer backup: choose another name")
    group = groups[0] if groups and cluster.group is None else cluster.group
    first = (
        first_genesis_in(directory, group)
        if directory
        else client_parts(cluster.directory, group=group)["settings"].genesis
    )
    record_in = cluster.directory if _is_dir_of(first, cluster) else None
    if groups:
        backups = BackupSet(file, first)
        wanted = [each for each in backups.missing if each in groups and cluster.group in (None, each)]
        if not wanted or (backups.saved and not is_of_one and cluster.group is None):
            raise click.UsageError(f"{file} already contains these backups: choose another name")
        return _save_groups(backups, wanted, save_one, record_in, cluster.address, as_json=as_json)
    saved = anyio.run(save_one, file, group, cluster.address)
    _record(record_in, saved.at, saved.height, file)
    emit(msgspec.to_builtins(saved), _described(file, saved), as_json=as_json)
    return FINE


def _save_groups(
    backups: "BackupSet",
    groups: Sequence[int],
    save_one: "Callable[[Path, int, str], Awaitable[SavedBackup]]",
    record_in: Path | None,
    machine: str,
    *,
    as_json: bool,
) -> int:
    """Back up the groups concurrently, and print a summary of the whole backup directory.

    Return the exit code for the first failure, or 0 if every group was saved.
    """
    from bftkit.admin.each_group import by_groups, named_groups, through_machine

    async def add(group: int, address: str) -> None:
        backups.add(group, await save_one(backups.file(group), group, address))

    results = anyio.run(through_machine, machine, groups, add)
    errors = {group: error for group, error in results.items() if error is not None}
    saved, missing = backups.saved, backups.missing
    rows = [[str(group), str(each.height), f"{each.size:,}", f"{each.at:%F %TZ}"] for group, each in saved.items()]
    notes = [(group, line) for group, each in saved.items() for line in _promises(each, "that height", "its request")]
    lines = by_groups([*notes, *((group, f"not saved: {printable(str(error))}") for group, error in errors.items())])
    if missing:
        lines.append(f"{backups.directory} cannot be restored without {named_groups(missing)}: add each with --group.")
    elif saved:
        lines.append(
            f"{backups.directory} has all groups. Each is consistent, but they were not saved at the same instant."
        )
        _record(record_in, min(each.at for each in saved.values()), None, backups.directory)
    document = {
        "directory": str(backups.directory.absolute()),
        "groups": [{"group": group, **msgspec.to_builtins(each)} for group, each in saved.items()],
        "missing": missing,
        "errors": [{"group": group, "error": str(error)} for group, error in errors.items()],
    }
    emit(document, "\n".join([table(("group", "height", "bytes", "saved"), rows), *wrapped(lines)]), as_json=as_json)
    return next(map(exit_code_of, errors.values()), FINE)


def _is_dir_of(first: "Genesis", cluster: ClusterLocation) -> bool:
    from bftkit.client.config import client_parts

    try:
        parts = client_parts(cluster.directory, group=first.config.group)
        return bool(parts["settings"].genesis.cluster_digest() == first.cluster_digest())
    except ConfigurationError:
        return False  # a surviving machine may have only its node directory


def _record(where: Path | None, at: datetime, height: int | None, file: Path) -> None:
    from bftkit.admin.backup.writing import record_backup

    try:
        if where is not None:
            record_backup(where, at, height, str(file.absolute()))
    except ConfigurationError as error:
        print_progress(f"the backup was written, but could not be recorded for `bftkit doctor`: {error}")


def _described(file: Path, saved: "SavedBackup") -> str:
    kind = "certified" if saved.is_certified else "uncertified"
    head = f"{file}: the {kind} state at height {saved.height}, {saved.size:,} bytes, from {saved.source}"
    return "\n".join([head, *_promises(saved, f"height {saved.height}", "this call")])


def _promises(saved: "SavedBackup", height: str, moment: str) -> list[str]:
    lines = []
    if saved.is_complete:
        lines.append(f"It holds every command that was acknowledged before {moment}.")
    else:
        lines.append(f"Commands after {height} are not included, even if they were acknowledged.")
    if not saved.is_certified:
        lines.append("It relies on a single member's log: restore it with --allow-uncertified.")
    if saved.checked_by == "none":
        lines.append("The application could not check the state here (see --application); restored members will do so.")
    return lines
