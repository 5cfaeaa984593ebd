"""A client is opened and closed by any tasks, in any order, and outlives or ends with its event loop."""

from contextlib import AsyncExitStack
from functools import partial

import anyio
import pytest

from bftkit.app.execution.requests import Reason, RefusalCode
from bftkit.errors import NotReady, OutcomeUnknown
from tests.client.test_client import make

pytestmark = pytest.mark.anyio
HANG_S = 60


async def close(client):
    await client.__aexit__(None, None, None)


async def in_same_task(clients, use):
    async with clients[0], clients[1]:
        await use()


async def in_other_tasks(clients, use):
    enter, leave = [client.__aenter__ for client in clients], [partial(close, client) for client in clients]
    for step in (*enter, use, *leave):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(step)


async def in_exit_stacks(clients, use):
    """The client that was opened first is closed first, and a task group is opened between the two."""
    first, second = AsyncExitStack(), AsyncExitStack()
    await first.enter_async_context(clients[0])
    async with anyio.create_task_group():
        await second.enter_async_context(clients[1])
        await use()
        await first.aclose()
    await second.aclose()


async def in_generators(clients, use):
    """As fixtures do: each generator goes on in another task than it was started in."""

    async def fixture(client):
        async with client:
            yield client

    generators = [fixture(client) for client in clients]
    for generator in generators:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(anext, generator)
    await use()
    for generator in generators:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(partial(anext, generator, None))


async def in_cancelled_tasks(clients, use):
    """The tasks are cancelled before they close the clients."""
    for client in clients:
        await client.__aenter__()
    await use()
    for client in clients:
        with anyio.CancelScope() as scope:
            scope.cancel()
            await close(client)
        assert client._task.ended.is_set()


WAYS = (in_same_task, in_other_tasks, in_exit_stacks, in_generators, in_cancelled_tasks)


@pytest.mark.parametrize("live", WAYS, ids=lambda way: way.__name__)
async def test_clients_are_opened_and_closed_by_any_task(live):
    clients = [make()[0], make()[0]]

    async def use():
        for client in clients:
            assert (await client.submit(b"x")).result == b"0"

    with anyio.fail_after(HANG_S):
        await live(clients, use)
        await anyio.lowlevel.checkpoint()  # Closing a client has not cancelled this task.
    for client in clients:
        with pytest.raises(NotReady, match="the client is closed"):
            await client.submit(b"x")
        await close(client)


async def test_closing_ends_the_session_also_for_a_cancelled_caller():
    client, _, world = make(sessions=2)
    with anyio.CancelScope() as scope:
        async with client:
            await client.submit(b"x")
            scope.cancel()
    assert [len(executor.sessions) for executor in world.executors] == [0] * 4


async def test_closing_does_not_wait_for_a_group_that_is_out_of_reach(monkeypatch):
    monkeypatch.setattr("bftkit.client.runtime.CLOSE_S", 2 * HANG_S)
    client, connector, world = make()
    with anyio.fail_after(HANG_S) as scope:
        async with client:
            world.silent = {0, 1, 2, 3}
            for replica in (0, 1):
                connector.sink.on_down(replica, Reason.unavailable("gone"))
    assert not scope.cancel_called


async def test_only_enough_replicas_can_tell_a_client_that_it_is_revoked():
    client, connector, _ = make()
    revoked = Reason(RefusalCode.REVOKED, "the certificate is revoked")
    async with client:
        connector.sink.on_down(3, revoked)
        await client.submit(b"x")
        connector.sink.on_down(2, revoked)
        with pytest.raises(NotReady, match="the certificate is revoked"):
            await client.submit(b"y")


async def test_closing_ends_calls_of_other_tasks_without_cancelling_them():
    client, connector, world = make()
    outcomes = []

    async def submit():
        with pytest.raises(OutcomeUnknown):
            await client.submit(b"x", timeout=HANG_S)
        await anyio.sleep(0)
        outcomes.append("goes on")

    await client.__aenter__()
    world.silent = {0, 1, 2, 3}
    connector.batches.clear()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(submit)
        while not connector.batches:
            await anyio.sleep(0)
        await close(client)
    assert outcomes == ["goes on"]


async def test_a_cancelled_opening_leaves_nothing_behind():
    client, _, world = make()
    world.silent = {0, 1, 2, 3}
    with anyio.move_on_after(0.05):
        await client.__aenter__()
    assert client._task.ended.is_set()
    with pytest.raises(NotReady, match="closed"):
        await client.submit(b"x")


async def test_a_failed_client_says_so_at_the_next_call_and_at_the_end():
    client, _, world = make()

    def fail(replica):
        raise ValueError("a defect")

    with pytest.raises(ExceptionGroup) as caught:
        async with client:
            world.execute = fail
            with pytest.raises(OutcomeUnknown):
                await client.submit(b"x", timeout=HANG_S)
            with pytest.raises(NotReady, match="the client has failed"):
                await client.submit(b"x")
    assert caught.group_contains(ValueError, match="a defect")
