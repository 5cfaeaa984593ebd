"""The client that routes keys to several clusters."""

import anyio
import pytest

from bftkit import ConfigurationError, NotReady, RoutingClient
from bftkit.batteries.dictionary import Dict
from tests.admin.backup.clusters import running
from tests.integration.tables import BankNet

pytestmark = [pytest.mark.anyio, pytest.mark.network]

PATIENCE_S = 120


@pytest.fixture
def nets(tmp_path):
    return [
        BankNet(tmp_path / name, program=Dict, application="bftkit.batteries.dictionary:Dict") for name in ("z", "a")
    ]


def routing(nets, timeout=PATIENCE_S):
    return RoutingClient.open([net.directory for net in nets], open_timeout_s=timeout)


async def test_a_key_reaches_the_cluster_at_its_position_in_the_list(nets):
    async with running(nets[0]), running(nets[1]):
        async with routing(nets) as clusters:
            assert [clusters.index_of(key) for key in ("ann", "eve", ("eve", 7))] == [0, 1, 1]
            for key in ("ann", "eve"):
                await clusters.call(key, Dict.put, key=key, value="v")
            used = await clusters.client(1)
            assert used is await clusters.client(1)
        for net, key in zip(nets, ("ann", "eve"), strict=True):
            async with net.client() as client:
                assert await client.call(Dict.scan) == {key: "v"}
        for call in (used.call(Dict.size), clusters.call("eve", Dict.size)):
            with pytest.raises(NotReady):
                await call


async def test_a_cluster_that_is_down_delays_only_its_own_calls(nets):
    reached, is_done = [], anyio.Event()

    async def wait_for_eve():
        reached.append(await clusters.client(1))
        if len(reached) == 2:
            is_done.set()

    async with running(nets[0]), routing(nets) as clusters, anyio.create_task_group() as tasks:
        with anyio.move_on_after(0):  # the caller that begins to connect gives up
            await clusters.client(1)
        tasks.start_soon(wait_for_eve)
        tasks.start_soon(wait_for_eve)
        assert (await clusters.call("ann", Dict.size), reached) == (0, [])
        async with running(nets[1]):
            await is_done.wait()
            assert reached[0] is reached[1]


async def test_an_unreachable_cluster_is_named_and_tried_again(nets):
    async with routing(nets, timeout=0.3) as clusters:
        with pytest.raises(NotReady, match=r"cluster 1 \(.*a\): cannot reach") as failure:
            await clusters.call("eve", Dict.size)
        assert not failure.value.is_final
        async with running(nets[1]):
            with anyio.fail_after(PATIENCE_S):
                while True:
                    try:
                        assert await clusters.call("eve", Dict.size) == 0
                        break
                    except NotReady:
                        continue


async def test_closing_ends_the_calls_that_wait_for_a_cluster(nets):
    async def call():
        with pytest.raises(NotReady, match="not open"):
            await clusters.call("eve", Dict.size)

    async with anyio.create_task_group() as tasks, routing(nets, timeout=3_600) as clusters:
        tasks.start_soon(call)
        await anyio.wait_all_tasks_blocked()


async def test_mistakes_get_clear_errors(nets, tmp_path):
    first, second = (net.directory for net in nets)
    for directories in ([], str(first), {first, second}, tmp_path.iterdir()):
        with pytest.raises(ConfigurationError, match="expected a non-empty list"):
            RoutingClient.open(directories)
    with pytest.raises(ConfigurationError, match="duplicate cluster"):
        RoutingClient.open([first, second, first / "client"])
    with pytest.raises(ConfigurationError, match="missing"):
        RoutingClient.open([first, tmp_path / "missing"])
    with pytest.raises(NotReady, match="not open"):
        await routing(nets).client(0)
    async with routing(nets) as clusters:
        for index in (-1, 2, "eve"):
            with pytest.raises(IndexError, match="expected 0 to 1"):
                await clusters.client(index)
        with pytest.raises(TypeError, match="a key must be"):
            await clusters.call(1.5, Dict.size)
        with pytest.raises(NotReady, match="already opened"):
            await clusters
