"""`bftkit cluster status` and `explain`: show each replica's state and diagnose why commands are not committing."""

from collections.abc import Sequence
from statistics import median_low
from typing import Any

import anyio
import msgspec
import rich_click as click

from bftkit.admin.organizations.risks import trust_warnings
from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE, UNREACHABLE
from bftkit.cli.options import emit, json_option, print_progress, table, timeout_option, wrapped
from bftkit.client.internals import ClientInternals
from bftkit.client.status.approvals import approvals_in
from bftkit.client.status.causes import Diagnosis, diagnose, grouped, refused_connections, tolerance_in
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.epoch import EpochConfig
from bftkit.protocol.wire.sanitize import printable

SHOWN = ("id", "engine", "epoch", "view", "leader", "height", "applied", "state_root")
"""The columns of the status table."""
COLUMNS = (*SHOWN, "waiting_for", "change", "application_version", "versions", "address", "client_address")
"""The keys that every replica has in JSON output.

The `change` key holds the phase of a pending reconfiguration.
"""
ROOT_DIGITS = 12
"""The number of state root digits shown in the status table."""


@click.command("status")
@cluster_option
@timeout_option
@click.option("--stages", is_flag=True, help="Also show queue depths and wait times for each replica's stages.")
@json_option
def status(cluster: ClusterLocation, timeout: float, stages: bool, as_json: bool) -> int:
    """Show the engine, view, leader, height, state and versions of every replica.

    If the cluster cannot commit, the first line gives the reason and the exit code is 3.
    """
    replicas, config = anyio.run(_status, cluster, timeout)
    approvals = approvals_in(replicas, config) if config else []
    whole, diagnosis = replica_documents(replicas), diagnose(replicas)
    tolerance = tolerance_in(replicas)
    lines = [
        *_table(whole),
        *map(str, approvals),
        *wrapped(tolerance.sentences() if tolerance else ()),
        *_generation_lines(replicas),
        *wrapped(_version_lines(replicas)),
        *refused_connections(replicas),
    ]
    if diagnosis.causes or not diagnosis.can_decide:
        lines.insert(0, diagnosis.summary)
    if stages:
        lines += ["", *_stages_table(whole).splitlines()]
    more = msgspec.to_builtins({"tolerance": tolerance, "approvals": approvals})
    return _report(diagnosis, whole, lines, as_json=as_json, **more)


def _report(
    diagnosis: Diagnosis, replicas: Sequence[dict[str, Any]], lines: Sequence[str], *, as_json: bool, **more: Any
) -> int:
    """Print the result of `status` or `explain`, and return the exit code."""
    document = {"summary": diagnosis.summary, "can_decide": diagnosis.can_decide, **more, "replicas": replicas}
    # Members supply much of this text, and must neither control the terminal nor add lines.
    emit(document, "\n".join(map(printable, lines)), as_json=as_json)
    return FINE if diagnosis.can_decide else UNREACHABLE


def _generation_lines(replicas: Sequence[NodeStatus | SilentNode]) -> list[str]:
    """Return the output lines that show a restored cluster's generation number.

    The median of the reported generations is used, so that no single member controls the result.
    """
    generation = median_low([replica.generation for replica in replicas if isinstance(replica, NodeStatus)] or [0])
    return [f"Generation {generation}: the cluster was restored from a backup."] if generation else []


def _version_lines(replicas: Sequence[NodeStatus | SilentNode]) -> list[str]:
    """Return a line for each application version and bftkit version in use, listing the replicas that run it."""
    answering = [replica for replica in replicas if isinstance(replica, NodeStatus)]
    names = grouped((replica.id, _application_text(replica)) for replica in answering)
    names |= grouped((replica.id, str(replica.versions)) for replica in answering)
    return [f"{', '.join(dict.fromkeys(same))}: {versions}" for versions, same in names.items()]


def _application_text(replica: NodeStatus) -> str:
    text = f"application version {replica.application_version}"
    if replica.has_failed_migration:
        text += ", whose migration has failed and was rolled back (see the node's log)"
    if replica.installed_version > replica.application_version:
        text += f"; version {replica.installed_version} is installed"
    return text


def _stages_table(replicas: Sequence[dict[str, Any]]) -> str:
    """Format each stage's queue depth and its mean wait and processing time per batch of items."""
    rows = []
    for replica in replicas:
        for stage in replica.get("stages") or ():
            lists = max(1, stage["lists"])
            times = ("-" if stage[key] is None else f"{stage[key] / lists:,.0f}" for key in ("waited_us", "worked_us"))
            items = "-" if stage["items"] is None else f"{stage['items']:,}"
            rows.append([replica["id"], stage["name"], f"{stage['depth']:,}", items, *times])
    return table(("id", "stage", "depth", "items", "waits us", "takes us"), rows, keys=2)


def replica_documents(replicas: Sequence[NodeStatus | SilentNode]) -> list[dict[str, Any]]:
    """Convert replica statuses to JSON.

    Every entry has all keys in `COLUMNS`, so scripts can rely on them.
    """
    # Take the address of an unresponsive replica from its peers.
    known = [replica.peer_addresses for replica in replicas if isinstance(replica, NodeStatus)]
    addresses = {name: address for each in known for name, address in each.items()}
    return [
        {**dict.fromkeys(COLUMNS), "address": addresses.get(replica.id)}
        | msgspec.to_builtins(replica, builtin_types=(bytes,))
        for replica in replicas
    ]


def _table(replicas: Sequence[dict[str, Any]]) -> list[str]:
    """Return the lines of the replica status table, followed by notes on errors and pending work."""
    rows, notes = [], []
    for replica in replicas:
        if "error" in replica:
            notes.append(f"{replica['id']}: {replica['error']}")
            continue
        cells = {**replica, "state_root": replica["state_root"][:ROOT_DIGITS]}
        rows.append(["-" if cells[column] is None else printable(str(cells[column])) for column in SHOWN])
        if replica["waiting_for"]:
            notes.append(f"{replica['id']} is waiting for {replica['waiting_for']}")
        if replica["change"]:
            notes.append(f"{replica['id']}, pending reconfiguration: {replica['change']}")
        if replica.get("refused_edit"):
            notes.append(f"{replica['id']}: {replica['refused_edit']}")
        if replica.get("backfill"):
            notes.append(f"{replica['id']}, history: {replica['backfill']}")
    return [*table(SHOWN, rows).splitlines(), *notes]


@click.command("explain")
@cluster_option
@timeout_option
@json_option
def explain(cluster: ClusterLocation, timeout: float, as_json: bool) -> int:
    """Explain why commands are not committing, for the cluster and for each replica.

    The exit code is 3 if the cluster cannot commit.
    """
    statuses, explanations = anyio.run(_explain, cluster, timeout)
    diagnosis = diagnose(statuses)
    whole = [{**replica, "explanation": explanations.get(replica["id"], [])} for replica in replica_documents(statuses)]
    lines = [f"{name}: {' '.join(lines)}" for name, lines in explanations.items()]
    return _report(diagnosis, whole, [diagnosis.summary, *lines, *refused_connections(statuses)], as_json=as_json)


async def _status(cluster: ClusterLocation, timeout: float) -> tuple[list[NodeStatus | SilentNode], EpochConfig | None]:
    async with cluster.client(as_operator=True, sessions=0, open_timeout_s=timeout) as client:
        statuses = await client.admin.status(timeout=timeout)
        if (config := ClientInternals(client).config) is not None:
            print_warnings(config)
        return statuses, config


def print_warnings(config: EpochConfig) -> None:
    """Warn on standard error if the organizations of a group depend on one of them."""
    for line in trust_warnings(config):
        print_progress(printable(line))


async def _explain(
    cluster: ClusterLocation, timeout: float
) -> tuple[list[NodeStatus | SilentNode], dict[str, list[str]]]:
    """Return the replicas' statuses, and each replica's explanation by name."""
    async with cluster.client(as_operator=True, sessions=0, open_timeout_s=timeout) as client:
        statuses = await client.admin.status(timeout=timeout)
        answering = [status.id for status in statuses if isinstance(status, NodeStatus)]
        return statuses, await client.admin.explain(timeout=timeout, expected=answering)
