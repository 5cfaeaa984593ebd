"""`bftkit cluster status` and `explain`: show each replica's state and diagnose why commands are not committing."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Any

import anyio
import msgspec
import rich_click as click

from bftkit.admin.each_group import by_groups, groups_in, through_machine
from bftkit.admin.organizations.risks import trust_warnings
from bftkit.cli.cluster.location import ClusterLocation, cluster_option
from bftkit.cli.main import FINE, UNREACHABLE
from bftkit.cli.options import emit, json_option, print_progress, table, timeout_option, wrapped
from bftkit.client.config import client_parts
from bftkit.client.internals import ClientInternals
from bftkit.client.status.causes import Diagnosis, diagnose, grouped, refused_connections, tolerance_in
from bftkit.client.status.group_overview import GroupRow, group_row, machine_rows, overall
from bftkit.client.status.node_status import NodeStatus, SilentNode
from bftkit.core.epoch import EpochConfig
from bftkit.errors import BftkitError, NotReady
from bftkit.protocol.wire.sanitize import printable

SHOWN = ("id", "engine", "epoch", "view", "leader", "height", "applied", "state_root")
"""The columns of the status table."""
COLUMNS = (*SHOWN, "waiting_for", "change", "application_version", "versions", "address", "client_address")
"""The keys that every replica has in JSON output.

The `change` key holds the phase of a pending reconfiguration.
"""
ROOT_DIGITS = 12
"""The number of state root digits shown in the status table."""

_Answers = tuple[list[NodeStatus | SilentNode], dict[str, list[str]]]
"""The statuses of a group's replicas, paired with each replica's explanation lines by replica name."""


@click.command("status")
@cluster_option
@timeout_option
@click.option("--stages", is_flag=True, help="Also show queue depths and wait times for each replica's stages.")
@json_option
def status(cluster: ClusterLocation, timeout: float, stages: bool, as_json: bool) -> int:
    """Show the engine, view, leader, height, state and versions of every replica.

    If the cluster cannot commit, the first line gives the reason and the exit code is 3. For a sharded cluster, the
    output has a line per group and machine, and the exit code is 3 if any group cannot commit. Use --group to see the
    replicas of one group.
    """
    if cluster.group is None and groups_in(cluster.directory):
        if stages:
            raise click.UsageError("in a sharded cluster, --stages needs --group")
        return _report_groups(cluster, timeout, explains=False, as_json=as_json)
    replicas, _ = anyio.run(_status, cluster, timeout)
    whole, diagnosis = replica_documents(replicas), diagnose(replicas)
    tolerance = tolerance_in(replicas)
    lines = [
        *_table(whole),
        *wrapped(tolerance.sentences() if tolerance else ()),
        *_generation_lines(replicas),
        *wrapped(_version_lines(replicas)),
        *refused_connections(replicas),
    ]
    if diagnosis.causes or not diagnosis.can_decide:
        lines.insert(0, diagnosis.summary)
    if stages:
        lines += ["", *_stages_table(whole).splitlines()]
    return _report(diagnosis, whole, lines, as_json=as_json, tolerance=msgspec.to_builtins(tolerance))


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
    names = grouped((replica.id, f"application version {replica.application_version}") for replica in answering)
    names |= grouped((replica.id, str(replica.versions)) for replica in answering)
    return [f"{', '.join(dict.fromkeys(same))}: {versions}" for versions, same in names.items()]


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
        {**dict.fromkeys(COLUMNS), "address": addresses.get(replica.id), **msgspec.to_builtins(replica)}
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
        if replica.get("backfill"):
            notes.append(f"{replica['id']}, history: {replica['backfill']}")
    return [*table(SHOWN, rows).splitlines(), *notes]


@click.command("explain")
@cluster_option
@timeout_option
@json_option
def explain(cluster: ClusterLocation, timeout: float, as_json: bool) -> int:
    """Explain why commands are not committing, for the cluster and for each replica.

    The exit code is 3 if any group cannot commit. In a sharded cluster, replicas of healthy, idle groups are omitted.
    """
    if cluster.group is None and groups_in(cluster.directory):
        return _report_groups(cluster, timeout, explains=True, as_json=as_json)
    statuses, explanations = anyio.run(_explain, cluster, timeout)
    diagnosis = diagnose(statuses)
    whole = _explained((statuses, explanations))
    lines = [f"{name}: {' '.join(lines)}" for name, lines in explanations.items()]
    return _report(diagnosis, whole, [diagnosis.summary, *lines, *refused_connections(statuses)], as_json=as_json)


def _explained(answers: _Answers) -> list[dict[str, Any]]:
    return [{**replica, "explanation": answers[1].get(replica["id"], [])} for replica in replica_documents(answers[0])]


def _report_groups(cluster: ClusterLocation, timeout: float, *, explains: bool, as_json: bool) -> int:
    """Print the result of `status` or `explain` for all groups, and return the exit code."""
    rows, answers = anyio.run(_ask_groups, cluster, _explain if explains else _status, timeout)
    can_decide, machines = all(row.can_decide for row in rows), machine_rows(rows)
    notes, groups, every = [], [], []
    for row, (statuses, explanations) in zip(rows, answers, strict=True):
        replicas = _explained((statuses, explanations)) if explains else replica_documents(statuses)
        groups.append({**msgspec.to_builtins(row), "replicas": replicas})
        every += [replica | {"group": row.group} for replica in replicas]
        is_notable = row.health != "healthy" or any(replica["change"] for replica in replicas)
        texts = [row.summary] if is_notable or explains else []
        if not explains and (silent := [name for name in row.members if name not in row.answering]) and is_notable:
            texts = [f"{name} does not answer" for name in silent]  # the reasons name ports, and would fill the screen
        if is_notable or any(replica["waiting_for"] for replica in replicas):
            texts += [f"{name}: {' '.join(lines)}" for name, lines in explanations.items()]
        notes += [(row.group, printable(text)) for text in (*texts, *refused_connections(statuses))]
    lines = [overall(rows), *wrapped(by_groups(notes))]
    if not explains:
        lines += ["Run `bftkit cluster explain` for details."] if notes else []
        trust = [(row.group, printable(line)) for row in rows if row.tolerance for line in row.tolerance.sentences()]
        lines += wrapped(by_groups(trust))
        lines += ["", _rows_table(rows, "group", "health", "engine", "epoch", "leader", "height", "members")]
        counts = [[each.id, *(str(len(part)) for part in (each.groups, each.answers, each.leads))] for each in machines]
        lines += ["", table(("machine", "groups", "answers in", "leads"), counts)]
        lines += _generation_lines([each for statuses, _ in answers for each in statuses])
        lines += wrapped(map(printable, _version_lines([each for statuses, _ in answers for each in statuses])))
    document = {"summary": overall(rows), "can_decide": can_decide, "groups": groups, "machines": machines}
    emit(msgspec.to_builtins(document | {"replicas": every}), "\n".join(lines), as_json=as_json)
    return FINE if can_decide else UNREACHABLE


def _rows_table(rows: Sequence[GroupRow], *columns: str) -> str:
    cells = [
        msgspec.structs.asdict(row)
        | {"health": row.health.replace("_", " "), "members": " ".join(row.members)}
        | ({"leader": "rotates"} if row.leaders_rotate and row.can_decide else {})
        for row in rows
    ]
    return table(columns, [["-" if row[key] is None else printable(str(row[key])) for key in columns] for row in cells])


async def _ask_groups(
    cluster: ClusterLocation, ask: Callable[[ClusterLocation, float], Awaitable[_Answers]], timeout: float
) -> tuple[list[GroupRow], list[_Answers]]:
    """Query all groups concurrently.

    For an unreachable group, report its last known members as silent.
    """
    results = await through_machine(
        cluster.address,
        groups_in(cluster.directory),
        lambda group, address: ask(replace(cluster, group=group, address=address), timeout),
    )
    answers: list[_Answers] = []
    for group, result in results.items():
        if isinstance(result, NotReady):
            settings = client_parts(cluster.directory, group=group)["settings"]
            members = (settings.links[-1] if settings.links else settings.genesis).config.members
            answers.append(([SilentNode(member.name, str(result)) for member in members], {}))
        elif isinstance(result, BftkitError):
            raise result
        else:
            answers.append(result)
    return [group_row(group, statuses) for group, (statuses, _) in enumerate(answers)], answers


async def _status(cluster: ClusterLocation, timeout: float) -> _Answers:
    async with cluster.client(as_operator=True, sessions=0, open_timeout_s=timeout) as client:
        statuses = await client.admin.status(timeout=timeout)
        if (config := ClientInternals(client).config) is not None:
            print_warnings(config)
        return statuses, {}


def print_warnings(config: EpochConfig) -> None:
    """Warn on standard error if the organizations of a group depend on one of them."""
    for line in trust_warnings(config):
        print_progress(printable(line if config.first_turn is msgspec.UNSET else f"group {config.group}: {line}"))


async def _explain(cluster: ClusterLocation, timeout: float) -> _Answers:
    async with cluster.client(as_operator=True, sessions=0, open_timeout_s=timeout) as client:
        statuses = await client.admin.status(timeout=timeout)
        answering = [status.id for status in statuses if isinstance(status, NodeStatus)]
        return statuses, await client.admin.explain(timeout=timeout, expected=answering)
