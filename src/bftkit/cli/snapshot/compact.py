"""`bftkit snapshot compact`: erase deleted data from the members' disks."""

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE
from bftkit.cli.options import SECONDS, emit, json_option, print_progress, timeout_option


@click.command()
@click.option("--wait", default=600.0, show_default=True, type=SECONDS, help="Seconds to wait for all members.")
@cluster_option
@timeout_option
@json_option
def compact(*, wait: float, cluster: ClusterLocation, timeout: float, as_json: bool) -> int:
    """Erase deleted values from the log, snapshots and database of your members.

    The members of other organizations keep their data. The cluster remains available.
    Its directory must contain an operator key. History files, observers and backups,
    including each member's start.backup, are not affected.
    """
    from bftkit.admin.backup.compact import compact_members
    from bftkit.admin.backup.from_members import BackupOptions

    options = BackupOptions(address=cluster.address, timeout_s=timeout, wait_s=wait)
    height, others = anyio.run(compact_members, cluster.directory, options, print_progress)
    text = (
        f"{'the members of your organization' if others else 'all members'} have erased the data deleted up to height "
        f"{height}\nnot erased: {''.join(f'{name}, ' for name in others)}"
        "history files, observers, exports and backups, including any member's start.backup"
    )
    emit({"height": height, "skipped": others}, text, as_json=as_json)
    return FINE
