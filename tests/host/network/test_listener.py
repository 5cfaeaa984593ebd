"""The listener under load: limits on unauthenticated connections, and a lack of file descriptors."""

import heapq
import resource
import socket
import struct
import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress

import anyio
import pytest
from anyio.abc import SocketAttribute

from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.host.network.authenticator import ADDRESSES_KEPT, HANDSHAKE_BYTES, Authenticator
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.dialer import dial
from bftkit.host.network.listener import (
    ATTEMPT_PAUSE_MS,
    FAILURE_PAUSE_MS,
    FREE_ATTEMPTS,
    FREE_FAILURES,
    REFUSALS_KEPT,
    ROUND_CONNECTIONS,
    ROUND_PAUSE_S,
    Listener,
    Refusals,
    UnauthenticatedConnections,
    accept_all,
    host_and_port,
)
from bftkit.host.network.socket_stream import MIN_READ_BYTES, DirectStream
from tests.host.network.tcp_members import QUICK, Cluster, running
from tests.node.parts import Hands

CROWDED = NetworkTuning(max_unauthenticated=10, max_unauthenticated_per_address=2, unauthenticated_grace_ms=20)


@pytest.mark.anyio
async def test_unauthenticated_connections_are_limited_per_address_except_loopback():
    connections = UnauthenticatedConnections(CROWDED)
    first = connections.admit("192.0.2.1")
    connections.admit("192.0.2.1")
    with pytest.raises(HandshakeRefused, match="from this address"):
        connections.admit("192.0.2.1")
    for host in ("192.0.2.2", "::1", "127.0.0.1", "127.0.0.1", "127.0.0.1"):
        connections.admit(host)
    connections.release(first)
    connections.release(first)
    connections.admit("192.0.2.1")
    assert len(connections) == 7


@pytest.mark.anyio
async def test_the_oldest_unauthenticated_connection_makes_room():
    patient = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=2, unauthenticated_grace_ms=60_000))
    oldest = patient.admit("127.0.0.1")
    patient.admit("127.0.0.1")
    with pytest.raises(HandshakeRefused, match="too many unauthenticated connections"):
        patient.admit("127.0.0.1")
    assert not oldest.scope.cancel_called
    hasty = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=2, unauthenticated_grace_ms=0))
    places = [hasty.admit("127.0.0.1") for _ in range(3)]
    assert [place.scope.cancel_called for place in places] == [True, False, False]
    assert len(hasty) == 2


@pytest.mark.anyio
async def test_the_grace_period_uses_the_given_clock():
    clock = Hands()
    connections = UnauthenticatedConnections(
        NetworkTuning(max_unauthenticated=1, unauthenticated_grace_ms=60_000), clock
    )
    oldest = connections.admit("127.0.0.1")
    clock.now += 59_999
    with pytest.raises(HandshakeRefused, match="too many unauthenticated connections"):
        connections.admit("127.0.0.1")
    clock.now += 1
    connections.admit("127.0.0.1")
    assert oldest.scope.cancel_called


def fail(connections, host, count):
    for _ in range(count):
        connections.charge(host)


def wait_ms(connections, host):
    """Return how long a new connection from an address would wait."""
    place = connections.admit(host)
    connections.release(place, is_authenticated=True)
    return place.turn - connections._clock.now_ms()


@pytest.mark.anyio
@pytest.mark.parametrize("host", ["192.0.2.1", "127.0.0.1"])
async def test_only_an_address_that_has_failed_often_and_lately_waits(host):
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(), clock)
    for _ in range(2):
        fail(connections, host, FREE_FAILURES)
        assert wait_ms(connections, host) == 0
        fail(connections, host, 3)
        assert (wait_ms(connections, host), wait_ms(connections, "192.0.2.2")) == (3 * FAILURE_PAUSE_MS, 0)
        clock.now += 3_600_000


@pytest.mark.anyio
@pytest.mark.parametrize(("host", "places"), [("192.0.2.1", 8), ("127.0.0.1", 64)])
async def test_a_flood_in_all_places_fails_four_times_a_second_and_its_debt_is_bounded(host, places):
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(), clock)
    turns, failures, end = [clock.now] * places, 0, clock.now + 60_000
    while turns[0] < end and failures < 10_000:
        clock.now = turns[0]
        connections.charge(host)
        failures += 1
        wait = wait_ms(connections, host)
        assert wait <= places * FAILURE_PAUSE_MS
        heapq.heapreplace(turns, clock.now + wait)
    assert 60 * 4 <= failures <= 60 * 4 + FREE_FAILURES + places


@pytest.mark.anyio
async def test_a_flood_cannot_push_out_a_connection_that_waits_or_has_just_begun():
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=1), clock)
    fail(connections, "127.0.0.1", FREE_FAILURES + 50)
    member = connections.admit("127.0.0.1")
    fail(connections, "127.0.0.1", 50)
    for step_ms in (50 * FAILURE_PAUSE_MS - 1, 1_000):
        clock.now += step_ms
        with pytest.raises(HandshakeRefused, match="too many unauthenticated connections"):
            connections.admit("127.0.0.1")
    clock.now += 1
    connections.admit("127.0.0.1")
    assert member.scope.cancel_called


@pytest.mark.anyio
async def test_a_connection_whose_turn_is_too_late_is_refused_and_a_later_one_is_not():
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(handshake_timeout_ms=20), clock)
    fail(connections, "127.0.0.1", FREE_FAILURES + 1)
    clock.now += FAILURE_PAUSE_MS - 11
    with pytest.raises(HandshakeRefused, match="too many failed handshakes"):
        await connections.wait_for_turn(connections.admit("127.0.0.1"))
    clock.now += 1
    await connections.wait_for_turn(connections.admit("127.0.0.1"))


@pytest.mark.anyio
async def test_waiting_connections_make_room_for_another_address():
    connections = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=2), Hands())
    fail(connections, "127.0.0.1", FREE_FAILURES + 1)
    first = connections.admit("127.0.0.1")
    connections.charge("127.0.0.1")
    last = connections.admit("127.0.0.1")
    connections.admit("192.0.2.1")
    assert (first.scope.cancel_called, last.scope.cancel_called, len(connections)) == (False, True, 2)


@pytest.mark.anyio
async def test_only_the_addresses_that_have_failed_last_are_kept():
    connections = UnauthenticatedConnections(NetworkTuning(), Hands())
    for number in range(2 * ADDRESSES_KEPT):
        fail(connections, f"2001:db8::{number:x}", 1)
        fail(connections, "192.0.2.1", 1)
    assert len(connections._paid_at) == ADDRESSES_KEPT
    assert wait_ms(connections, "192.0.2.1") == (2 * ADDRESSES_KEPT - FREE_FAILURES) * FAILURE_PAUSE_MS


def try_admit(connections, host, **signs):
    with suppress(HandshakeRefused):
        return connections.admit(host, **signs)


@pytest.mark.full
@pytest.mark.anyio
@pytest.mark.parametrize("holds", [False, True])
@pytest.mark.parametrize(
    ("flood", "correct"),
    [
        ({}, {"has_sent": True}),
        ({"has_sent": True}, {"is_known": True}),
        ({"is_known": True}, {"is_known": True, "has_sent": True}),
    ],
)
async def test_a_flood_from_new_addresses_gets_twenty_places_a_second_and_none_of_a_higher_rank(flood, correct, holds):
    clock = Hands()
    connections, admitted = UnauthenticatedConnections(NetworkTuning(), clock), 0
    for number in range(20_000):
        clock.now += 1
        if place := try_admit(connections, f"2001:db8::{number:x}", **flood):
            admitted += 1
            if not holds:
                connections.release(place)
        if number % 10 == 0:
            connections.release(connections.admit("192.0.2.1", **correct), is_authenticated=True)
        assert len(connections) <= NetworkTuning().max_unauthenticated
    assert admitted <= 20 * 20 + FREE_ATTEMPTS + 1
    clock.now += NetworkTuning().unauthenticated_grace_ms + ATTEMPT_PAUSE_MS
    connections.admit("192.0.2.2", **flood)


@pytest.mark.anyio
async def test_a_flood_never_pushes_out_a_connection_of_a_higher_rank():
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=2), clock)
    fail(connections, "192.0.2.1", FREE_FAILURES + 8)
    member = connections.admit("192.0.2.1", is_known=True)
    for number in range(100):
        clock.now += 100
        try_admit(connections, f"2001:db8::{number:x}", has_sent=True)
    assert not member.scope.cancel_called


@pytest.mark.anyio
async def test_a_few_addresses_that_keep_failing_leave_the_budget_of_new_clients_alone():
    clock = Hands()
    connections = UnauthenticatedConnections(NetworkTuning(), clock)
    for number in range(5_000):
        clock.now += 1
        if place := try_admit(connections, f"192.0.2.{number % 50}", has_sent=True):
            connections.release(place)
        connections.release(connections.admit(f"2001:db8::{number:x}", has_sent=True), is_authenticated=True)


@asynccontextmanager
async def port_with_a_stopped_clock(directory, tuning=QUICK):
    """Yield the listener of n1, its refusals, and the authenticator of n0."""
    cluster, refusals = Cluster(directory, ("n0", "n1")), Refusals()
    member, victim = (
        Authenticator(cluster.identity(name), cluster.members, credentials=cluster.files("node", name), tuning=tuning)
        for name in cluster.members
    )
    victim.clock = Hands()
    listener = Listener("127.0.0.1:0", victim, refusals)
    await listener.open()
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(listener.run, close, lambda address, reason: None)
            yield listener, refusals, member
            tasks.cancel_scope.cancel()


@pytest.fixture
def by_address_only(monkeypatch):
    """Ignore tickets, and accept silent connections without a delay."""
    monkeypatch.setattr(Authenticator, "ticket_in", lambda self, sent: None)
    monkeypatch.setattr("bftkit.host.network.listener.HAS_DEFERRED_ACCEPT", False)


async def close(connection):
    connection.close("enough")
    await connection.run()


async def until(condition):
    while not condition():
        await anyio.sleep(0.002)


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.usefixtures("by_address_only")
async def test_a_failed_handshake_delays_the_next_and_a_probe_or_a_success_does_not(tmp_path):
    async with port_with_a_stopped_clock(tmp_path) as (listener, refusals, member):
        connections = listener._pools.common
        fail(connections, "127.0.0.1", FREE_FAILURES + 1)
        await (await anyio.connect_tcp(*host_and_port(listener.address))).aclose()
        with pytest.raises(HandshakeRefused, match="peer name mismatch"):
            await dial(member, listener.address, "another")
        await until(lambda: refusals.total == 2)
        began = anyio.current_time()
        await close(await dial(member, listener.address, "n1"))
        assert anyio.current_time() - began >= 1.5 * FAILURE_PAUSE_MS / 1_000
        await until(lambda: not connections)
        assert wait_ms(connections, "127.0.0.1") == 2 * FAILURE_PAUSE_MS


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.usefixtures("by_address_only")
async def test_a_connection_that_loses_its_place_while_it_waits_is_closed(tmp_path):
    async with port_with_a_stopped_clock(tmp_path, NetworkTuning(max_unauthenticated=1)) as (listener, _, _):
        connections = listener._pools.common
        fail(connections, "127.0.0.1", 10_000)
        async with await anyio.connect_tcp(*host_and_port(listener.address)) as waiting:
            await until(lambda: len(connections) == 1)
            connections.admit("192.0.2.1")
            with pytest.raises(anyio.EndOfStream):
                await waiting.receive()


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has all of 127.0.0.0/8")
@pytest.mark.parametrize("data", [b"", b"\x16"])
@pytest.mark.parametrize("known_by", ["dialling", "being dialled"])
@pytest.mark.usefixtures("by_address_only")
async def test_a_member_connects_at_its_first_attempt_during_a_flood_from_new_addresses(tmp_path, data, known_by):
    async with port_with_a_stopped_clock(tmp_path) as (listener, refusals, member):
        if known_by == "dialling":
            await close(await dial(member, listener.address, "n1"))
            await until(lambda: listener._endpoint.known_hosts)
        else:
            # The handshake need not succeed: the member's port may be flooded too.
            with pytest.raises(HandshakeRefused):
                await dial(listener._endpoint, listener.address, "n0")
            await until(lambda: refusals.total)
        before, places = refusals.total, QUICK.max_unauthenticated
        with ExitStack() as flood:
            for wave in range(1, 5):
                for number in range(1, 101):
                    source = f"127.64.{wave}.{number}", 0
                    caller = socket.create_connection(host_and_port(listener.address), source_address=source)
                    flood.enter_context(caller).send(data)
                await until(lambda wave=wave: refusals.total - before == 100 * wave - places)
            assert len(listener._pools.common) == places
            assert len(anyio.get_running_tasks()) < 2 * places
            await close(await dial(member, listener.address, "n1"))
        assert listener._endpoint.known_hosts.keys() == {"127.0.0.1"}


@pytest.mark.anyio
@pytest.mark.network
async def test_a_flood_is_accepted_in_rounds_with_pauses():
    refusals, times = Refusals(), []

    def refuse(accepted, address):
        accepted.close()
        refusals.note(address[0], "no")
        times.append(anyio.current_time())

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as multi, anyio.create_task_group() as tasks:
        tasks.start_soon(accept_all, multi.listeners[0], refuse, refusals)
        with anyio.fail_after(60):
            for wave in range(1, 11):
                for _ in range(100):
                    socket.create_connection(multi.extra(SocketAttribute.local_address)).close()
                while len(times) < 100 * wave:
                    await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    # A slow machine only makes the pauses longer.
    assert all(
        later - earlier > ROUND_PAUSE_S / 2 for earlier, later in zip(times, times[ROUND_CONNECTIONS:], strict=False)
    )


@pytest.mark.anyio
@pytest.mark.network
async def test_a_handshake_that_arrives_byte_by_byte_ends_after_few_reads(tmp_path, monkeypatch):
    reads, receive = [], DirectStream.receive

    async def counted(self, max_bytes):
        reads.append(max_bytes)
        return await receive(self, max_bytes)

    monkeypatch.setattr(DirectStream, "receive", counted)
    async with (
        port_with_a_stopped_clock(tmp_path) as (listener, refusals, _),
        await anyio.connect_tcp(*host_and_port(listener.address)) as caller,
    ):
        await caller.send(b"\x16\x03\x01\x40\x00")  # the header of a record of 16 KiB
        for sent in range(1, HANDSHAKE_BYTES // MIN_READ_BYTES + 1):
            await until(lambda sent=sent: len(reads) > sent)
            await caller.send(b"\0")
        await until(lambda: refusals.total)
        assert "too long" in refusals.latest()[0].reason


@pytest.mark.full
def test_a_member_has_one_known_address_and_clients_have_a_limited_number():
    endpoint = Authenticator(lambda: None, {}, credentials=None)
    endpoint._add_host(("peer", "n0"), "192.0.2.1")
    for number in range(2 * ADDRESSES_KEPT):
        endpoint._add_host(("peer", "n1"), "192.0.2.1" if number % 2 else f"2001:db8::{number:x}")
    endpoint._add_host(("peer", "n1"), "192.0.2.2")
    assert endpoint.known_hosts.keys() == {"192.0.2.1", "192.0.2.2"}
    for number in range(2 * ADDRESSES_KEPT):
        endpoint._add_host(("client", f"2001:db8::{number:x}"), f"2001:db8::{number:x}")
    assert len(endpoint.known_hosts) == ADDRESSES_KEPT


def test_equal_refusals_are_counted_together_and_the_latest_are_kept():
    refusals = Refusals()
    for _ in range(3):
        refusals.note("h", "again")
    for number in range(REFUSALS_KEPT - 1):
        refusals.note("h", f"reason {number}")
    assert refusals.latest()[0].count == 3
    refusals.note("h", "again")
    refusals.note("h", "new")
    assert [(each.reason, each.count) for each in refusals.latest()[-2:]] == [("again", 4), ("new", 1)]
    assert len(refusals.latest()) == REFUSALS_KEPT
    assert refusals.total == REFUSALS_KEPT + 4


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("[::1]:70", ("::1", 70)), ("*:0", ("*", 0)), (":1", None), ("h", None), ("h:x", None)],
)
def test_addresses(address, parts):
    if parts is None:
        with pytest.raises(ConfigurationError):
            host_and_port(address)
    else:
        assert host_and_port(address) == parts


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.usefixtures("by_address_only")
async def test_members_can_connect_despite_many_silent_connections(tmp_path):
    cluster = Cluster(tmp_path, ("n0", "n1"))
    with anyio.fail_after(60):
        async with AsyncExitStack() as crowd, running(cluster.transport("n1", tuning=CROWDED)) as (victim,):
            for _ in range(30):
                crowd.push_async_callback((await anyio.connect_tcp(*host_and_port(victim.transport.address))).aclose)
            async with running(cluster.transport("n0")) as (member,):
                await member.seen.until(lambda: member.seen.ups)
                member.say("n1", b"in")
                assert await victim.seen.payloads(1) == [("n0", b"in")]
            assert any("make room" in reason or "too many" in reason for reason in victim.reasons())


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.usefixtures("by_address_only")
async def test_a_lack_of_file_descriptors_does_not_end_the_listener(tmp_path):
    cluster = Cluster(tmp_path, ("n0", "n1"), secure=False)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")) as (victim,):
            with socket.socket() as waiting:
                waiting.setblocking(False)
                resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
                try:
                    waiting.connect_ex(host_and_port(victim.transport.address))
                    while not victim.reasons():
                        await anyio.sleep(0.002)
                finally:
                    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
                assert victim.reasons() == ["cannot accept: Too many open files"]
                async with running(cluster.transport("n0")) as (member,):
                    await member.seen.until(lambda: member.seen.ups)


@pytest.mark.anyio
@pytest.mark.network
async def test_a_connection_reset_before_it_is_served_does_not_end_the_listener(tmp_path):
    cluster = Cluster(tmp_path, ("n0", "n1"))
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")) as (victim,):
            for _ in range(50):
                with socket.create_connection(host_and_port(victim.transport.address)) as rude:
                    rude.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                await anyio.sleep(0.002)
            async with running(cluster.transport("n0")) as (member,):
                await member.seen.until(lambda: member.seen.ups)


@pytest.mark.anyio
async def test_a_connection_that_arrives_during_the_close_causes_no_error():
    """The test runner raises any error that a callback of the event loop leaves behind."""
    taken = []

    async def take_all() -> None:
        await accept_all(listener, lambda accepted, address: taken.append(accepted), Refusals())

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as multi:
        (listener,) = multi.listeners
        with socket.socket() as caller:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(take_all)
                await anyio.wait_all_tasks_blocked()
                caller.connect(listener.extra(SocketAttribute.local_address))
                await anyio.lowlevel.checkpoint()  # the loop has seen the connection, and has not woken the task yet
                tasks.cancel_scope.cancel()
            with anyio.fail_after(60):
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(take_all)
                    await until(lambda: taken)
                    tasks.cancel_scope.cancel()
            taken[0].close()
