"""A client that knows of the end of Raft, a member that has missed it (3), and a Byzantine one (0)."""

import anyio
import pytest

from bftkit.client import epoch_tracker
from bftkit.client.admin_messages import ADMIN_REQUESTS, AdminResponse, StaleQuery
from bftkit.client.config import ClientSettings
from bftkit.client.epoch_tracker import EpochTracker
from bftkit.client.runtime import ClientRuntime
from bftkit.core.ids import canonical
from bftkit.execution.requests import SessionOpened, decode_request
from tests.client.epoch_chain import chain_of
from tests.client.test_epoch_tracker import CRASH, history
from tests.client.test_runtime import Recorder
from tests.replica.parts import CLIENT, DOMAIN

pytestmark = pytest.mark.anyio

GENESIS, LINKS = chain_of("raft", "pbft", "raft")


def client_with(connector: Recorder, *, is_given_the_chain: bool = False) -> ClientRuntime:
    settings = ClientSettings(genesis=GENESIS, links=LINKS[:1] if is_given_the_chain else ())
    client = ClientRuntime(CLIENT, DOMAIN, CRASH, connector, settings)
    for replica in (0, 3):
        client.on_up(replica)
    client.on_answer(3, history(0))
    client.on_answer(0, history(1, LINKS[:1]))
    return client


@pytest.mark.parametrize("is_given_the_chain", [False, True])
async def test_the_replies_of_a_member_count_once_it_has_left_the_crash_tolerant_epoch(is_given_the_chain):
    connector = Recorder()
    client = client_with(connector, is_given_the_chain=is_given_the_chain)
    opened = canonical(SessionOpened(decode_request(connector.last).nonce, (1, 0)))
    for replica in (0, 3):
        client.on_replies(replica, [opened])
    assert not client._sessions.is_open
    client.on_answer(3, history(1))
    client.on_replies(3, [opened])
    assert client._sessions.is_open


async def test_its_stale_reads_do_not_count_either():
    class Answering(Recorder):
        def ask(self, replica, question):
            asked.append((replica, ADMIN_REQUESTS.decode(question).id))
            return replica in (0, 3)

    async def answer():
        await anyio.wait_all_tasks_blocked()
        for replica, number in asked:
            if number:
                client.on_answer(replica, AdminResponse(number, b"false"))
        await anyio.wait_all_tasks_blocked()
        client.close()

    asked = []
    client = client_with(Answering())
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(answer)
        accepted = await client._queries.equal_reply(StaleQuery(b""), client._send_query, [].append)
    assert accepted is None


async def test_members_are_polled_as_they_connect_and_until_they_count(monkeypatch):
    monkeypatch.setattr(epoch_tracker, "POLL_S", 3_600)
    tracker, polled = EpochTracker(CRASH, GENESIS, [].append, links=LINKS[:1]), []
    tracker.on_up(3)
    tracker.on_history(3, history(0))
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(tracker.poll, lambda replica, request: polled.append(replica))
        await anyio.wait_all_tasks_blocked()
        tracker.on_up(1)
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert polled == [3, 1, 3]
