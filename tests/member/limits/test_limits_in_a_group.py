"""The limits for batches in running nodes. No timeout helps here: each lasts an hour."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

import anyio
import pytest

from bftkit.admin.cluster import Cluster
from bftkit.member.limits.batch_allowances import Payer, PayerRole
from bftkit.node.node import Node
from bftkit.testing.sim.workload import Sum

pytestmark = pytest.mark.anyio

HOUR_MS = 3_600_000


@pytest.fixture
async def nodes() -> AsyncIterator[list[Node]]:
    async with Cluster.in_memory(4, Sum, engine="pbft", options={"view_timeout_ms": HOUR_MS}) as cluster:
        for node in cluster.nodes:
            await node.submit(b"0", timeout=60)
        yield list(cluster.nodes)


def debts_at(node: Node, *payers: Payer) -> set[Payer]:
    """Let a node find exactly the payers in the returned set unable to pay."""
    debts = set(payers)
    node.runtime.member.limits.batches._allowances.can_pay = lambda payer: payer not in debts
    return debts


async def until(condition: Callable[[], object]) -> None:
    with anyio.fail_after(60):
        while not condition():
            await anyio.sleep(0.01)


async def test_backups_vote_for_a_proposal_whose_batch_has_waited(nodes):
    for backup in nodes[1:]:
        debts_at(backup, Payer("n0", PayerRole.ORIGIN))
    assert (await nodes[0].submit(b"1", timeout=60)).result == b"1"
    assert sum(backup.runtime.member.limits.batches.delayed for backup in nodes[1:]) >= 2


async def test_a_primary_that_cannot_pay_for_its_proposals_is_replaced(nodes):
    for backup in nodes[1:]:
        debts = debts_at(backup, Payer("n0", PayerRole.ORIGIN))
        # Its next batch brings it into debt as proposer.
        backup.runtime.member.limits.batches._allowances.spend = lambda payer, us, debts=debts: debts.update(
            {payer} & {Payer("n0", PayerRole.PROPOSER)}
        )
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: nodes[0].submit(b"1", timeout=120))
        await until(lambda: all(node.runtime.replica.engine.status().leader == 1 for node in nodes))
        tasks.cancel_scope.cancel()
    await nodes[2].submit(b"1", timeout=60)


async def test_a_node_makes_no_batch_while_it_cannot_pay_for_its_own(nodes):
    node = nodes[1]
    debts = debts_at(node, Payer("n1", PayerRole.ORIGIN))
    await node.submit(b"1", timeout=60)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(lambda: node.submit(b"1", timeout=60))
        await until(lambda: node.runtime.replica.mempool.waiting_requests)
        assert not node.runtime.replica.mempool.in_flight
        debts.clear()
    assert (await nodes[2].submit(b"0", timeout=60)).result == b"2"
