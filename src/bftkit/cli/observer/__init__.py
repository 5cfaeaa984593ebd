"""`bftkit observer`: create non-voting nodes that follow a cluster and serve clients."""

from pathlib import Path
from typing import Any

import rich_click as click

from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import CommandGroup
from bftkit.cli.options import authority_option, emit, json_option


@click.group(cls=CommandGroup)
def observer() -> None:
    """Create non-voting nodes that follow the cluster and serve clients."""


@observer.command()
@click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))
@cluster_option
@click.option(
    "--seed", "seeds", multiple=True, required=True, metavar="HOST:PORT", help="A member or another observer."
)
@click.option("--seeds-only", is_flag=True, help="Connect only to the seeds.")
@click.option(
    "--address",
    default="",
    metavar="HOST:PORT",
    show_default="a free port of 127.0.0.1",
    help="Address for connections from clients and other observers.",
)
@click.option("--metrics", default="", metavar="HOST:PORT", help="Address for /livez, /readyz and /metrics.")
@authority_option
@json_option
def new(*, directory: Path, cluster: ClusterLocation, as_json: bool, **options: Any) -> None:
    """Create an observer in DIR, named after the directory.

    Start the observer with `bftkit node run DIR`. Its certificate grants read access to all data. The cluster is not
    changed and does not need to be running.
    """
    from bftkit.admin.observers import new_observer

    address, name = new_observer(directory, cluster.directory, **options), directory.absolute().name
    text = f"observer {name} will serve at {address}\nnext: bftkit node run {directory}"
    emit({"name": name, "address": address, "directory": str(directory)}, text, as_json=as_json)
