"""Move groups in a sharded cluster for `bftkit cluster rebalance`, `add`, `remove` and `replace`."""

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any

import anyio
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation
from bftkit.cli.main import FINE
from bftkit.cli.options import Integer, emit, print_progress
from bftkit.cli.reconfiguration import ChangeOptions, EpochChange, reconfiguration_command, write_draft
from bftkit.cli.signals import explain_interruption
from bftkit.errors import BftkitError

if TYPE_CHECKING:
    from bftkit.admin.groups.moves import MoveReport


@click.command("rebalance")
@click.option("--replication", type=Integer(1), help="New number of members per group.")
@reconfiguration_command
def rebalance(replication: int | None) -> EpochChange:
    """Spread the groups and leaders of a sharded cluster evenly, for example after restarts."""
    return _Rebalancing(replication or 0)


class _Rebalancing(EpochChange):
    def __init__(self, replication: int) -> None:
        self._replication = replication

    def run(self, options: ChangeOptions) -> int:
        return move_groups(options, replication=self._replication)


def move_groups(options: ChangeOptions, **wish: Any) -> int:
    """Call `ShardedOperator.move` with the keyword arguments in `wish`, and print the outcome."""
    import msgspec

    from bftkit.admin.groups.moves import move_text
    from bftkit.admin.groups.operator import ShardedOperator

    cluster = options.cluster
    operator = ShardedOperator(cluster.directory, address=cluster.address, group=cluster.group, progress=print_progress)
    move = partial(operator.move, conditions=options.conditions, timeout=options.timeout, **wish)
    with explain_interruption("repeat the command to continue"):
        report = anyio.run(partial(move, dry_run=options.dry_run, drafts=options.out is not None))
    if options.out is not None and report.request is not None:
        print_progress("repeat this command once the request is submitted")
        return write_draft(options.out, report.request, as_json=options.as_json)
    lines = [*map(move_text, report.moves if options.dry_run else ()), *_loads(report)]
    if report.to_start is not None:
        lines = [f"next: bftkit node run {report.to_start}", "then repeat this command, which moves groups there"]
    elif options.dry_run:
        lines.append("nothing was changed")
    elif wish.get("remove") and cluster.group is None:
        lines.append(f"{wish['remove']} no longer hosts any group: stop it")
    emit({"dry_run": options.dry_run, **msgspec.to_builtins(report)}, "\n".join(lines), as_json=options.as_json)
    return FINE


def inform_standbys(cluster: ClusterLocation, timeout: float) -> None:
    """Tell the machines outside the selected groups that the authorities have changed.

    A failure is only printed, because the reconfiguration itself has succeeded.
    """
    from bftkit.admin.groups.moves import Mover
    from bftkit.admin.groups.turns import GroupTurns
    from bftkit.client.reconfigure import ChangeConditions

    async def inform() -> None:
        turns = GroupTurns(cluster.directory, address=cluster.address, group=cluster.group, progress=print_progress)
        mover = Mover(turns, ChangeConditions(), timeout)
        await mover.survey()
        await mover.inform_standbys()

    try:
        anyio.run(inform)
    except BftkitError as error:
        print_progress(f"cannot inform the machines outside the groups: {error}; run `bftkit cluster rebalance`")


def _loads(report: "MoveReport") -> list[str]:
    held = Counter(name for members in report.members for name in members)
    total = len(report.members)
    return [f"{name}: in {held[name]} of {total} groups, leads {report.leaders.count(name)}" for name in sorted(held)]
