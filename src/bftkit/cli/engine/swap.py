"""`bftkit engine swap`: change the engine of a running cluster."""

from datetime import datetime
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.options import LARGEST_INTEGER, Number, Pairs, named_values
from bftkit.cli.reconfiguration import EpochChange, changes_the_cluster, swap_text

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.client.reconfigure import ChangeConditions


def _moment(_: click.Context, __: click.Parameter, value: str | None) -> dict[str, Any]:
    """Parse a height, `+N`, or a time with its zone; return it as a field of `ChangeConditions`."""
    if value is None:
        return {}
    number = value.removeprefix("+")
    if number.isascii() and number.isdigit() and 0 < int(number) <= LARGEST_INTEGER // 2:
        return {"after" if value.startswith("+") else "at": int(number)}
    try:
        time = datetime.fromisoformat(value)
    except ValueError:
        time = None
    if time is None or time.tzinfo is None:
        raise click.BadParameter(
            "say a height, such as 1200, or +100 for so many from now, or a time with its zone, as 2030-01-31T12:00Z"
        )
    return {"at": time}


@click.command("swap")
@click.argument("engine")
@click.option(
    "--option", "options", multiple=True, callback=named_values, metavar="NAME=VALUE", help="Of the new engine."
)
@click.option("--at", "moment", callback=_moment, metavar="HEIGHT|+N|TIME", help="End the epoch there.")
@click.option("--allow-downgrade", is_flag=True, help="Also to an engine that does not tolerate Byzantine faults.")
@click.option(
    "--fall-back-after",
    default=0.0,
    type=Number(0),
    metavar="SECONDS",
    help="Return to the present engine if the new one decides nothing for so long.",
)
@changes_the_cluster
def swap_engine(
    engine: str, options: Pairs, moment: dict[str, Any], allow_downgrade: bool, fall_back_after: float
) -> EpochChange:
    """Change the engine of the running cluster to ENGINE, or the options of the present one.

    The change is signed with the operator's key in the cluster's folder. The state, clients and pending commands are
    kept. If several operators must sign, --out writes a request for `engine sign` and `engine submit`.

    The groups of a sharded cluster change in turn, up to the first that fails; those that run ENGINE are skipped.
    """
    from bftkit.admin.operator import next_engine
    from bftkit.client.reconfigure import SwapRequest
    from bftkit.plugins import load_engine

    load_engine(engine)  # A mistyped name is reported before the cluster is dialled.
    request = SwapRequest(engine=engine, options=dict(options), fall_back_after_s=fall_back_after)
    return _Swap(engine, next_engine(request), **moment, allow_downgrade=allow_downgrade)


class _Swap(EpochChange):
    """Another engine, or other options; the report also names the engine before."""

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        import msgspec

        await operator.refresh()
        before = operator.genesis.config.engine
        record = await operator.change(self.next_config, conditions, timeout=timeout)
        return {"from": before, **msgspec.to_builtins(await operator.with_pause(record))}

    def words(self, report: dict[str, Any]) -> str:
        return swap_text(report)
