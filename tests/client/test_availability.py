"""A client sends nothing to a member that has returned, lags or is stalled, while another one is available."""

import anyio
import pytest

from bftkit.client.admin_messages import AVAILABILITY, AdminResponse
from bftkit.client.config import ClientSettings
from bftkit.client.runtime import ClientRuntime
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.execution.requests import SessionOpened, decode_request
from tests.replica.parts import CLIENT, DOMAIN

pytestmark = pytest.mark.anyio


class Recorder:
    """A connector that only records which replicas get requests."""

    def __init__(self):
        self.receivers, self.last = [], b""

    def send(self, replica, requests):
        self.receivers.append(replica)
        self.last = requests[-1]


class Rig:
    def __init__(self):
        self.connector = Recorder()
        self.client = ClientRuntime(
            CLIENT, DOMAIN, Quorum.of(FaultModel.BYZANTINE, 4), self.connector, ClientSettings()
        )
        for replica in range(4):
            self.client.on_up(replica)

    def open_session(self):
        opened = canonical(SessionOpened(decode_request(self.connector.last).nonce, (1, 0)))
        for replica in (1, 2):
            self.client.on_replies(replica, [opened])
        self.connector.receivers.clear()

    def announce(self, replica, *, is_available):
        """Return the replicas that get requests because of an announcement."""
        self.connector.receivers.clear()
        self.client.on_answer(replica, AdminResponse(AVAILABILITY, is_available, b""))
        return self.connector.receivers

    async def contacts(self):
        """Return the replicas that get a new command, and a new read."""
        self.connector.receivers.clear()
        with anyio.move_on_after(0.001):
            await self.client.commands.submit(b"command", 60)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.client._flush_submitted)
            tasks.start_soon(self.client.read, b"query", 60, False)
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
        return self.connector.receivers


async def test_a_member_that_returns_gets_nothing_until_it_says_that_it_is_available():
    rig = Rig()
    rig.open_session()
    assert await rig.contacts() == [0, 0]
    rig.client.on_down(0, "killed")
    rig.client.on_up(0)
    assert await rig.contacts() == [1, 1]
    assert rig.announce(0, is_available=True) == []
    assert await rig.contacts() == [0, 0]


async def test_a_new_client_leaves_a_member_that_lags_without_a_timeout():
    rig = Rig()
    assert rig.connector.receivers == [0]
    assert rig.announce(0, is_available=False) == [1]
    assert rig.announce(0, is_available=False) == [], "a faulty member cannot make a client repeat requests"


async def test_a_read_leaves_a_member_that_stalls():
    rig = Rig()
    rig.open_session()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(rig.client.read, b"query", 60, False)
        await anyio.wait_all_tasks_blocked()
        assert rig.announce(0, is_available=False) == [1]
        tasks.cancel_scope.cancel()


async def test_members_get_requests_if_none_is_available():
    rig = Rig()
    rig.open_session()
    for replica in range(4):
        rig.announce(replica, is_available=False)
    assert await rig.contacts() == [0, 0]
    assert rig.announce(2, is_available=True) == [2]
