"""The `fault` plan: random process, network and disk faults."""

import random
import time
from typing import Annotated

import anyio
import msgspec

from bftkit.testing.linearizability import history_problem
from tests.integration.process_cluster import STORE
from tests.integration.process_nemesis import ProcessNemesis
from tests.integration.proxied_cluster import ProxiedCluster
from tests.integration.runner import Plan, Run
from tests.integration.workload import Group

MIN_PER_SECOND = 20.0
"""A run with fewer known outcomes per planned second proves nothing."""
MIN_KINDS = 5
"""Number of fault kinds that a run waits for."""
OVERTIME_S = 120.0
"""Extra time in which a slow machine may reach these two minimums."""
LONG_S = 240.0
"""A run of this length must inject every kind of fault."""
SHORT_TIMEOUTS: dict[str, dict[str, object]] = {"pbft": {"view_timeout_ms": 400}}
"""Options for engines whose default timeouts would outlast the faults."""


class FaultPlan(Plan, frozen=True, kw_only=True):
    """Kill, pause, partition and starve nodes at random, with a proxy on every link.

    The callers' history must be linearizable and dense enough to be meaningful, and all members must converge.
    --application must accept the commands of KeyValue.
    """

    seconds: float = 60.0
    seed: int = 1
    engine: str = "pbft"
    replicas: Annotated[int, msgspec.Meta(ge=3)] = 4
    application: str = STORE

    def execute(self, run: Run) -> None:
        anyio.run(self._execute, run)

    async def _execute(self, run: Run) -> None:
        options = {"replicas": self.replicas, "application": self.application, **SHORT_TIMEOUTS.get(self.engine, {})}
        cluster = ProxiedCluster(run.directory, engine=self.engine, **options)
        nemesis, over = ProcessNemesis(cluster, random.Random(self.seed)), anyio.Event()
        groups = [Group(number, counts=number % 3 == 2) for number in range(6)]

        def is_enough() -> bool:
            return run.history.answers >= MIN_PER_SECOND * self.seconds and len(+nemesis.hits) >= MIN_KINDS

        async with anyio.create_task_group() as proxies:
            await cluster.put_proxies(proxies)
            with run.running(cluster):
                callers = run.callers(cluster, groups, per_group=4, sessions=8, seed=self.seed)
                async with anyio.create_task_group() as faults, callers:
                    faults.start_soon(nemesis.run, over)
                    end = time.monotonic() + self.seconds
                    while time.monotonic() < end + (0 if is_enough() else OVERTIME_S):
                        await anyio.sleep(min(10.0, self.seconds / 4))
                        run.log(f"{len(run.history.operations)} calls, {nemesis.hits.total()} faults")
                    over.set()
                await nemesis.heal()
                await run.check_final_state(cluster, groups)
            proxies.cancel_scope.cancel()
        run.figures |= {"faults": dict(+nemesis.hits), "missing_faults": nemesis.missing}
        run.fail_if(
            sparse_history=history_problem(run.history.load, seconds=self.seconds, least_per_second=MIN_PER_SECOND),
            missing_faults=self.seconds >= LONG_S and nemesis.missing,
        )
