"""A cluster of real processes under load, whose members are hurt while their memory and their progress are watched."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import msgspec
import psutil

from bftkit.bench.demo import CAUGHT_UP_WITHIN
from bftkit.bench.load.generator import LoadConfig
from bftkit.bench.load.process import LoadProcess
from bftkit.errors import NotReady
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.runner import Plan
from tests.integration.small_disk import SmallDisk
from tests.platforms.support import memory_mib

LOOK_S = 0.2
"""Pause between two looks at the memory of the members."""
SETTLE_S = 120.0
"""How long members may take to hold the same state once the load has ended."""
PATIENCE_S = 900.0
"""How long a member may take to come back, or the load generator for its verdict."""


class StagePlan(Plan, frozen=True, kw_only=True):
    """The cluster, the load and the timing of a `Stage`."""

    engine: str = "pbft"
    replicas: int = 4
    seconds: float = 60.0
    """How long a member is hurt."""
    calm_s: float = 20.0
    """How long the load goes on before and after that, for comparison."""
    warm_up_s: float = 1.5
    """How long the load goes on before anything is measured."""
    rate: float | None = 20_000.0
    """Commands due each second; 0 or None: as many as are answered."""
    payload_bytes: int = 128
    outstanding: int = 6_400
    state_mib: int = 0
    """Size of the state before the load begins."""
    sync_ms: int = 200
    """How much longer a slow disk takes for each sync."""
    memory_mib: int = 0
    """How much memory a member may occupy at most; 0: any."""


class Memory(msgspec.Struct):
    """What a member's process occupies, in MiB."""

    before: float = 0.0
    """At most, up to the moment when somebody is hurt."""
    peak: float = 0.0
    """At most, in all."""


class EnduringCluster(ProxiedCluster):
    """Gives members small disks that are to have one."""

    def __init__(self, directory: Path, **how: object) -> None:
        super().__init__(directory, **how)
        self.disks: dict[str, SmallDisk] = {}

    def small_disk(self, name: str) -> None:
        """Give a member a small disk, before it is started for the first time."""
        self.disks[name] = SmallDisk(self.directory / name / "data")

    def command(self, name: str) -> list[str]:
        """Return the command that runs a member."""
        command = super().command(name)
        return self.disks[name].command(command) if name in self.disks else command


class Stage:
    """Lets time pass, with open eyes; use it as a context manager once the cluster runs."""

    def __init__(self, cluster: EnduringCluster, plan: StagePlan) -> None:
        self.cluster = cluster
        self.plan = plan
        self.memory: dict[str, Memory] = {}
        self.is_hurt = False
        """Whether somebody is hurt already, or was."""
        self.seconds: list[dict[str, Any]] = []
        """What the load generator has told of each second: when it ended, and how long answers took in it."""
        self._asked_at = 0.0
        self._status: dict[str, dict[str, Any]] = {}

    def __enter__(self) -> Self:
        plan = self.plan
        config = LoadConfig(
            client=str(self.cluster.directory),
            payload_bytes=plan.payload_bytes,
            outstanding=plan.outstanding,
            rate=plan.rate or None,
            warm_up_s=plan.warm_up_s,
            seconds=max(1.0, plan.calm_s),
            settle_s=SETTLE_S,
            watch=True,
            hold_s=plan.seconds + plan.calm_s + 2 * PATIENCE_S,
        )
        self.load = LoadProcess(config).__enter__()
        return self

    def __exit__(self, *details: object) -> None:
        self.load.__exit__(*details)

    # -- time -------------------------------------------------------------------------------------

    def go_on(self, seconds: float) -> None:
        """Let so much time pass."""
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self._look(min(left, LOOK_S))

    def until(self, happened: Callable[[], bool], what: str) -> float:
        """Let time pass until something has happened; return the seconds that it took. NotReady if it does not."""
        begin = time.monotonic()
        while not happened():
            if time.monotonic() > begin + PATIENCE_S:
                raise NotReady(f"not in {PATIENCE_S:.0f} s: {what}")
            self._look(LOOK_S)
        return time.monotonic() - begin

    def _look(self, seconds: float) -> None:
        """Take the load generator's events for so long, and look at the members' memory."""
        end = time.monotonic() + seconds
        while "done" not in self.load.events and (left := end - time.monotonic()) > 0:
            event = self.load.next_event(left)
            if event is not None and event["event"] == "progress":
                self.seconds.append(event)
            if event is not None and event["event"] == "replicas":
                self._asked_at = event["asked_at"]
                self._status = {one["id"]: one for one in event["status"]}
        for name in self.cluster.names:
            pid = self.cluster.pid(name)
            if pid is not None:
                self._note_memory(name, pid)

    def _note_memory(self, name: str, pid: int) -> None:
        try:
            peak = memory_mib(pid, "VmHWM")
        except psutil.NoSuchProcess:
            return  # it has just ended
        memory = self.memory.setdefault(name, Memory())
        memory.peak = max(memory.peak, peak)
        if not self.is_hurt:
            memory.before = memory.peak

    # -- members ----------------------------------------------------------------------------------

    @property
    def view(self) -> int:
        """Return the highest view or term of a member; 0 where none is known."""
        return max((one.get("view", 0) for one in self._status.values()), default=0)

    def follower(self) -> str:
        """Return a member that does not lead, the last one if possible."""
        leaders = {one.get("leader") for one in self._status.values()}
        return next((name for name in reversed(self.cluster.names) if name not in leaders), self.cluster.names[-1])

    def counter(self, name: str, what: str) -> int:
        """Return a counter of a member's own; 0 where it has told nothing."""
        return int(self._status.get(name, {}).get("counters", {}).get(what, 0))

    def is_back(self, name: str, since: float) -> bool:
        """Say whether a member has answered after a moment, and was about as far as the foremost."""
        if self._asked_at < since or "applied" not in self._status.get(name, {}):
            return False
        foremost = max(one.get("applied", 0) for one in self._status.values())
        return bool(self._status[name]["applied"] >= foremost - CAUGHT_UP_WITHIN)

    def until_back(self, name: str) -> float:
        """Let time pass until a member has caught up; return the seconds that it took. NotReady where it has ended."""
        since = time.monotonic()

        def is_back() -> bool:
            if self.cluster.pid(name) is None:
                raise NotReady(f"{name} has ended: {self.cluster.log(name)[-600:]}")
            return self.is_back(name, since)

        return self.until(is_back, f"{name} has caught up")

    def restart(self, name: str, failpoint: str = "") -> None:
        """Stop a member and start it again, with a failpoint armed or without."""
        self.cluster.stop(name)
        if failpoint:
            self.cluster.failpoints[name] = failpoint
        self.cluster.start(name)
        self.cluster.failpoints.pop(name, None)
