"""A rolling restart of real nodes under load. Engine timeouts last an hour, so a call that needed one would fail."""

import sys

import anyio
import anyio.to_thread
import pytest

from bftkit import Client
from bftkit.admin.operator import Operator
from bftkit.client.reconfigure import SwapRequest
from bftkit.client.status.node_status import NodeStatus
from tests.integration.process_cluster import ProcessCluster
from tests.machines import add, get, result

pytestmark = [pytest.mark.processes, pytest.mark.anyio, pytest.mark.timeout(280)]

HOUR_MS = 3_600_000
BYZANTINE = {"view_timeout_ms": HOUR_MS, "retransmit_ms": 250, "relay_delay_ms": 250}
RAFT = {"election_timeout_ms": HOUR_MS, "heartbeat_ms": 50, "relay_delay_ms": 250}
PATIENT_NODE = (
    "import runpy, bftkit.replication.member.handover as handover; handover.TRANSFER_TIMEOUT_MS = 60_000; "
    "runpy.run_module('bftkit.node.process', run_name='__main__')"
)


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


class PatientCluster(ProcessCluster):
    """Its nodes do not give up a handover on a slow machine."""

    def command(self, name: str) -> list[str]:
        return [sys.executable, "-c", PATIENT_NODE, *super().command(name)[3:]]


async def until_all_take_part(client: Client) -> None:
    """Wait until all members are connected, and have executed what one of them had decided before."""
    height = (await client.submit(add(b"other", 1), timeout=120)).height
    while not all(
        isinstance(each, NodeStatus) and len(each.peers) == 3 and each.applied >= height and each.leader
        for each in await client.admin.status()
    ):
        await anyio.sleep(0.1)


@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
@pytest.mark.slow
async def test_no_call_fails_and_none_waits_for_a_timeout(tmp_path, engine):
    done, is_over = [], False

    async def work(client: Client) -> None:
        while not is_over:
            done.append(await client.submit(add(b"count", 1), timeout=120))
            await anyio.sleep(0.02)

    with PatientCluster(tmp_path, engine="pbft" if engine == "raft" else engine, **BYZANTINE) as cluster:
        async with Client.open(cluster.directory, open_timeout_s=120) as client:
            await until_all_take_part(client)
            if engine == "raft":  # only an epoch that follows another one has a leader without an election timeout
                async with Operator.open(cluster.directory, timeout=120) as operator:
                    await operator.swap(SwapRequest(engine="raft", options=RAFT, allow_downgrade=True), timeout=120)
            async with anyio.create_task_group() as tasks:
                for _ in range(3):
                    tasks.start_soon(work, client)
                for name in cluster.names:
                    await until_all_take_part(client)
                    await anyio.to_thread.run_sync(cluster.stop, name)
                    await client.submit(add(b"other", 1), timeout=120)
                    cluster.start(name)
                is_over = True
            assert int(result(await client.query(get(b"count"), timeout=120)).value) == len(done)
