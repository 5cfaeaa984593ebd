"""Test a typed application with pytest-asyncio, and in the simulator: pytest test_shop.py"""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from shop import Stock

from bftkit import Cluster, Rejected
from bftkit.testing import check_application, simulate


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster.in_memory(4, Stock) as cluster:
        yield cluster


@pytest.mark.asyncio
async def test_no_item_is_sold_twice(cluster: Cluster) -> None:
    ann, bob = cluster.nodes[:2]
    await ann.call(Stock.change, "apple", 3)
    await ann.call(Stock.change, "apple", -2)
    with pytest.raises(Rejected, match="not enough apple in stock: 1 short"):
        await bob.call(Stock.change, "apple", -2)


@pytest.mark.asyncio
async def test_a_replica_comes_back_with_the_stock(cluster: Cluster) -> None:
    await cluster.stop("n3")
    await cluster.call(Stock.change, "apple", 3)
    restarted = await cluster.start("n3")
    assert await restarted.call(Stock.count, "apple") == 3


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def shared() -> AsyncIterator[Cluster]:
    """One cluster for many tests, which must then share its event loop."""
    async with Cluster.in_memory(4, Stock) as cluster:
        yield cluster


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.parametrize("item", ["pear", "plum"])
async def test_items_are_counted_separately(shared: Cluster, item: str) -> None:
    assert await shared.call(Stock.change, item, 2) == 2


def test_commands_are_deterministic() -> None:
    verdict = check_application(Stock)
    assert verdict.ok, verdict


@pytest.mark.parametrize("seed", range(5))
def test_replicas_agree_under_faults(seed: int) -> None:
    outcome = simulate(Stock, seed=seed, faults="all")
    assert outcome.ok, (outcome.violations, outcome.replay)
