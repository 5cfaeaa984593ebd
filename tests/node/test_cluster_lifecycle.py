"""A cluster in memory is opened and closed, passes calls on, and starts and stops single nodes."""

import pytest

from bftkit.errors import ConfigurationError, NotReady
from tests.node.test_cluster import four

pytestmark = pytest.mark.anyio


async def test_a_cluster_that_is_not_entered_starts_nothing():
    cluster = four()
    with pytest.raises(NotReady):
        await cluster.start("n0")
    await cluster.close()
    assert cluster.nodes == []


async def test_a_cluster_that_is_entered_again_goes_on_and_says_why_it_refuses():
    async with four() as cluster:
        await cluster.submit(b"1")
        with pytest.raises(NotReady, match="is already running; close it first"):
            await cluster
        assert (await cluster.submit(b"1")).result == b"2"


async def test_a_closed_cluster_starts_again_from_its_storages():
    cluster = await four()
    await cluster.submit(b"1")
    await cluster.close()
    with pytest.raises(NotReady):
        await cluster.submit(b"1")
    async with cluster:
        assert (await cluster.submit(b"1")).result == b"2"


async def test_a_cluster_passes_calls_to_its_first_running_node():
    async with four() as cluster:
        await cluster.stop("n0")
        assert (await cluster.submit(b"1")).result == b"1"
        assert await cluster.query(b"") == b"1"
        for name in ("n1", "n2", "n3"):
            await cluster.stop(name)
        with pytest.raises(NotReady, match="no node of this cluster is running"):
            await cluster.submit(b"1")


async def test_only_members_are_started_and_only_running_nodes_are_stopped():
    async with four() as cluster:
        with pytest.raises(ConfigurationError, match="unknown member: n9"):
            await cluster.start("n9")
        with pytest.raises(ConfigurationError, match="n9 is not a member"):
            await cluster.stop("n9")
        await cluster.stop("n0")
        with pytest.raises(ConfigurationError, match="n0 is not running"):
            await cluster.stop("n0")
