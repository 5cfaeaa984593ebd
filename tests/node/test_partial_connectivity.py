"""Raft groups in which only the leader reaches a majority: they decide, and a follower answers once it does too."""

from itertools import combinations

import anyio
import pytest

from bftkit import Cluster, Node
from bftkit.client.admin_messages import AdminRequest, StaleQuery
from bftkit.errors import NotReady, OutcomeUnknown
from bftkit.testing.sim.workload import Sum
from tests.node.parts import admin_answer

pytestmark = pytest.mark.anyio

AWAITED = "a majority of the members to confirm its epoch"


async def make_star(cluster: Cluster, crashes: int = 0) -> tuple[Node, Node]:
    """Stop some followers, and cut all links between the others; return the leader and a follower."""
    nodes = list(cluster.nodes)
    for node in nodes:
        await node.submit(b"0", timeout=60)  # opens its session
    while (leader := nodes[0].runtime.parts().replica.engine.status().leader) is None:
        await anyio.sleep(0.01)
    followers = [node for node in nodes if node is not nodes[leader]]
    for _ in range(crashes):
        await cluster.stop(followers.pop().name)
    for one, other in combinations(followers, 2):
        cluster.network.disconnect(one.name, other.name)
    while not followers[0].runtime.parts().replica.doubt():
        await anyio.sleep(0.01)
    return nodes[leader], followers[0]


@pytest.mark.parametrize(("members", "crashes"), [(5, 0), (4, 1)])
async def test_a_star_commits_and_answers(members, crashes):
    async with Cluster.in_memory(members, Sum, engine="raft") as cluster:
        leader, follower = await make_star(cluster, crashes)
        receipt = await leader.submit(b"1", timeout=60)
        assert await leader.query(b"", timeout=60) == await leader.query(b"", stale_ok=True) == receipt.result
        with pytest.raises(OutcomeUnknown, match=AWAITED) as withheld:
            await follower.submit(b"1", timeout=0.1)
        with anyio.fail_after(60):
            while await leader.query(b"", stale_ok=True) == receipt.result:
                await anyio.sleep(0.01)
        cluster.network.heal()
        late = await follower.resubmit(withheld.value.command_id, timeout=60)
        assert late.result == await follower.query(b"", timeout=60) != receipt.result


async def test_a_follower_that_reaches_only_its_leader_answers_no_read_of_its_program():
    async with Cluster.in_memory(4, Sum, engine="raft") as cluster:
        _, follower = await make_star(cluster)
        for stale_ok in (True, False):
            with pytest.raises(NotReady, match=AWAITED):
                await follower.query(b"", timeout=0.1, stale_ok=stale_ok)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: follower.query(b"", timeout=60, stale_ok=True))
            await anyio.lowlevel.checkpoint()
            cluster.network.heal()


async def test_nor_a_stale_read_of_a_client():
    async with Cluster.in_memory(4, Sum, engine="raft") as cluster:
        _, follower = await make_star(cluster)
        answer = await admin_answer(follower, AdminRequest(1, StaleQuery(b"")))
    assert not answer.is_final
    assert AWAITED in answer.refusal.text
