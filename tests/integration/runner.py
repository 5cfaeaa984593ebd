"""The runner for fault tests on real processes. A plan injects faults; the runner checks the outcome and reports it."""

from __future__ import annotations

import json
import os
import random
import sys
import time
import traceback
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Self

import anyio
import msgspec

from bftkit import Client
from bftkit.bench.load.environment import syncs_to_disk
from bftkit.bench.report.summary import all_synced, all_use_tls
from bftkit.host.platform import cpu_seconds
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.workload import HEAL_S, Group, History, Worker, equal_states, read_back

SAFE_OUTCOME = {"lost": 0, "executed_twice": 0, "unknown": 0, "equal_state": True, "tls": True, "fsync": True}
"""What `load_outcome` must return."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A fault scenario. Its fields are its command-line options, and its docstring is its help."""

    def variants(self) -> dict[str, Self]:
        """Return the plans to run, each on a new cluster, by the name of their subdirectory."""
        return {"": self}

    def execute(self, run: Run) -> None:
        """Start a cluster, inject the faults, and record figures and problems in `run`."""
        raise NotImplementedError


class Run:
    """The state of one run, and the steps and checks that the plans share."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.history = History()
        self.figures: dict[str, Any] = {}
        self.problems: dict[str, Any] = {}
        """The details of each failed check, by its name. The run passes if there are none."""
        self.began = time.monotonic()

    def log(self, text: str) -> None:
        """Write a progress line to stderr."""
        times = os.times()
        cpu_s = (cpu_seconds(os.getpid()) or 0) + times.children_user + times.children_system
        sys.stderr.write(f"{time.strftime('%T')} {time.monotonic() - self.began:5.0f} s {cpu_s:5.0f} CPU s  {text}\n")

    def fail_if(self, **problems: object) -> None:
        """Record each argument that has a true value as a failed check."""
        self.problems |= {name: details for name, details in problems.items() if details}

    @contextmanager
    def running(self, cluster: ProxiedCluster) -> Iterator[None]:
        """Run the nodes, then check that none has exited unexpectedly or logged a defect."""
        with cluster:
            try:
                yield
            finally:
                cluster.ended()
                self.fail_if(exits=cluster.unexcused[:20], logs=cluster.complaints()[:20])

    @asynccontextmanager
    async def callers(
        self, cluster: ProxiedCluster, groups: list[Group], *, per_group: int, sessions: int, seed: int
    ) -> AsyncIterator[None]:
        """Keep callers reading and writing shared keys, and record their history."""
        over = anyio.Event()
        async with Client.open(cluster.directory, sessions=sessions) as client, anyio.create_task_group() as tasks:
            self.history.last_answer = time.monotonic()
            for number, group in enumerate(groups * per_group):
                worker = Worker(number, group, self.history, random.Random(f"{seed}/{number}"))
                tasks.start_soon(worker.work, client, over)
            yield
            over.set()

    async def check_final_state(self, cluster: ProxiedCluster, groups: list[Group]) -> None:
        """Check that the members converge, and read every key so that the history reveals lost writes."""
        async with Client.open(cluster.directory, sessions=8, open_timeout_s=HEAL_S) as client:
            self.fail_if(equal_state=not await equal_states(client) and "the members have different states")
            await read_back(client, self.history, groups)

    def check_load(self, outcome: dict[str, Any]) -> None:
        """Check the result of `load_outcome`."""
        self.figures |= outcome
        for name, expected in SAFE_OUTCOME.items():
            if outcome[name] != expected:
                self.problems[name] = f"expected {expected}, got {outcome[name]}"

    def check_history(self) -> None:
        """Check that the callers' history is linearizable and ends with a read of every key."""
        history, verdict = self.history, self.history.judge()
        self.figures |= {
            "calls": len(history.load),
            "unknown_calls": sum(call.returned is None for call in history.load),
            "refused_calls": history.refused,
            "queries": history.queries,
            "keys": len({call.key for call in history.operations}),
            "longest_gap_s": round(history.longest_gap_s, 2),
            "linearizable": verdict.linearizable,
        }
        self.fail_if(unread_keys=history.unread)
        if not (verdict.ok and verdict.linearizable):
            where = f"{verdict.prefix[-3:]}, then {verdict.stuck}"
            self.fail_if(linearizable=f"{verdict.reason}: {where}", keys_with_lost_writes=history.lost)


def load_outcome(events: dict[str, dict[str, Any]], cluster: ProxiedCluster) -> dict[str, Any]:
    """Return the load generator's verdict on its commands and on the members, given its events by name."""
    done, before = events["done"], events["measured"]["before"]
    verdict, founders = done["verdict"], {status["id"] for status in before}
    after = [status for status in done["status"] if status["id"] in founders]
    return {
        "lost": verdict["lost"],
        "executed_twice": verdict["duplicated"],
        "unknown": verdict["unknown"],
        "equal_state": verdict["equal_state"],
        "tls": all_use_tls(done["status"]),
        "fsync": syncs_to_disk(cluster.directory) and all_synced(before, after),
    }


def run_plan(plan: Plan, directory: Path) -> dict[str, Any]:
    """Run a plan in an empty directory. Return the report, and save it there as `report.json`."""
    directory.mkdir(parents=True, exist_ok=True)
    run = Run(directory)
    run.log(f"running in {directory}")
    try:
        plan.execute(run)
    except Exception as error:  # still report the figures and the history up to this point
        traceback.print_exc()
        run.fail_if(aborted=repr(error))
    if run.history.operations:
        run.check_history()
    elapsed_s = round(time.monotonic() - run.began, 1)
    report = {"plan": msgspec.to_builtins(plan), "elapsed_s": elapsed_s, **run.figures, "problems": run.problems}
    (directory / "report.json").write_text(json.dumps(report, indent=1) + "\n")
    run.log(f"FAILED in {directory}: {run.problems}" if run.problems else "passed")
    return report
