"""`bftkit cluster limits`: show the limits of a running cluster."""

from typing import TYPE_CHECKING

import msgspec
import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.options import json_option, timeout_option
from bftkit.cli.reconfiguration import Printed, run_as_operator

if TYPE_CHECKING:
    from bftkit.admin.operator import Operator


@click.command("limits")
@cluster_option
@timeout_option
@json_option
def show_limits(cluster: ClusterLocation, timeout: float, as_json: bool) -> None:
    """Show the limits that are in effect.

    They differ from those in genesis.toml after `raise-limits`.
    """
    run_as_operator(cluster, _limits, as_json=as_json, open_timeout=timeout)


async def _limits(operator: "Operator") -> Printed:
    await operator.refresh()
    limits = msgspec.structs.asdict(operator.configs[-1].limits)
    return {"limits": limits}, "\n".join(f"{name}={value}" for name, value in sorted(limits.items()))
