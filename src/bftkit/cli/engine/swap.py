"""`bftkit engine swap`: hot-swap the engine of a running cluster."""

from datetime import datetime
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.options import LARGEST_INTEGER, Pairs, named_values
from bftkit.cli.reconfiguration import EpochChange, reconfiguration_command, swap_text

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator
    from bftkit.client.reconfigure import ChangeConditions


def _moment(_: click.Context, __: click.Parameter, value: str | None) -> dict[str, Any]:
    """Parse the `--at` option into keyword arguments for `ChangeConditions`.

    The value is a height, an offset `+N`, or a time with a time zone.
    """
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
            f"expected a height (1200), an offset (+100) or a time with a zone (2030-01-31T12:00Z), got {value!r}"
        )
    return {"at": time}


@click.command("swap")
@click.argument("engine")
@click.option(
    "--option",
    "options",
    multiple=True,
    callback=named_values,
    metavar="NAME=VALUE",
    help="Set an option of the new engine.",
)
@click.option("--at", "moment", callback=_moment, metavar="HEIGHT|+N|TIME", help="When to end the current epoch.")
@click.option("--allow-downgrade", is_flag=True, help="Allow an engine that does not tolerate Byzantine faults.")
@reconfiguration_command
def swap_engine(engine: str, options: Pairs, moment: dict[str, Any], allow_downgrade: bool) -> EpochChange:
    """Hot-swap the running cluster to ENGINE, or change the current engine's options.

    State, clients and pending commands are preserved. The request is signed with the operator key in the cluster
    directory. If several operators must sign, each runs the same command, and the members collect the signatures.
    """
    from bftkit.admin.operator import next_engine
    from bftkit.client.reconfigure import SwapRequest
    from bftkit.plugins import load_engine

    load_engine(engine)  # Report a mistyped name before connecting.
    request = SwapRequest(engine=engine, options=dict(options))
    return _Swap(engine, next_engine(request), **moment, allow_downgrade=allow_downgrade)


class _Swap(EpochChange):
    """A reconfiguration that swaps the engine or changes the engine's options."""

    async def make(self, operator: "Operator", conditions: "ChangeConditions", timeout: float) -> dict[str, Any]:
        import msgspec

        record = await operator.change(self.next_config, conditions, timeout=timeout)
        before = operator.configs[record.epoch - 1].engine
        return {"from": before, **msgspec.to_builtins(await operator.with_pause(record))}

    def words(self, report: dict[str, Any]) -> str:
        return swap_text(report)
