"""Test a replicated class with anyio's pytest plugin: pytest test_shop.py"""

from collections.abc import AsyncIterator

import pytest
from shop import Stock

from bftkit import Cluster, Rejected
from bftkit.testing import check_application


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster.in_memory(4, Stock) as cluster:
        yield cluster


@pytest.mark.anyio
async def test_no_item_is_sold_twice(cluster: Cluster) -> None:
    ann, bob = cluster.nodes[:2]
    await ann.call(Stock.change, "apple", 3)
    await ann.call(Stock.change, "apple", -2)
    with pytest.raises(Rejected, match="not enough apple in stock: 1 short"):
        await bob.call(Stock.change, "apple", -2)


@pytest.mark.anyio
async def test_a_node_comes_back_with_the_stock(cluster: Cluster) -> None:
    await cluster.stop_node(3)
    await cluster.call(Stock.change, "apple", 3)
    restarted = await cluster.start_node(3)
    assert await restarted.call(Stock.count, "apple") == 3


@pytest.fixture(scope="module")
async def shared() -> AsyncIterator[Cluster]:
    """One cluster for many tests."""
    async with Cluster.in_memory(4, Stock) as cluster:
        yield cluster


@pytest.mark.anyio
@pytest.mark.parametrize("item", ["pear", "plum"])
async def test_items_are_counted_separately(shared: Cluster, item: str) -> None:
    assert await shared.call(Stock.change, item, 2) == 2


def test_commands_are_deterministic() -> None:
    verdict = check_application(Stock)
    assert verdict.ok, verdict
