"""Which member a client sends to, by what the members say of themselves; and what one command costs it."""

import sys
from contextlib import nullcontext

import anyio
import pytest

from bftkit.app.execution.requests import Reason, Reply, SessionOpened, decode_request
from bftkit.client.admin_messages import AVAILABILITY, LEADERSHIP, AdminResponse
from bftkit.client.config import ClientSettings
from bftkit.client.runtime import ClientRuntime
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.errors import NotReady
from tests.client.client_world import make_genesis
from tests.replication.replica.parts import CLIENT, DOMAIN

pytestmark = pytest.mark.anyio


class Recorder:
    """A connector that only records which replicas get requests."""

    def __init__(self):
        self.receivers, self.last = [], b""

    def send(self, replica, requests):
        self.receivers.append(replica)
        self.last = requests[-1]

    def ask(self, replica, question):
        return True


class Rig:
    def __init__(self, model=FaultModel.BYZANTINE, **options):
        self.connector, settings = Recorder(), ClientSettings(genesis=make_genesis(4, model), **options)
        self.client = ClientRuntime(CLIENT, DOMAIN, Quorum.of(model, 4), self.connector, settings)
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
        self.client.on_answer(
            replica, AdminResponse(AVAILABILITY, refusal=None if is_available else Reason.unavailable("it lags"))
        )
        return self.connector.receivers

    def claim(self, replica, *, leads):
        self.client.on_answer(
            replica, AdminResponse(LEADERSHIP, refusal=None if leads else Reason.unavailable("it follows"))
        )

    def command(self, *, is_answered=True):
        """Return the replicas that get a new command."""
        self.connector.receivers.clear()
        run, _ = self.client._sessions.next_session(0, 1).submit_one(b"command")
        self.client._flush_submitted()
        if is_answered:
            self.answer(run.first)
        return self.connector.receivers

    def answer(self, sequence):
        for replica in (1, 2):
            self.client.on_replies(replica, [canonical(Reply((1, 0), sequence, 1, 2, (b"done",)))])

    async def contacts(self):
        """Return the replicas that get a new command, and a new read."""
        self.connector.receivers.clear()
        with anyio.move_on_after(0.001):
            await self.client.commands.submit(b"command", 60)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.client._flush.run)
            tasks.start_soon(self.client._reads.read, b"query", 60)
            await anyio.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()
        return self.connector.receivers


async def test_a_session_without_a_contact_follows_the_primary_that_f_plus_one_members_name():
    for contact, expected in ((None, [0, 3]), (1, [1, 1])):
        rig, used = Rig(contact=contact), []
        rig.open_session()
        for replica in (3, 2):
            rig.client.on_answer(replica, AdminResponse(LEADERSHIP, b"replica 3"))
            used += rig.command()
        assert used == expected


async def test_a_member_that_returns_gets_nothing_until_it_says_that_it_is_available():
    rig = Rig()
    rig.open_session()
    assert await rig.contacts() == [0, 0]
    rig.client.on_down(0, Reason.unavailable("killed"))
    rig.client.on_up(0)
    assert await rig.contacts() == [1, 1]
    assert rig.announce(0, is_available=True) == []
    rig.answer(1)
    rig.answer(2)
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
        tasks.start_soon(rig.client._reads.read, b"query", 60)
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


async def test_commands_go_to_the_leader_while_it_is_there_and_available():
    rig = Rig(FaultModel.CRASH)
    rig.open_session()
    rig.claim(2, leads=True)
    assert rig.command() == [2]
    rig.claim(1, leads=True)
    rig.claim(2, leads=False)
    assert rig.command() == [1]
    rig.announce(1, is_available=False)
    assert rig.command() == [2]
    rig.client.on_down(1, Reason.unavailable("killed"))
    assert rig.command() == [0]
    rig.claim(3, leads=True)
    rig.claim(3, leads=False)
    assert rig.command() == [0]


async def test_a_command_to_the_leader_does_not_overtake_those_under_way():
    rig = Rig(FaultModel.CRASH)
    rig.open_session()
    assert rig.command(is_answered=False) == [0]
    rig.claim(2, leads=True)
    assert rig.command(is_answered=False) == []
    rig.answer(1)
    assert rig.connector.receivers == [2], "so also a client that always has commands under way gets there"


async def test_commands_are_sent_again_when_one_reply_no_longer_suffices():
    """The other members may have executed them already, without a reply."""
    rig = Rig(FaultModel.CRASH)
    rig.open_session()
    rig.client._use_quorum(Quorum.of(FaultModel.CRASH, 4))
    assert rig.command(is_answered=False) == [0]
    rig.client._use_quorum(Quorum.of(FaultModel.BYZANTINE, 4))
    assert rig.connector.receivers == [0, 0]


async def test_a_member_of_a_byzantine_group_cannot_draw_clients_to_itself():
    rig = Rig()
    rig.open_session()
    rig.claim(3, leads=True)
    assert rig.command() == [0]


async def test_a_lone_command_costs_few_calls():
    rig, calls = Rig(), list[str]()
    rig.open_session()
    reply = canonical(Reply((1, 0), 1, 1, 2, (b"done",)))

    def count(frame, event, _):
        if event == "call" and frame.f_globals["__name__"].startswith("bftkit."):
            calls.append(frame.f_code.co_qualname)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(rig.client._flush.run)
        await anyio.wait_all_tasks_blocked()
        sys.setprofile(count)
        try:
            async with anyio.create_task_group() as caller:
                caller.start_soon(rig.client.commands.submit, b"command", 60)
                while not rig.connector.receivers:
                    await anyio.sleep(0)
                for replica in range(4):
                    rig.client.on_replies(replica, [reply])
        finally:
            sys.setprofile(None)
        tasks.cancel_scope.cancel()
    assert len(calls) <= 102, calls  # including the two that wake the flushing task on trio


@pytest.mark.parametrize("handshake", ["succeeds", "fails"])
async def test_a_client_without_sessions_waits_for_the_members_that_it_learns_of_while_it_opens(monkeypatch, handshake):
    class Replaced(Recorder):
        def follow(self, members, changed):
            pass

        async def run(self, sink, *, task_status):
            sink.on_up(0)
            sink._use_members(make_genesis(2, FaultModel.CRASH).config.members[1:], [0])
            task_status.started()
            await anyio.sleep(0.05)
            if handshake == "succeeds":
                sink.on_up(0)
            else:
                sink.on_down(0, Reason.unavailable("connection refused"))

    monkeypatch.setattr("bftkit.client.epochs.tracker.SETTLE_S", 0)
    settings = ClientSettings(genesis=make_genesis(1, FaultModel.CRASH), sessions=0, open_timeout_s=200)
    client = ClientRuntime(CLIENT, DOMAIN, Quorum.of(FaultModel.CRASH, 1), Replaced(), settings)
    async with anyio.create_task_group() as tasks:
        with pytest.raises(NotReady, match="connection refused") if handshake == "fails" else nullcontext():
            await tasks.start(client.run)
        tasks.cancel_scope.cancel()


async def test_a_client_without_sessions_does_not_wait_for_members_that_were_removed(monkeypatch):
    class Shrunk(Recorder):
        def follow(self, members, changed):
            pass

        async def run(self, sink, *, task_status):
            sink.on_up(0)
            sink._use_members(genesis.config.members[:1], [1, 2])
            task_status.started()

    monkeypatch.setattr("bftkit.client.epochs.tracker.SETTLE_S", 0)
    genesis = make_genesis(3, FaultModel.CRASH)
    settings = ClientSettings(genesis=genesis, sessions=0, open_timeout_s=200)
    client = ClientRuntime(CLIENT, DOMAIN, Quorum.of(FaultModel.CRASH, 3), Shrunk(), settings)
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            await tasks.start(client.run)
            tasks.cancel_scope.cancel()
