"""Wait until node processes have joined their cluster, and find out why some do not."""

from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

import anyio
import msgspec

from bftkit.admin.cluster_folder import ClusterFolder
from bftkit.admin.each_group import all_results, by_groups, groups_in, hosted_groups, in_each_group
from bftkit.admin.operator import Operator
from bftkit.admin.processes.cluster import NodeProcess
from bftkit.admin.retirement import removed_folders
from bftkit.client.status.causes import Survey, not_joined
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import ActivityCode, ConfigurationError, NotReady
from bftkit.host.config.loader import load_node_config
from bftkit.plugins import load_engines

START_TIMEOUT_S = 20.0
"""How long the nodes have in all; it begins again whenever one of them makes progress with its log or a snapshot."""
JOIN_TIMEOUT_S = 5.0
"""How long they have once each of them answers, or has logged a refusal."""
HEARD_S = 5.0
"""How long the members must hear a node that the client does not reach, as behind NAT, until it counts as joined."""
POLL_S = 0.1


class Joining(msgspec.Struct, kw_only=True):
    """What has become of some node processes, by the names of their folders."""

    answering: set[str] = set()
    """Those that reply to a client."""
    not_joined: dict[str, str] = {}
    """Why nodes take no part; without those in `removed`."""
    learners: list[str] = []
    """The nodes that have joined as learners; no client can read from them."""
    progress: dict[str, tuple[ActivityCode, int]] = {}
    """How far the nodes are that work on their state."""
    removed: list[str] = []
    """The nodes that the cluster has removed."""
    problems: list[str] = []
    """What could not be written to the cluster's folder."""


async def wait_until_joined(cluster: Path, nodes: Sequence[NodeProcess]) -> Joining:
    """Wait until all nodes that still run are ready, or the time is over; `cluster` has a client's files.

    The members may have changed by a command elsewhere. The folder then gets the new epochs, and the folders of removed
    members are retired. A machine of a sharded cluster has joined when it has in all its groups.
    """
    groups = groups_in(cluster)
    if not groups:
        return await _wait_in(None, cluster, nodes, [node.name for node in nodes])
    expected: dict[int, list[str]] = {group: [] for group in groups}
    for node in nodes:
        with suppress(ConfigurationError):  # the node ends with this error, which is then reported
            for group in hosted_groups(load_node_config(node.folder, load_engines())):
                expected.setdefault(group, []).append(node.name)
    results = await in_each_group(groups, lambda group: _wait_in(group, cluster, nodes, expected[group]))
    outcomes = all_results(results)
    whole = Joining(problems=[problem for each in outcomes.values() for problem in each.problems])
    whole.answering = {name for each in outcomes.values() for name in each.answering}
    for name in (node.name for node in nodes):
        if reasons := [(group, each.not_joined[name]) for group, each in outcomes.items() if name in each.not_joined]:
            whole.not_joined[name] = "; ".join(by_groups(reasons))
    return whole


async def _wait_in(
    group: int | None, cluster: Path, nodes: Sequence[NodeProcess], expected: Collection[str]
) -> Joining:
    """Wait in one group; `expected` are the nodes that count as its members until it answers."""
    outcome = Joining(not_joined=dict.fromkeys(expected, "it does not answer"))
    newest: Operator | None = None
    heard_since: dict[str, float] = {}
    with anyio.move_on_after(START_TIMEOUT_S) as scope:
        while any(node.is_running for node in nodes):
            answering: set[str] = set()
            progress = outcome.progress
            try:
                async with Operator.open(cluster, timeout=2.0, group=group) as operator:
                    await operator.refresh()
                    newest, (outcome, answering, heard) = operator, await _ask(cluster, operator, nodes)
                now = anyio.current_time()
                heard_since = {name: heard_since.get(name, now) for name in heard}
                for name in [name for name, since in heard_since.items() if now - since >= HEARD_S]:
                    outcome.not_joined.pop(name, None)
            except NotReady as error:
                outcome.not_joined = dict.fromkeys(outcome.not_joined, str(error))
            waited_for = [node for node in nodes if node.is_running and node.name in outcome.not_joined]
            if not waited_for:
                break
            if outcome.progress.items() - progress.items():
                scope.deadline = anyio.current_time() + START_TIMEOUT_S
            elif not outcome.progress and all(
                node.name in answering or node.has_logged("peer_refused") for node in waited_for
            ):
                scope.deadline = min(scope.deadline, anyio.current_time() + JOIN_TIMEOUT_S)
            await anyio.sleep(POLL_S)
    for node in nodes:
        if not node.is_running and node.name not in outcome.removed:
            outcome.not_joined[node.name] = node.how_it_ended().removeprefix(f"{node.name} ").partition("\n")[0]
    if newest is not None and newest.links:
        folder = ClusterFolder(cluster)
        folder.update_if_possible(newest)
        outcome.problems = folder.problems
    return outcome


async def _ask(cluster: Path, operator: Operator, nodes: Sequence[NodeProcess]) -> tuple[Joining, set[str], set[str]]:
    """Return what the members report about the nodes, those that answer, and those that only members hear."""
    statuses, names = await operator.status(), [node.name for node in nodes]
    if operator.first.groups:  # a machine that is not in this group may be in others
        names, removed = [each.name for each in operator.genesis.config.membership().replicas if each.name in names], []
    else:
        removed = [folder.name for folder in removed_folders(cluster, operator.configs) if folder.name in names]
    answering = {status.id for status in statuses if isinstance(status, NodeStatus)}.intersection(names)
    reasons, members = not_joined(statuses), {status.id for status in statuses}
    config, running = operator.genesis.config, [status for status in statuses if isinstance(status, NodeStatus)]
    # Clients do not connect to learners, so only the members can say how they are.
    for name in sorted(set(names) - members):
        if all(learner.name != name for learner in config.learners):
            reasons[name] = f"it is no member of epoch {config.epoch}"
        elif all(name not in status.peers for status in running):
            links = [(status.id, status.unconnected[name]) for status in running if name in status.unconnected]
            reasons[name] = (
                f"{links[0][0]} to {name}: {links[0][1].reason}" if links else "no member is connected to it"
            )
        elif any(status.change for status in running):
            reasons[name] = "it is still a learner"
    heard = Survey(statuses).heard
    for name in heard:  # it may have begun to listen just after the client dialled it, so wait for `HEARD_S`
        reasons.setdefault(name, "members hear it, but it does not answer a client")
    activities = {status.id: status.activity for status in running if status.activity is not None}
    reasons = {name: activity.text for name, activity in activities.items()} | reasons
    progress = {name: (one.code, one.done) for name, one in activities.items() if one.done is not None}
    apart = {name: reasons[name] for name in names if name in reasons and name not in removed}
    learners = [learner.name for learner in config.learners if learner.name in names and learner.name not in apart]
    outcome = Joining(answering=answering, not_joined=apart, learners=learners, progress=progress, removed=removed)
    return outcome, answering, heard
