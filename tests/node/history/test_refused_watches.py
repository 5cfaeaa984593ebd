"""A watch that the members refuse ends with an error, and a watch that has ended frees its room."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import anyio
import pytest

from bftkit import Cluster, NotReady, Overloaded
from bftkit.app.execution.requests import OVERLOADED, QUERY_TOO_SLOW
from bftkit.client.admin_messages import AdminRequest, AdminResponse, AwaitChange
from bftkit.client.admin_queries import AdminQueries
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.node.history import waiting
from tests.node.history.diary import PATIENCE_S, Diary, take
from tests.node.history.test_remote import running
from tests.node.state.clusters import until

pytestmark = [pytest.mark.anyio, pytest.mark.filterwarnings("ignore:Async generator:ResourceWarning")]


@pytest.fixture
def anyio_backend():
    return "asyncio"


@asynccontextmanager
async def watching(source: Any, key: str) -> AsyncIterator[list[str | None]]:
    async def follow() -> None:
        async for text in source.watch(Diary.page, key):
            seen.append(text)

    seen: list[str | None] = []
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(follow)
        yield seen
        tasks.cancel_scope.cancel()


@pytest.mark.network
async def test_a_watch_without_room_raises_and_ended_watches_make_room():
    with patch.multiple(waiting, MAX_WAITING=4, WAIT_S=10 * PATIENCE_S):
        async with running(1, "raft") as net:
            client, pending = await net.client(), net.nodes["n0"].runtime.parts().watches.waiting
            async with watching(client, "x" * 3_500):
                await until(lambda: len(pending) == 1)
                refused = client.watch(Diary.page, "sky")
                assert await take(refused, 1) == [None]
                with pytest.raises(Overloaded, match="no room for another watch"):
                    await take(refused, 1)
            await until(lambda: not pending)

            async with watching(client, "sky") as seen:
                await until(lambda: len(pending) == 1)
                await client.within(PATIENCE_S).call(Diary.write, "sky", "blue")
                await until(lambda: seen == [None, "blue"] and len(pending) == 1)
                (waiter,) = pending._waiters
                waiter.asker.close("the client has gone")
                await until(lambda: waiter not in pending._waiters)


async def test_an_embedding_program_releases_only_the_watch_that_it_ends():
    with patch.object(waiting, "WAIT_S", 10 * PATIENCE_S):
        async with Cluster.in_memory(1, Diary, engine="raft") as cluster:
            node = cluster.nodes[0]
            pending = node.runtime.parts().watches.waiting
            async with watching(node, "sea"):
                await until(lambda: len(pending) == 1)
                (kept,) = pending._waiters
                async with watching(node, "sky"):
                    await until(lambda: len(pending) == 2)
                await until(lambda: list(pending._waiters) == [kept] and len(node.runtime._asked) == 1)


@pytest.mark.parametrize(("full", "is_refused"), [({0}, False), ({0, 1}, True)])
async def test_f_members_cannot_end_a_watch(full, is_refused):
    def send(replica: int, request: AdminRequest) -> bool:
        asked.append(replica)
        if replica in full:
            tasks.start_soon(answer, replica, AdminResponse(request.id, refusal=OVERLOADED))
        if asked.count(0) == 3:
            tasks.cancel_scope.cancel()
        return True

    async def answer(replica: int, response: AdminResponse) -> None:
        queries.on_answer(replica, response)

    queries, asked, has_raised = AdminQueries(Quorum.of(FaultModel.BYZANTINE, 4), "abcd"), list[int](), False
    async with anyio.create_task_group() as tasks:
        try:
            await queries.gather(AwaitChange(b"", b""), send, lambda: None, lambda some: float("inf"))
        except Overloaded:
            has_raised = True
    assert has_raised == is_refused


async def test_a_watch_whose_query_is_interrupted_raises():
    async with Cluster.in_memory(1, Diary, engine="raft") as cluster:
        interrupts = patch("bftkit.node.frontend.local_reads.answer_problem", return_value=QUERY_TOO_SLOW)
        with interrupts, pytest.raises(NotReady, match=QUERY_TOO_SLOW.text):
            await take(cluster.nodes[0].watch(Diary.page, "sky"), 1)
