"""The counter in a cluster."""

import pytest

from bftkit import Cluster
from bftkit.apps.replicated.batteries.counter import Counter
from tests.apps.replicated.model.replicas import run_replicas


@pytest.mark.anyio
async def test_every_node_returns_the_sum():
    async with Cluster.in_memory(4, Counter) as cluster:
        first, second, *_ = cluster.nodes
        assert [await first.call(Counter.add, 5), await second.call(Counter.add, -2)] == [5, 3]
        assert [await node.call(Counter.value) for node in cluster.nodes] == [3, 3, 3, 3]


def test_no_restart_changes_the_sum():
    assert run_replicas(Counter, seed=1)[""]
