"""`bftkit cluster new` and `kubernetes`: write the files for deploying a cluster on machines or in pods."""

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import anyio
import rich_click as click

from bftkit.cli.options import (
    Decorator,
    add_options,
    emit,
    genesis_argument_option,
    json_option,
    named_values,
    print_progress,
    refuse_options,
    table,
    timeout_option,
)
from bftkit.cli.signals import ends_on_signals
from bftkit.errors import HandshakeRefused, NotReady

if TYPE_CHECKING:
    from bftkit.host.config.loader import GenesisConfig

F = TypeVar("F", bound=Callable[..., Any])


member_option: Decorator = click.option(
    "--member",
    "members",
    multiple=True,
    metavar="NAME=HOST[:PORT]",
    help="A member and its peer address (default port: 27100). Clients use the next port. May be repeated.",
)


def genesis_options(function: F) -> F:
    """Add the options that describe a genesis regardless of who owns the members."""
    options = (
        click.option("--engine", default="pbft", show_default=True, help="The consensus engine; see `engine list`."),
        click.option(
            "--application",
            default="",
            help="The state machine, as package.module:Class. If omitted, nodes accept any application, and `up` and "
            "`node run` use a key-value store.",
        ),
        genesis_argument_option,
        click.option(
            "--initial-state",
            type=click.Path(path_type=Path, exists=True, dir_okay=False),
            help="Start with the data in this JSON Lines file; see `snapshot export`.",
        ),
        click.option(
            "--application-governs",
            is_flag=True,
            help="Let the application change the members and the engine, without an operator's key.",
        ),
    )
    return add_options(function, options)


def new_cluster_options(function: F) -> F:
    """Add the options shared by `cluster new` and `testnet new`.

    The parameter names match the fields of `NewCluster`.
    """
    options = (
        click.argument("directory", type=click.Path(path_type=Path)),
        genesis_options,
        click.option(
            "--failure-domain",
            "failure_domains",
            multiple=True,
            metavar="NAME=DOMAIN",
            callback=lambda context, parameter, values: dict(named_values(context, parameter, values)),
            help="A machine's rack or zone. `doctor` warns if too many members share one.",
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


def print_cluster(directory: Path, genesis: "GenesisConfig", following: str, *, as_json: bool) -> None:
    """Print the members of a new cluster and the suggested next step."""
    cluster, members = genesis.cluster, genesis.members
    replicas = [
        {"id": member.name, "peer_address": member.peer_address, "client_address": member.client_address}
        for member in members
    ]
    text = f"{directory}: {cluster.engine}, {', '.join(member.name for member in members)}\nnext: {following}"
    emit({"directory": str(directory), "engine": cluster.engine, "replicas": replicas}, text, as_json=as_json)


@click.command("new")
@member_option
@click.option("--id", "cluster_id", default="", help="Name of the cluster.", show_default="name of DIRECTORY")
@click.option(
    "--kubernetes",
    "in_pods",
    is_flag=True,
    help="Also write a Helm chart with values and secrets. Each --member is then just a NAME (default: n0 to n3).",
)
@click.option("--namespace", default="", help="Namespace for --kubernetes.", show_default="the cluster's name")
@new_cluster_options
@ends_on_signals()
def new(
    *,
    directory: Path,
    members: tuple[str, ...],
    cluster_id: str,
    in_pods: bool,
    namespace: str,
    as_json: bool,
    **settings: Any,
) -> None:
    """Create a cluster in DIRECTORY.

    This writes a directory for each machine, the operator's files, and deployment instructions.
    """
    from bftkit.admin.deploy import PAGE_FILE
    from bftkit.admin.testnet import NewCluster, parse_members, write_testnet
    from bftkit.core.membership import name_problem

    name = directory.resolve().name.lower()
    cluster_id = cluster_id or ("cluster" if name_problem(name) else name)
    cluster = NewCluster(machines={} if in_pods else parse_members(members), cluster_id=cluster_id, **settings)
    if in_pods:
        from bftkit.admin.kubernetes import new_on_kubernetes

        genesis = new_on_kubernetes(directory, cluster, members, namespace or cluster_id, print_progress)
    elif namespace or not members:
        raise click.UsageError("--namespace needs --kubernetes" if namespace else "Missing option '--member'.")
    else:
        genesis = write_testnet(directory, cluster, print_progress)
    print_cluster(directory, genesis, f"follow {directory / PAGE_FILE}", as_json=as_json)


@click.command("kubernetes")
@click.argument("directory", type=click.Path(path_type=Path, exists=True, file_okay=False))
@click.option("--offline", is_flag=True, help="Do not contact the members, for example before their first start.")
@timeout_option
@json_option
def kubernetes(directory: Path, offline: bool, timeout: float, as_json: bool) -> None:
    """Regenerate the Helm chart, values and secrets after changing members, keys or tokens in DIRECTORY.

    Members that respond are recorded as having run. With the new secrets, they refuse to start on an empty volume.
    If the engine in the genesis.toml of DIRECTORY has been edited, this also requests the hot swap.
    """
    from bftkit.admin.kubernetes import KUBERNETES_DIR, record_running, swap_if_edited, write_chart_files
    from bftkit.admin.node_dir import has_run

    if offline:
        refuse_options(("--timeout",), "does not apply with --offline")
    try:
        if not offline:
            anyio.run(record_running, directory, timeout)
            if outcome := anyio.run(swap_if_edited, directory, timeout):
                print_progress(outcome)
    except (NotReady, HandshakeRefused) as error:
        error.add_note("--offline writes the files without asking the members")
        raise
    values = write_chart_files(directory)
    started = [name for name in values["members"].values() if has_run(directory / name)]
    rows = [(f"{pod}-0", name, "has run" if name in started else "new") for pod, name in values["members"].items()]
    rows += [(f"{pod}-0", name, "observer") for pod, name in values["observers"].items()]
    following = f"next: apply the secrets in {directory / KUBERNETES_DIR}, and upgrade the release with its values"
    emit(values | {"have_run": started}, f"{table(('pod', 'node', 'state'), rows)}\n{following}", as_json=as_json)
