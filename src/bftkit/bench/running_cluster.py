"""Measure a cluster that is running already, as one more of its clients."""

import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import anyio
import msgspec

from bftkit.bench.load.own_commands import TIMEOUT_S
from bftkit.bench.own_load import UserLoad, own_figures
from bftkit.bench.report.summary import all_use_tls, run_figures
from bftkit.bench.run import RunPlan, load_config, run_load
from bftkit.client.client import Client
from bftkit.errors import NotReady
from bftkit.observability.causes import diagnose
from bftkit.observability.node_status import NodeStatus

OPEN_S = 10.0
UNDONE_TOGETHER = 1_000


class RunningCluster(msgspec.Struct, frozen=True):
    """How a client reaches the cluster: the arguments of `Client.open`."""

    folder: Path
    address: str = ""

    def look(self) -> tuple[NodeStatus, int]:
        """Return the status of a member of the newest epoch, and the number of members; write nothing.

        Raises NotReady if the cluster is not reached, or cannot decide.
        """
        return anyio.run(self._look)

    async def _look(self) -> tuple[NodeStatus, int]:
        async with Client.open(self.folder, address=self.address, sessions=0, open_timeout_s=OPEN_S) as client:
            statuses = await client.admin.status()
        diagnosis = diagnose(statuses)
        if not diagnosis.can_decide:
            raise NotReady(diagnosis.summary)
        answering = [status for status in statuses if isinstance(status, NodeStatus)]
        return max(answering, key=lambda status: status.epoch), len(statuses)

    def measure(self, plan: RunPlan, on_event: Callable[[dict[str, Any]], None]) -> dict[str, Any]:
        """Apply a load and return its figures; raises NotReady if the cluster stops, and as `own_figures`."""
        with tempfile.TemporaryDirectory(prefix="bftkit-bench-") as folder:
            config = load_config(plan, str(self.folder), Path(folder))
            events = run_load(msgspec.structs.replace(config, address=self.address), on_event)
        answering = [status for status in events["measured"]["after"] if "error" not in status]
        settings = {"mode": "cluster", **plan.settings(), "processes": None}
        # A member counts its syncs, but does not say whether they reach a disk.
        return run_figures(settings, events, tls=all_use_tls(answering), fsync=None) | own_figures(plan.load, events)

    def undo(self, load: UserLoad) -> None:
        """Remove what a load has written, if it says how; raises as `Client.submit_many`."""
        if load.afterwards:
            anyio.run(self._undo, load)

    async def _undo(self, load: UserLoad) -> None:
        async with Client.open(self.folder, address=self.address) as client:
            for first in range(0, len(load.afterwards), UNDONE_TOGETHER):
                await client.submit_many(load.afterwards[first : first + UNDONE_TOGETHER], timeout=TIMEOUT_S)
