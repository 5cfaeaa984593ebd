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
    """Erase deleted values from the log, snapshots and database of every member.

    The cluster remains available. Its directory must contain an operator key. History files, observers and backups,
    including each member's start.backup, are not affected. In a sharded cluster, all groups are compacted unless
    --group is given.
    """
    from bftkit.admin.backup.compact import compact_members
    from bftkit.admin.backup.from_members import BackupOptions
    from bftkit.admin.each_group import all_results, groups_in, through_machine

    async def compact_one(group: int | None, address: str) -> int:
        options = BackupOptions(address=address, group=group, timeout_s=timeout, wait_s=wait)
        return await compact_members(cluster.directory, options, lambda text: print_progress(_about(group) + text))

    heights: list[tuple[int | None, int]]
    if cluster.group is None and (groups := list(groups_in(cluster.directory))):
        heights = list(all_results(anyio.run(through_machine, cluster.address, groups, compact_one)).items())
    else:
        heights = [(cluster.group, anyio.run(compact_one, cluster.group, cluster.address))]
    lines = [f"{_about(group)}all members have erased the data deleted up to height {at}" for group, at in heights]
    lines.append("not erased: history files, observers, exports and backups, including any member's start.backup")
    document = {"groups": [{"group": group or 0, "height": height} for group, height in heights]}
    emit(document, "\n".join(lines), as_json=as_json)
    return FINE


def _about(group: int | None) -> str:
    return "" if group is None else f"group {group}: "
