"""One client for all groups."""

from contextlib import AsyncExitStack, aclosing
from copy import copy
from unittest.mock import patch

import anyio
import pytest

from bftkit import Client, ConfigurationError, NotProved, NotReady, OutcomeUnknown, Rejected, blocking, encode_call
from bftkit.batteries.dictionary import Dict, scan
from bftkit.client.config import cluster_of
from bftkit.host.config.loader import load_genesis
from tests.client.routing.clusters import KEYS, running, write_two_groups

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(params=["asyncio", pytest.param("trio", marks=pytest.mark.slow)])
def anyio_backend(request):
    return request.param


@pytest.fixture
def directory(tmp_path):
    return write_two_groups(tmp_path / "net")


async def test_calls_watches_and_proofs_go_to_the_group_of_the_key(directory):
    async with running(directory, 0, 1), Client.open(directory) as client:
        for group, key in enumerate(KEYS):
            async with aclosing(client.watch(Dict.get, key)) as values:
                assert await anext(values) is None
                await client.within(30).call(Dict.put, value="v", key=key)
                assert await anext(values) == "v"
            assert await client.group(group).call(Dict.scan) == {key: "v"}
            assert client.group_of(key) == client.group(1).group_of(key) == group
        assert await client.within(30).query_all(Dict.size) == [1, 1]
        assert (await client.prove(Dict.entries, KEYS[1])).verify(directory) == "v"
        absence = await client.group(0).prove(Dict.entries, KEYS[1])
        with pytest.raises(NotProved, match="belongs to group 1"):
            absence.verify(directory)
        with pytest.raises(Rejected, match="belongs to group 1"):
            await client.group(0).submit(encode_call(Dict.put, KEYS[1], "lost"))
        for call in (client.call(Dict.scan), client.submit(b"x"), client.newest_height(), anext(client.blocks())):
            with pytest.raises(ConfigurationError, match="has 2 groups: name one"):
                await call
        for number in (-1, 2):
            with pytest.raises(ConfigurationError, match="expected 0 to 1"):
                client.group(number)
    with pytest.raises(NotReady, match="closed"):
        await client.call(Dict.get, KEYS[1])


async def test_a_group_that_is_down_blocks_no_other_and_is_used_when_it_comes(directory):
    with pytest.raises(NotReady, match="no group is reachable"):
        await Client.open(directory, open_timeout_s=0.05)
    async with running(directory, 1), Client.open(directory, open_timeout_s=3_600) as client:
        await client.call(Dict.put, KEYS[1], "v")
        with pytest.raises(NotReady, match="cannot reach group 0"):
            await client.within(0.05).call(Dict.put, KEYS[0], "never sent")
        with pytest.raises(NotReady, match="cannot reach group 0"):
            await scan(client.within(0.05))
        async with running(directory, 0):
            assert await client.within(60).call(Dict.swap, KEYS[0], None, "v") is None


async def test_resubmit_finds_the_group_of_an_id(directory):
    async with running(directory, 0, 1):
        client = await Client.open(directory)
        for key in KEYS:
            await client.call(Dict.put, key, key)
    async with AsyncExitStack() as stack:
        stack.push_async_exit(client)
        ids = []
        for key in KEYS:
            with pytest.raises(OutcomeUnknown) as caught:
                await client.within(0.05).call(Dict.delete, key)
            ids.append(caught.value.command_id)
        twin = copy(ids[0])
        twin.group = 1
        assert len({ids[0], copy(ids[0]), twin}) == 2
        with pytest.raises(ConfigurationError, match="unknown group: 1"):
            await client.group(0).resubmit(ids[1])
        with pytest.raises(ConfigurationError, match="name one"):
            await client.resubmit(tuple(ids[1]))
        async with running(directory, 0, 1):
            for key, command_id in zip(KEYS, ids, strict=True):
                assert key.encode() in (await client.resubmit(command_id, timeout=60)).result


async def test_an_address_must_answer_for_some_group_only(directory):
    async with running(directory, 0, 1):
        async with Client.open(directory, address=cluster_of(directory).members[1].peer_address) as client:
            assert await client.within(60).query_all(Dict.size) == [0, 0]
        with pytest.raises(NotReady, match=r"127\.0\.0\.1:1\b"):
            await Client.open(directory, address="127.0.0.1:1")


async def test_the_blocking_client_routes_too(directory):
    def use():
        with blocking.Client.open(directory) as client:
            client.call(Dict.put, KEYS[1], "v")
            assert next(client.watch(Dict.get, KEYS[1])) == "v"
            assert client.query_all(Dict.size) == client.within(30).query_all(Dict.size) == [0, 1]
            assert [group.call(Dict.size) for group in client.groups] == [0, 1]
            own = client.group(client.group_of(KEYS[1]))
            assert next(own.blocks()).height == 1
        with pytest.raises(NotReady, match="closed"):
            own.call(Dict.size)

    async with running(directory, 0, 1):
        await anyio.to_thread.run_sync(use)


def test_the_genesis_file_is_read_once_for_all_groups(directory):
    with patch("bftkit.client.config.load_genesis", wraps=load_genesis) as reading:
        assert len(Client.open(directory).groups) == 2
    assert reading.call_count == 1


def test_an_address_needs_a_port_for_each_group(directory):
    with pytest.raises(ConfigurationError, match="derived for group 1"):
        Client.open(directory, address="127.0.0.1:65535")
