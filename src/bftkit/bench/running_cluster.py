"""Benchmark a cluster that is already running by connecting to it as a client."""

import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import anyio
import msgspec

from bftkit.bench.experiment.runner import run_load
from bftkit.bench.load.own_commands import TIMEOUT_S
from bftkit.bench.own_load import UserLoad, own_figures
from bftkit.bench.report.summary import all_use_tls, run_figures
from bftkit.bench.results import Run
from bftkit.bench.run import RunPlan, load_config
from bftkit.client.client import Client
from bftkit.client.config import cluster_of
from bftkit.client.status.causes import diagnose
from bftkit.client.status.node_status import NodeStatus
from bftkit.errors import ClientError, ConfigurationError, NotReady

OPEN_S = 10.0
CLEANUP_BATCH = 1_000


class RunningCluster(msgspec.Struct, frozen=True):
    """A running cluster, identified by the arguments for `Client.open`."""

    directory: Path
    address: str = ""
    group: int | None = None
    """The group of a sharded cluster to measure, or None for all groups."""

    @property
    def groups(self) -> int:
        """Number of groups in the cluster."""
        return len(cluster_of(self.directory).groups) or 1

    def _client(self, group: int | None, **options: Any) -> Client:
        return Client.open(self.directory, address=self.address, group=group, **options)

    def look(self) -> tuple[NodeStatus, int]:
        """Return the status of a member in the latest epoch and the group size, without writing to the cluster.

        For a sharded cluster, the status lists the engines of all groups, and the size is that of the largest group.

        Raises:
            NotReady: A group is unreachable or cannot commit.
        """
        groups = range(self.groups) if self.group is None and self.groups > 1 else (self.group,)
        statuses, sizes = zip(*(anyio.run(self._look, group) for group in groups), strict=True)
        return msgspec.structs.replace(statuses[0], engine="+".join(sorted({s.engine for s in statuses}))), max(sizes)

    async def _look(self, group: int | None) -> tuple[NodeStatus, int]:
        async with self._client(group, sessions=0, open_timeout_s=OPEN_S) as client:
            statuses = await client.admin.status()
        diagnosis = diagnose(statuses)
        if not diagnosis.can_decide:
            raise NotReady(diagnosis.summary if group is None else f"group {group}: {diagnosis.summary}")
        answering = [status for status in statuses if isinstance(status, NodeStatus)]
        return max(answering, key=lambda status: status.epoch), len(statuses)

    def require_keys(self, load: UserLoad) -> None:
        """Raise ConfigurationError if a command has no shard key and no group of a sharded cluster was selected."""
        if self.group is None and self.groups > 1 and None in load.owners(load.commands, self.groups):
            raise ConfigurationError(
                "cannot route a command that has no `shard_by` key; select its target group with --group"
            )

    def measure(self, plan: RunPlan, on_event: Callable[[dict[str, Any]], None]) -> Run:
        """Apply a load and return the results.

        Raises:
            NotReady: The cluster stops responding.
            Rejected: The application refuses every command.
        """
        with tempfile.TemporaryDirectory(prefix="bftkit-bench-") as directory:
            config = load_config(plan, str(self.directory), Path(directory), self.group)
            events = run_load(msgspec.structs.replace(config, address=self.address), on_event)
        events["measured"]["other_cpu_share"] = None  # the other processes may be the members themselves
        answering = [status for status in events["measured"]["after"] if "error" not in status]
        settings = {"mode": "cluster", **plan.settings(), "processes": None}
        if self.group is not None:
            settings |= {"groups": 1, "group": self.group}
        # Members report how often they sync, but not whether their storage is a real disk.
        return run_figures(settings | own_figures(plan.load, events), events, tls=all_use_tls(answering), fsync=None)

    def undo(self, load: UserLoad) -> None:
        """Submit the workload's cleanup commands, if it has any.

        Raises:
            ClientError: The cleanup fails in any group.
        """
        if load.afterwards:
            failures: list[ClientError] = []
            for group, commands in load.by_group(load.afterwards, self.groups, self.group).items():
                try:
                    anyio.run(self._undo, group, commands)
                except ClientError as error:
                    failures.append(error)  # still clean up the other groups
            if failures:
                raise failures[0]

    async def _undo(self, group: int | None, commands: Sequence[bytes]) -> None:
        async with self._client(group) as client:
            for first in range(0, len(commands), CLEANUP_BATCH):
                await client.submit_many(commands[first : first + CLEANUP_BATCH], timeout=TIMEOUT_S)
