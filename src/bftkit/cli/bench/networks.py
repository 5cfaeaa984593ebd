"""The options that read `--network`, and place the members and the clients in its regions."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from bftkit.cli.bench.files import reads
from bftkit.cli.bench.options import listed
from bftkit.cli.options import refuse_options
lazy from bftkit.bench.experiment.network import FIVE_REGIONS, Topology
lazy from bftkit.bench.experiment.network_files import Placement, is_table, load_network

NETWORK_OPTIONS = (
    click.option(
        "--delays",
        type=click.Choice(["round-trip", "one-way"]),
        help="What the numbers in a CSV table of --network are, unless its headings say so.",
    ),
    click.option(
        "--member-regions",
        metavar="NAMES",
        callback=listed(click.STRING),
        help="The regions of --network for n0, n1 and so on, in rotation. This list is one placement, not a sweep.",
    ),
    click.option("--client-region", metavar="NAME", help="The region of --network that has the clients."),
)


def named_networks(given: Mapping[str, Any]) -> list[Topology]:
    """Return the networks of `--network`, if any."""
    sources = given["network"]
    if not sources:
        refuse_options(["--member-regions", "--client-region"], "needs --network")
    if not any(map(is_table, sources)):
        refuse_options(["--delays"], "needs --network with a CSV table")
    for source in sources:
        if source != FIVE_REGIONS.name:
            reads(Path(source), "the network")
    placement = Placement(tuple(given["member_regions"]), given["client_region"], tuple(given["leader_region"]))
    return [load_network(source, placement, given["delays"]) for source in sources]
