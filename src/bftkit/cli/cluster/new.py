"""`bftkit cluster new`: create the files of a new cluster for several machines."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import rich_click as click

from bftkit.cli.options import add_options, emit, genesis_argument_option, json_option

if TYPE_CHECKING:
    from bftkit.admin.testnet import NewCluster

F = TypeVar("F", bound=Callable[..., Any])


def new_cluster_options(function: F) -> F:
    """Add the options that `cluster new` and `testnet new` share; they are named like the fields of `NewCluster`."""
    options = (
        click.argument("directory", type=click.Path(path_type=Path)),
        click.option("--engine", default="pbft", show_default=True, help="The consensus engine; see `engine list`."),
        click.option(
            "--application",
            default="",
            help="The state machine, as package.module:Class. Without it, nodes take any, and `up` and `node run` run "
            "a key-value store.",
        ),
        click.option(
            "--groups",
            default=1,
            show_default=True,
            type=click.IntRange(1),
            help="Number of groups that share the keys. It never changes.",
        ),
        click.option(
            "--replication",
            default=0,
            show_default="all machines",
            type=click.IntRange(0),
            help="Members of each group.",
        ),
        click.option(
            "--failure-domain",
            "failure_domains",
            multiple=True,
            metavar="NAME=DOMAIN",
            callback=lambda context, parameter, values: dict(value.partition("=")[::2] for value in values),
            help="The rack or zone of a machine. The members of a group are in as many as possible.",
        ),
        genesis_argument_option,
        click.option(
            "--application-governs",
            is_flag=True,
            help="Let the application change the members and the engine, without an operator's key.",
        ),
        click.option(
            "--operators",
            default=1,
            show_default=True,
            type=click.IntRange(0, 100),
            help="Number of operators, who may reconfigure the cluster.",
        ),
        click.option(
            "--threshold",
            default=0,
            type=click.IntRange(0, 100),
            help="Number of operators who must sign a reconfiguration.",
            show_default="all",
        ),
        json_option,
    )
    return add_options(function, options)


def write_cluster(directory: Path, cluster: "NewCluster", following: str, *, as_json: bool) -> None:
    """Write a new cluster, and print its members and the next step."""
    from bftkit.admin.testnet import write_testnet

    members = write_testnet(directory, cluster).members
    replicas = [
        {"id": member.name, "peer_address": member.peer_address, "client_address": member.client_address}
        for member in members
    ]
    text = f"{directory}: {cluster.engine}, {', '.join(member.name for member in members)}\nnext: {following}"
    emit({"directory": str(directory), "engine": cluster.engine, "replicas": replicas}, text, as_json=as_json)


@click.command("new")
@click.option(
    "--member",
    "members",
    multiple=True,
    required=True,
    metavar="NAME=HOST[:PORT]",
    help="A member, and where the others reach it; once for each. Clients use the next port. The default is 27100.",
)
@click.option("--id", "cluster_id", default="", help="Name of the cluster.", show_default="that of DIRECTORY")
@new_cluster_options
def new(directory: Path, members: tuple[str, ...], cluster_id: str, as_json: bool, **settings: Any) -> None:
    """Write a folder for each machine into DIRECTORY, the operator's files, and a page that says what to copy where."""
    from bftkit.admin.deploy import PAGE_FILE
    from bftkit.admin.testnet import NewCluster, parse_members
    from bftkit.core.membership import name_problem

    name = directory.resolve().name.lower()
    cluster_id = cluster_id or ("cluster" if name_problem(name) else name)
    cluster = NewCluster(machines=parse_members(members), cluster_id=cluster_id, **settings)
    write_cluster(directory, cluster, f"follow {directory / PAGE_FILE}", as_json=as_json)
