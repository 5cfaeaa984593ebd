"""Wait for node processes to join their cluster, and diagnose the nodes that fail to join."""

from collections.abc import Sequence
from pathlib import Path

import anyio
import msgspec

from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.operator import Operator
from bftkit.admin.processes.cluster import NodeProcess
from bftkit.admin.retirement import removed_dirs
from bftkit.client.status.causes import Survey, not_joined
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import ActivityCode, NotReady

START_TIMEOUT_S = 20.0
"""The overall startup timeout, which is reset whenever a node makes progress with its log or a snapshot."""
JOIN_TIMEOUT_S = 5.0
"""How much longer nodes may take to join once every node has responded or logged a refused connection."""
HEARD_S = 5.0
"""How long members must keep hearing from a node that the client cannot reach before the node counts as joined.

This applies to nodes behind NAT, for example.
"""
POLL_S = 0.1


class Joining(msgspec.Struct, kw_only=True):
    """The startup outcome of node processes, identified by their directory names."""

    answering: set[str] = set()
    """The nodes that respond to a client."""
    not_joined: dict[str, str] = {}
    """The reason why each node has not joined, excluding the nodes in `removed`."""
    learners: list[str] = []
    """The nodes that have joined as learners and therefore do not serve reads."""
    progress: dict[str, tuple[ActivityCode, int]] = {}
    """The activity and progress of each node that is still recovering its state."""
    removed: list[str] = []
    """The nodes that the cluster has removed."""
    problems: list[str] = []
    """Errors from updating the cluster directory."""
    engine: str = ""
    """The engine that the cluster runs, or an empty string if it did not respond."""


async def wait_until_joined(cluster: Path, nodes: Sequence[NodeProcess]) -> Joining:
    """Wait until all running nodes are ready or the timeout expires.

    `cluster` must contain client files. If the membership was changed from elsewhere, this saves the new epochs in
    `cluster` and retires the directories of removed members.
    """
    outcome = Joining(not_joined={node.name: "it does not answer" for node in nodes})
    newest: Operator | None = None
    heard_since: dict[str, float] = {}
    with anyio.move_on_after(START_TIMEOUT_S) as scope:
        while any(node.is_running for node in nodes):
            answering: set[str] = set()
            progress = outcome.progress
            try:
                async with Operator.open(cluster, timeout=2.0) as operator:
                    await operator.refresh()
                    newest, (outcome, heard) = operator, await _ask(cluster, operator, nodes)
                answering, now = outcome.answering, anyio.current_time()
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
            outcome.not_joined[node.name] = node.exit_summary().removeprefix(f"{node.name} ").partition("\n")[0]
    outcome.engine = "" if newest is None else newest.genesis.config.engine
    if newest is not None and newest.links:
        directory = ClusterDirectory(cluster)
        directory.update_if_possible(newest)
        outcome.problems = directory.problems
    return outcome


async def _ask(cluster: Path, operator: Operator, nodes: Sequence[NodeProcess]) -> tuple[Joining, set[str]]:
    """Return the nodes' join status, and the nodes that only other members can reach."""
    statuses, names = await operator.status(), [node.name for node in nodes]
    removed = [directory.name for directory in removed_dirs(cluster, operator.configs) if directory.name in names]
    answering = {status.id for status in statuses if isinstance(status, NodeStatus)}.intersection(names)
    reasons, members = not_joined(statuses), {status.id for status in statuses}
    config, running = operator.genesis.config, [status for status in statuses if isinstance(status, NodeStatus)]
    # Clients do not connect to learners, so only the members can report their status.
    for name in sorted(set(names) - members):
        if all(learner.name != name for learner in config.learners):
            reasons[name] = f"it is not a member of epoch {config.epoch}"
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
    return Joining(answering=answering, not_joined=apart, learners=learners, progress=progress, removed=removed), heard
