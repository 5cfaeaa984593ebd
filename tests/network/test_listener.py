"""The listener under load: limits on unauthenticated connections, and a lack of file descriptors."""

import heapq
import resource
import socket
import struct
from contextlib import AsyncExitStack, asynccontextmanager

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketStream

from bftkit.errors import ConfigurationError, HandshakeRefused
from bftkit.network.authenticator import Authenticator
from bftkit.network.connection import NetworkTuning
from bftkit.network.dialer import dial
from bftkit.network.listener import (
    ADDRESSES_KEPT,
    FAILURE_PAUSE_MS,
    FREE_FAILURES,
    REFUSALS_KEPT,
    Listener,
    Refusals,
    UnauthenticatedConnections,
    accept,
    host_and_port,
)
from tests.network.tcp_members import QUICK, Cluster, running
from tests.node.parts import Hands

CROWDED = NetworkTuning(max_unauthenticated=10, max_unauthenticated_per_address=2, unauthenticated_grace_ms=20)


@pytest.mark.anyio
async def test_unauthenticated_connections_are_limited_per_address_except_loopback():
    connections = UnauthenticatedConnections(CROWDED)
    first = connections.admit("192.0.2.1")
    connections.admit("192.0.2.1")
    with pytest.raises(HandshakeRefused, match="from this address"):
        connections.admit("192.0.2.1")
    for host in ("192.0.2.2", "::1", "127.0.0.1", "127.0.0.2", "127.0.0.1"):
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
    assert not oldest.cancel_called
    hasty = UnauthenticatedConnections(NetworkTuning(max_unauthenticated=2, unauthenticated_grace_ms=0))
    scopes = [hasty.admit("127.0.0.1") for _ in range(3)]
    assert [scope.cancel_called for scope in scopes] == [True, False, False]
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
    assert oldest.cancel_called


def fail(connections, host, count):
    for _ in range(count):
        connections.charge(host)


def wait_ms(connections, host):
    """Return how long a new connection from an address would wait."""
    scope = connections.admit(host)
    _, turn = connections._scopes[scope]
    connections.release(scope)
    return turn - connections._clock.now_ms()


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
    assert member.cancel_called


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
    assert (first.cancel_called, last.cancel_called, len(connections)) == (False, True, 2)


@pytest.mark.anyio
async def test_only_the_addresses_that_have_failed_last_are_kept():
    connections = UnauthenticatedConnections(NetworkTuning(), Hands())
    for number in range(2 * ADDRESSES_KEPT):
        fail(connections, f"2001:db8::{number:x}", 1)
        fail(connections, "192.0.2.1", 1)
    assert len(connections._paid_at) == ADDRESSES_KEPT
    assert wait_ms(connections, "192.0.2.1") == (2 * ADDRESSES_KEPT - FREE_FAILURES) * FAILURE_PAUSE_MS


@asynccontextmanager
async def port_with_a_stopped_clock(folder, tuning=QUICK):
    """Yield the listener of n1, its refusals, and the authenticator of n0."""
    cluster, refusals = Cluster(folder, ("n0", "n1")), Refusals()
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


async def close(connection):
    connection.close("enough")
    await connection.run()


async def until(condition):
    while not condition():
        await anyio.sleep(0.002)


@pytest.mark.anyio
@pytest.mark.network
async def test_a_failed_handshake_delays_the_next_and_a_probe_or_a_success_does_not(tmp_path):
    async with port_with_a_stopped_clock(tmp_path) as (listener, refusals, member):
        connections = listener._unauthenticated
        fail(connections, "127.0.0.1", FREE_FAILURES + 1)
        await (await anyio.connect_tcp(*host_and_port(listener.address))).aclose()
        with pytest.raises(HandshakeRefused, match="answers at the address of"):
            await dial(member, listener.address, "another")
        await until(lambda: refusals.total == 2)
        began = anyio.current_time()
        await close(await dial(member, listener.address, "n1"))
        assert anyio.current_time() - began >= 1.5 * FAILURE_PAUSE_MS / 1_000
        await until(lambda: not connections)
        assert wait_ms(connections, "127.0.0.1") == 2 * FAILURE_PAUSE_MS


@pytest.mark.anyio
@pytest.mark.network
async def test_a_connection_that_loses_its_place_while_it_waits_is_closed(tmp_path):
    async with port_with_a_stopped_clock(tmp_path, NetworkTuning(max_unauthenticated=1)) as (listener, _, _):
        connections = listener._unauthenticated
        fail(connections, "127.0.0.1", 10_000)
        async with await anyio.connect_tcp(*host_and_port(listener.address)) as waiting:
            await until(lambda: len(connections) == 1)
            connections.admit("192.0.2.1")
            with pytest.raises(anyio.EndOfStream):
                await waiting.receive()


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
    streams: list[SocketStream] = []

    async def take_one() -> None:
        streams.append(await accept(listener))

    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as multi:
        (listener,) = multi.listeners
        with socket.socket() as caller:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(take_one)
                await anyio.wait_all_tasks_blocked()
                caller.connect(listener.extra(SocketAttribute.local_address))
                await anyio.lowlevel.checkpoint()  # the loop has seen the connection, and has not woken the task yet
                tasks.cancel_scope.cancel()
            if not streams:
                with anyio.fail_after(60):
                    await take_one()
            await streams[0].aclose()
