"""The client that routes keys to several clusters."""

import anyio
import pytest

from bftkit import Client, Cluster, ConfigurationError, NotReady
from bftkit.apps.replicated import RoutingClient
from bftkit.apps.replicated.batteries import Dict
from tests.apps.replicated.client.parts import served
from tests.apps.replicated.http.parts import PATIENCE_S

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_a_key_reaches_the_cluster_at_its_position_in_the_list():
    async with served(Dict) as chain, Client(chain.urls, chain.token) as client, Cluster.in_memory(1, Dict) as local:
        routing = RoutingClient([each.within(PATIENCE_S) for each in (local, client)])
        assert [routing.index_of(key) for key in ("eve", "ann", b"ann")] == [0, 1, 1]
        for key in ("eve", "ann"):
            await routing.call(key, Dict.put, key=key, value="v")
        assert [await each.call(Dict.scan) for each in routing.clusters] == [{"eve": "v"}, {"ann": "v"}]


async def test_a_cluster_that_is_down_is_named_and_delays_only_its_own_calls():
    async def call_ann():
        sizes.append(await routing.call("ann", Dict.size))

    sizes = []
    async with served(Dict, 1) as chain, Client(chain.urls) as client, Cluster.in_memory(1, Dict) as local:
        await chain.proxies[0].stop()
        with pytest.raises(NotReady, match="in cluster 1"):
            await RoutingClient([local, client.within(0.1)]).call("ann", Dict.size)
        routing = RoutingClient([each.within(PATIENCE_S) for each in (local, client)])
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call_ann)
            assert (await routing.call("eve", Dict.size), sizes) == (0, [])
            await chain.proxies[0].start()
    assert sizes == [0]


async def test_mistakes_get_clear_errors():
    first, second = Client("http://a"), Client("http://b")
    for clusters in ([], first, {first, second}, ["http://a"]):
        with pytest.raises(ConfigurationError, match="expected a non-empty list"):
            RoutingClient(clusters)
    with pytest.raises(ConfigurationError, match="duplicate cluster"):
        RoutingClient([first, second, first])
    with pytest.raises(NotReady, match="not open"):
        await RoutingClient([first, second]).call("ann", Dict.size)
    with pytest.raises(TypeError, match="a key must be"):
        await RoutingClient([first, second]).call(1.5, Dict.size)
