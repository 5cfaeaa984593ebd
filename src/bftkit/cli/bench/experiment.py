"""The options for networks and faults, which `bench run` and `bench simulate` share."""

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any

import rich_click as click

from bftkit.cli.bench.options import MAX_REPLICAS
from bftkit.cli.options import Number

if TYPE_CHECKING:
    from bftkit.bench.experiment.network import Topology

EXPERIMENT_OPTIONS = ("--network", "--regions", "--link-ms", "--link-mbit", "--fault")


def experiment_options(command: Callable[..., int]) -> Callable[..., int]:
    """Add the network and fault options to a command.

    The command receives a `Topology` or None as `network`, and a tuple of `TimedFault` objects as `faults`.
    """

    @click.option("--network", metavar="FILE", help="A TOML file of regions and links, or the built-in `five-regions`.")
    @click.option(
        "--regions",
        type=click.IntRange(1, MAX_REPLICAS),
        help="Place the members in this many regions, --link-ms apart, and the clients in the first.",
    )
    @click.option(
        "--link-ms",
        type=Number(0),
        help="One-way delay between regions; without --regions, on every link, including client links.",
    )
    @click.option("--link-mbit", type=Number(0), help="Bandwidth of each link and direction, in Mbit/s.")
    @click.option(
        "--fault",
        "faults",
        metavar="KIND:TARGET@SECOND",
        multiple=True,
        help="Inject a fault or hot swap (repeatable): kill:leader@20, restart:n0@30, stop:follower@5-10, "
        "partition:n0+n1@5-10, slow:n2:300@5, engine:raft@8; simulator only: byzantine:n0:silent@5.",
    )
    @wraps(command)
    def described(*, faults: tuple[str, ...], **others: Any) -> int:
        from bftkit.bench.experiment.faults import parse_fault

        network = _network(*(others.pop(name) for name in ("network", "regions", "link_ms", "link_mbit")))
        return command(network=network, faults=tuple(map(parse_fault, faults)), **others)

    return described


def _network(source: str | None, regions: int | None, link_ms: float | None, mbit: float | None) -> "Topology | None":
    from bftkit.bench.experiment.network import even_network, load_network

    if (regions, link_ms, mbit) == (None, None, None):
        return None if source is None else load_network(source)
    if source is not None:
        raise click.UsageError("--network cannot be combined with --regions, --link-ms or --link-mbit")
    if regions is not None and link_ms is None:
        raise click.UsageError("--regions needs --link-ms; for real distances use --network five-regions")
    return even_network(regions or 1, link_ms or 0.0, mbit or 0.0)
