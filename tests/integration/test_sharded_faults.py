"""A dictionary over four groups with different engines stays linearizable through kills, swaps and a move."""

import json
import os
import random
import signal
import sys
from collections import Counter
from itertools import count
from pathlib import Path
from time import monotonic_ns

import anyio
import pytest

from bftkit import Client, NotReady, OutcomeUnknown, Overloaded
from bftkit.batteries.dictionary import Dict
from bftkit.testing.linearizability import MAX_UNKNOWN_SHARE, Model, Operation, check_history
from tests.integration.process_cluster import ProcessCluster

GROUPS, CALLERS, PATIENCE_S = 4, 12, 180

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(1_200)]


def step(value, call):
    match call:
        case ("put", new):
            return new, None
        case ("swap", expected, new):
            return new if value == expected else value, value
    return value, value


class Load:
    """Callers that contend for a few keys, and also write keys of their own that nothing overwrites."""

    def __init__(self, client: Client) -> None:
        self.client, self.is_over = client, False
        self.history: list[Operation] = []
        self.answered = Counter[int]()

    async def call(self, caller: int, key: str, verb: str, *arguments: str | None) -> str | None:
        called, given = monotonic_ns(), (verb, *arguments)
        try:
            result = await self.client.within(PATIENCE_S).call(getattr(Dict, verb), key, *arguments)
        except (OutcomeUnknown, NotReady, Overloaded):
            self.history.append(Operation(caller, called, None, given, key=key))
            if self.is_over:
                raise
            await anyio.sleep(0.5)
            return None
        self.history.append(Operation(caller, called, monotonic_ns(), given, result, key))
        self.answered[self.client.group_of(key)] += 1
        return result

    async def run(self, caller: int) -> None:
        choice, values = random.Random(caller), (f"{caller}/{number}" for number in count())
        while not self.is_over:
            key, value = f"key {choice.randrange(16)}", next(values)
            await self.call(caller, key, "swap", await self.call(caller, key, "get"), value)
            await self.call(caller, choice.choice([key, value]), "put", f"{value}!")
            await anyio.sleep(0.05)

    async def progress(self) -> None:
        """Wait until every group has answered further calls."""
        before = self.answered.copy()
        with anyio.fail_after(PATIENCE_S):
            while True:
                if all(self.answered[group] >= before[group] + 40 for group in range(GROUPS)):
                    return
                await anyio.sleep(0.1)


async def bftkit(cluster: ProcessCluster, words: str) -> None:
    options = "--cluster", str(cluster.directory), "--timeout", str(PATIENCE_S)
    done = await anyio.run_process([sys.executable, "-m", "bftkit", *words.split(), *options], check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


def kill_worker(cluster: ProcessCluster, name: str, group: int) -> None:
    started = [json.loads(line) for line in cluster.log(name).splitlines() if '"worker_started"' in line]
    os.kill([each["pid"] for each in started if group in each["groups"]][-1], signal.SIGKILL)


async def disturb(cluster: ProcessCluster, load: Load) -> None:
    await bftkit(cluster, "engine swap pbft --group 1")
    await bftkit(cluster, "engine swap hotstuff --group 2")
    for group, name in enumerate(cluster.names):
        await load.progress()
        kill_worker(cluster, name, group)
    for name in ("n1", "n2"):
        await load.progress()
        cluster.kill(name)
        await load.progress()
        cluster.start(name)
    await bftkit(cluster, "engine swap hotstuff --group 1")
    await bftkit(cluster, "engine swap pbft --group 3")
    await bftkit(cluster, "cluster add n4")
    cluster.start("n4")
    with anyio.move_on_after(5):  # the operator's command is killed too, and repeated
        await bftkit(cluster, "cluster add n4")
    await bftkit(cluster, "cluster add n4")
    await load.progress()
    cluster.kill("n0")
    await bftkit(cluster, "cluster remove n0 --allow-missing")
    await load.progress()
    cluster.kill_all()
    for name in ("n2", "n3", "n4"):  # so every quorum needs the new machine
        cluster.start(name)
    await load.progress()


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_history_is_linearizable_and_no_acknowledged_write_is_lost(tmp_path: Path):
    with ProcessCluster(tmp_path, engine="raft", application="", groups=GROUPS) as cluster:
        async with Client.open(cluster.directory, open_timeout_s=PATIENCE_S) as client:
            load = Load(client)
            async with anyio.create_task_group() as tasks:
                for caller in range(CALLERS):
                    tasks.start_soon(load.run, caller)
                await load.progress()
                await disturb(cluster, load)
                load.is_over = True
            for key in {str(operation.key) for operation in load.history}:
                await load.call(CALLERS, key, "get")
    unknown = sum(operation.returned is None for operation in load.history)
    (tmp_path / "summary.txt").write_text(f"{len(load.history)} operations, {unknown} without an outcome\n")
    assert unknown <= MAX_UNKNOWN_SHARE * len(load.history)
    verdict = check_history(load.history, Model(None, step, lambda call, _: call == ("get",)))
    assert verdict.ok, (verdict.key, verdict.reason, verdict.stuck)
