"""Measure a cluster that is running already, as one more of its clients."""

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
UNDONE_TOGETHER = 1_000


class RunningCluster(msgspec.Struct, frozen=True):
    """How a client reaches the cluster: the arguments of `Client.open`."""

    folder: Path
    address: str = ""
    group: int | None = None
    """The only group of a sharded cluster to measure; None: all."""

    @property
    def groups(self) -> int:
        """The number of the cluster's groups."""
        return len(cluster_of(self.folder).groups) or 1

    def _client(self, group: int | None, **options: Any) -> Client:
        return Client.open(self.folder, address=self.address, group=group, **options)

    def look(self) -> tuple[NodeStatus, int]:
        """Return the status of a member of the newest epoch, and the number of members; write nothing.

        With several groups, the status names all their engines, and the number is that of the largest.
        Raises NotReady if a group is not reached, or cannot decide.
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
        """Raise ConfigurationError if neither `group` nor its key says where a command may be written."""
        if self.group is None and self.groups > 1 and None in load.owners(load.commands, self.groups):
            raise ConfigurationError("a command has no `shard_by`: name the group that it may change, with --group")

    def measure(self, plan: RunPlan, on_event: Callable[[dict[str, Any]], None]) -> Run:
        """Apply a load and return its figures; raises NotReady if the cluster stops, and as `own_figures`."""
        with tempfile.TemporaryDirectory(prefix="bftkit-bench-") as folder:
            config = load_config(plan, str(self.folder), Path(folder), self.group)
            events = run_load(msgspec.structs.replace(config, address=self.address), on_event)
        answering = [status for status in events["measured"]["after"] if "error" not in status]
        settings = {"mode": "cluster", **plan.settings(), "processes": None}
        if self.group is not None:
            settings |= {"groups": 1, "group": self.group}
        # A member counts its syncs, but does not say whether they reach a disk.
        return run_figures(settings | own_figures(plan.load, events), events, tls=all_use_tls(answering), fsync=None)

    def undo(self, load: UserLoad) -> None:
        """Remove what a load has written, if it says how; raises as `Client.submit_many`."""
        if load.afterwards:
            failures: list[ClientError] = []
            for group, commands in load.by_group(load.afterwards, self.groups, self.group).items():
                try:
                    anyio.run(self._undo, group, commands)
                except ClientError as error:
                    failures.append(error)  # the other groups are cleaned nevertheless
            if failures:
                raise failures[0]

    async def _undo(self, group: int | None, commands: Sequence[bytes]) -> None:
        async with self._client(group) as client:
            for first in range(0, len(commands), UNDONE_TOGETHER):
                await client.submit_many(commands[first : first + UNDONE_TOGETHER], timeout=TIMEOUT_S)
