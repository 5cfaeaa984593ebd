"""The metrics that a node exports."""

from __future__ import annotations

import re

import anyio
import pytest

from bftkit import Cluster, Node, OutcomeUnknown
from bftkit.batteries.counter import Counter
from bftkit.node.monitoring.metrics import NodeMetrics


def test_every_node_exports_the_three_metrics_of_consensus():
    metrics = NodeMetrics(0, "pbft")
    metrics.consensus.committed_blocks.value += 1
    metrics.consensus.current_round.value = 7
    metrics.consensus.finality_delay_ms.record(12)
    values = metrics.registry.snapshot()
    labels = 'engine="pbft",group="0"'
    assert values[f"consensus_committed_blocks_total{{{labels}}}"] == 1
    assert values[f"consensus_current_round{{{labels}}}"] == 7
    assert values[f'consensus_head_finality_delay_ms_bucket{{{labels},le="10"}}'] == 0
    assert values[f'consensus_head_finality_delay_ms_bucket{{{labels},le="15"}}'] == 1


async def _until_gauges(node: Node, **expected: int) -> None:
    with anyio.fail_after(60):
        while True:
            page = node.runtime.metrics.page(node.runtime._view)
            shown = dict(re.findall(r"^bftkit_(\w+)\{.*\} (\d+)$", page, re.MULTILINE))
            if all(int(shown[name]) == value for name, value in expected.items()):
                return
            await anyio.sleep(0.05)


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"], indirect=True)
@pytest.mark.parametrize("engine", ["raft", "pbft", "hotstuff"])
async def test_the_gauges_tell_a_stuck_cluster_from_an_idle_one(engine):
    async with Cluster.in_memory(4, Counter, engine=engine) as cluster:
        node = cluster.nodes[0]
        await node.call(Counter.add, 1)
        await _until_gauges(node, available=1, waiting=0)
        await cluster.stop("n2")
        await cluster.stop("n3")
        await _until_gauges(node, available=0)
        with pytest.raises(OutcomeUnknown):
            await node.within(0.2).call(Counter.add, 1)
        await _until_gauges(node, available=0, waiting=1)
        await cluster.start("n2")
        await cluster.start("n3")
        await _until_gauges(node, available=1, waiting=0)
