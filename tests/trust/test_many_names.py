"""An authority that issues itself many names gets no more of a member's resources than any other authority."""

from collections import Counter
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

from bftkit.client.admin_messages import GetEpochs, GetStatus
from bftkit.errors import HandshakeRefused
from bftkit.host.clock import SystemClock
from bftkit.host.network.authenticator import ADDRESSES_KEPT, Authenticator
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.listener import UnauthenticatedConnections
from bftkit.host.network.quotas import CONCURRENT_REQUESTS, InputQuota
from bftkit.node.history.waiting import Waiter, Waiting
from bftkit.protocol.reconfig.lease import ConfirmationRelay
from bftkit.replication.member.gossip.messages import ClaimSlot, PassOn
from bftkit.replication.member.gossip.server import TENURE_MS
from bftkit.replication.member.history.server import HistoryServer
from bftkit.replication.member.requests import MAX_OBSERVER_QUEUES, PER_TURN
from bftkit.replication.replica.batching.client_queue import RequestQueue
from bftkit.replication.replica.inputs import Submission
from bftkit.replication.replica.sync.read_index import MAX_READERS, ReadQueue
from tests.replication.member.parts import Driven, Line
from tests.replication.member.test_requests import Rig, flood
from tests.replication.observer.test_server import visitor

HOSTILE = [b"evil/%d" % number for number in range(300)]
HONEST = b"good/shop"


def test_signature_verification():
    rig, requests = Rig(), flood(PER_TURN)
    for holder in (*HOSTILE[:40], HONEST):
        rig.requests.connect(line := Line(holder=holder))
        rig.send(line, *requests)
    rig.turn()
    assert Counter(each.client for each in rig.submitted)[HONEST] == PER_TURN // 2


def test_room_and_turns_in_the_mempool():
    queue, size = RequestQueue(), 16_384
    capacity = size * len(HOSTILE)
    for holder in (*HOSTILE, *[HONEST] * 300, *HOSTILE):
        queue.evict_for(holder, size, capacity)
        if queue.size + size <= capacity:
            queue.append(Submission(1, b"", bytes(size), 1, holder))
    served = [queue.popleft().client for _ in range(len(queue))]
    assert served.count(HONEST) == pytest.approx(150, abs=1)
    assert served[:40].count(HONEST) == 20


def test_room_for_reads():
    queue = ReadQueue[bytes](1)
    for holder in (*HOSTILE, HONEST):
        while queue.has_room_for(holder):
            queue.add_with_index(holder, 0, holder, 5)
    assert queue.due(5).count(HONEST) == MAX_READERS // 4


def test_relayed_confirmations():
    relay = ConfirmationRelay[None]()
    assert not all(relay.admit(b"", holder, None, 0) for holder in HOSTILE)
    assert all(relay.admit(b"%d" % nonce, HONEST, None, 0) for nonce in range(20))


def test_the_queue_for_an_observer_slot():
    driven = Driven()
    for holder in (*HOSTILE[:50], HONEST, *HOSTILE[50:100]):
        visitor(driven, holder.decode(), ClaimSlot())
    driven.turn()
    driven.wait(3 * TENURE_MS // 2)
    assert driven.member.observers.served == [HONEST.decode()]


def test_requests_that_observers_forward():
    driven = Driven()
    for holder in (*HOSTILE, HONEST):
        visitor(driven, holder.decode(), PassOn((b"request",)))
    assert driven.member.requests.depth == MAX_OBSERVER_QUEUES + 1


def test_pages_of_the_history():
    context: Any = SimpleNamespace(effects=[], call_later=lambda *_: None)
    server: Any = HistoryServer(context)
    for holder in (*HOSTILE, HONEST):
        server.take(holder, holder, lambda page: None, holder)
    for _ in range(2):
        server._read_next()
    assert context.effects[-1].request == HONEST


def test_known_addresses():
    endpoint = Authenticator(lambda: None, {}, credentials=None)
    endpoint._add_host(("client", "192.0.2.1"), "192.0.2.1", "good")
    for host in (f"2001:db8::{number:x}" for number in range(ADDRESSES_KEPT + 1)):
        endpoint._add_host(("client", host), host, "evil")
    assert endpoint.known_hosts.get("192.0.2.1") == b"good"


@pytest.mark.anyio
@pytest.mark.parametrize("holds_slots", [False, True])
async def test_handshakes_from_known_addresses(holds_slots):
    def is_admitted(host: str, authority: bytes) -> bool:
        try:
            slot = pool.admit(host, is_known=True, has_sent=True, authority=authority)
        except HandshakeRefused:
            return False
        if not holds_slots:
            pool.release(slot)
        return True

    clock: Any = SimpleNamespace(now_ms=lambda: 0)
    pool = UnauthenticatedConnections(NetworkTuning(), clock)
    assert not all(is_admitted(f"2001:db8::{number:x}", b"evil") for number in range(1_000))
    assert is_admitted("192.0.2.1", b"good")


@pytest.mark.anyio
async def test_watches_and_block_readers():
    waiting = Waiting(lambda waiter: None)
    admitted = [waiting.add(Waiter(0, lambda response: None, holder, weight=100)) for holder in (*HOSTILE, HONEST)]
    assert admitted[-2:] == [False, True]


@pytest.mark.anyio
async def test_admin_requests_in_progress():
    async def work() -> None:
        started.append(True)
        await finish.wait()

    started, finish, quota = list[bool](), anyio.Event(), InputQuota(SystemClock())
    async with anyio.create_task_group() as tasks:
        for kind in (*[GetStatus] * len(HOSTILE), GetEpochs):
            tasks.start_soon(quota.perform, kind, work, lambda *times: None)
        await anyio.wait_all_tasks_blocked()
        assert len(started) == CONCURRENT_REQUESTS + 1
        finish.set()
    assert len(started) == len(HOSTILE) + 1
