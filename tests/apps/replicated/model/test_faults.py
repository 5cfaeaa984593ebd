"""Tables, timers and hostile commands on replicas that restart, fall behind and swap their engine."""

from contextlib import suppress
from random import Random

import anyio
import pytest

from bftkit import Cluster, CommandFailed, Rejected
from bftkit.apps.replicated.model.machine import interface_of
from tests.apps.replicated.model.agenda import Agenda
from tests.apps.replicated.model.bank import Odd
from tests.apps.replicated.model.registry import Registry
from tests.apps.replicated.model.replicas import run_replicas
from tests.apps.replicated.model.test_fuzz import any_command

WAIT_S = 120


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 4))])
def test_tables_survive_commits_restarts_and_snapshots(seed):
    assert run_replicas(Registry, seed)[""]


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
@pytest.mark.parametrize(
    ("owner", "engine", "next_engine"),
    [(Registry, "raft", "pbft"), (Odd, "pbft", "hotstuff"), (Agenda, "hotstuff", "raft")],
)
async def test_nodes_agree_after_a_restart_and_a_swap(owner, engine, next_engine):
    """A node whose state differs fails at the next certified app hash, and the cluster raises its error."""
    random, make = Random(0), any_command if owner is Odd else interface_of(owner).make_command
    executed = []

    async def submit(node, command):
        with suppress(Rejected, CommandFailed):
            executed.append(await node.submit(command, timeout=WAIT_S))

    async def load():
        async with anyio.create_task_group() as tasks:
            for node in cluster.nodes * 5:
                tasks.start_soon(submit, node, make(random))

    async with Cluster.in_memory(4, owner, engine=engine) as cluster:
        await load()
        await cluster.stop_node(3)
        await load()
        await cluster.start_node(3)
        await load()
        with anyio.fail_after(WAIT_S):
            await cluster.swap_engine(next_engine)
        await load()
        await load()
        assert len(cluster.nodes) == 4
    assert executed
