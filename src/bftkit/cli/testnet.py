"""`bftkit testnet`: create the files for a new cluster on this machine."""

from pathlib import Path
from typing import Any

import rich_click as click

from bftkit.cli.cluster.new import new_cluster_options, print_cluster
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import print_progress
from bftkit.cli.signals import ends_on_signals


@click.group(cls=CommandGroup)
def testnet() -> None:
    """Create the files for a new cluster on this machine."""


@testnet.command("new")
@click.option("--replicas", default=4, show_default=True, type=click.IntRange(1, 100), help="Number of nodes.")
@click.option(
    "--base-port",
    default=None,
    type=click.IntRange(0, 65535),
    help="First port, or 0 for any free ports. Defaults to 27100 unless those ports are in use.",
)
@click.option("--id", "cluster_id", default="testnet", show_default=True, help="Name of the cluster.")
@new_cluster_options
@ends_on_signals()
def new(directory: Path, base_port: int | None, as_json: bool, **settings: Any) -> None:
    """Write the keys, certificates and configuration files for a new local cluster into DIRECTORY."""
    from bftkit.admin.testnet import NewCluster, usual_base_port, write_testnet

    cluster = NewCluster(
        base_port=usual_base_port(settings["replicas"]) if base_port is None else base_port, **settings
    )
    genesis = write_testnet(directory, cluster, print_progress)
    print_cluster(directory, genesis, f"bftkit up {directory}", as_json=as_json)
