"""A client or another organization gets a bounded part of a client port's time, memory and handshake slots."""

import itertools
from collections import Counter
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import anyio
import pytest

from bftkit.errors import HandshakeRefused
from bftkit.host.clock import SystemClock
from bftkit.host.network import connection as framed, listener, quotas
from bftkit.host.network.connection import STEP_BYTES, NetworkTuning
from bftkit.host.network.credentials import create_authority
from bftkit.protocol.wire.framing import FrameType, encode_frame, frame_header
from tests.host.network.tcp_members import Cluster
from tests.node.frontend.test_client_listener import open_port
from tests.node.parts import Channel

pytestmark = [pytest.mark.anyio, pytest.mark.network]


def steps_take(seconds):
    return patch.object(framed, "thread_time", itertools.count(0, seconds).__next__)


@asynccontextmanager
async def shared_port():
    """Yield a port's handler, and a function that connects a new name of "own", "good" or "evil"."""
    with TemporaryDirectory() as directory:
        cluster, numbers, failure = Cluster(Path(directory)), itertools.count(), None
        authorities = {"own": cluster.authority} | {name: create_authority("demo", name) for name in ("good", "evil")}
        identity = partial(cluster.identity, authorities=tuple(each.entry() for each in authorities.values()))

        async def connect_as(authority):
            name = f"c{next(numbers)}"
            connection = await connect(name, files=cluster.files("client", name, authorities[authority]))
            await handler.until(lambda: any(each.name == name for each in handler.ups))
            return connection

        with patch.object(cluster, "identity", identity):
            async with open_port(cluster) as (_, handler, connect):
                try:
                    yield handler, connect_as
                except AssertionError as error:  # the task group would wrap it
                    failure = error
    if failure is not None:
        raise failure


async def echo(connection, *payloads):
    connection.send([part for payload in payloads for part in encode_frame(FrameType.REQUEST, payload)])
    answers: list[bytes] = []
    while len(answers) < len(payloads):
        answers += [bytes(frame.payload) for frame in await connection.receive()]
    assert answers == list(payloads)


async def test_more_connections_get_no_more_time():
    def count(connection, frames):
        decoded[connection.authority] += len(frames)
        take(connection, frames)

    with steps_take(1_000):
        async with shared_port() as (handler, connect):
            decoded, take, handler.take_frames = Counter[str](), handler.take_frames, count
            for _ in range(4):
                (await connect("evil")).send(encode_frame(FrameType.REQUEST, bytes(1_024)) * 50)
            for authority in ("good", "own", "own"):
                await echo(await connect(authority), b"served")
            assert decoded["evil"] <= STEP_BYTES // 1_024


async def test_a_client_of_the_own_organization_cannot_take_the_event_loop_either():
    def count(connection, frames):
        decoded[connection.name] += len(frames)
        take(connection, frames)

    with steps_take(1_000):
        async with shared_port() as (handler, connect):
            decoded, take, handler.take_frames = Counter[str](), handler.take_frames, count
            (await connect("own")).send(encode_frame(FrameType.REQUEST, bytes(1_024)) * 200)
            for _ in range(3):
                await echo(await connect("own"), b"served")
            assert decoded["c0"] <= STEP_BYTES // 1_024


@pytest.mark.parametrize(("elapsed_s", "delay_s"), [(0.2, 0.7), (3_600, 1.9)])
async def test_a_party_pays_for_the_event_loop_of_a_busy_machine_but_not_for_a_suspension(elapsed_s, delay_s):
    channel: Any = Channel(b"")
    channel.quota = quotas.InputQuota(SimpleNamespace(now_ms=lambda: 0))
    channel.charge(0.01, elapsed_s)
    assert (channel.quota.time.delay_s, channel.costs.current[b""].seconds) == (pytest.approx(delay_s), 0.01)


async def test_an_admin_request_costs_its_own_steps_and_its_work_in_threads():
    async def work() -> None:
        spend(1)
        await anyio.to_thread.run_sync(quotas.charged(spend), 20)
        is_waiting.set()
        try:
            await anyio.sleep_forever()
        finally:
            spend(300)

    def spend(seconds: int) -> None:
        clock.seconds += seconds

    clock, costs, is_waiting = SimpleNamespace(seconds=0), list[float](), anyio.Event()
    with patch.object(quotas, "thread_time", lambda: clock.seconds):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(quotas.InputQuota(SystemClock()).perform, int, work, lambda cpu_s, _: costs.append(cpu_s))
            await is_waiting.wait()
            spend(4_000)  # another task
            tasks.cancel_scope.cancel()
    assert costs[-1] == 20
    assert sum(costs) in (321, 341)  # this clock is shared, so the thread's time may also fall into a step


async def test_a_party_without_time_gets_no_admin_request_served():
    async def work() -> None:
        served.append(True)

    quota, served = quotas.InputQuota(SystemClock()), list[bool]()
    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(quota.perform, int, work, lambda *times: quota.time.charge(1_000))
            await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert served == [True]


async def test_throttled_connections_lose_nothing():
    payloads = [bytes([number]) * size for number, size in enumerate((1, 200_000, 0, 20_000, 5) * 2)]
    with steps_take(0.000_5):
        async with shared_port() as (_, connect), anyio.create_task_group() as tasks:
            for connection in [await connect("good") for _ in range(3)]:
                tasks.start_soon(echo, connection, *payloads)


async def test_turns_continue_when_the_serving_connection_closes():
    def step(name):
        turns.append(name)
        return turns.count(name) < 2

    turns: list[str] = []
    quota = quotas.InputQuota(SystemClock())
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks, anyio.create_task_group() as closing:
            quota.time.charge(1_000)
            closing.start_soon(quota.run_in_turn, partial(step, "closed"))
            for name in "ab":
                await anyio.wait_all_tasks_blocked()
                tasks.start_soon(quota.run_in_turn, partial(step, name))
            await anyio.wait_all_tasks_blocked()
            quota.time = quotas.TimeQuota(SystemClock())
            closing.cancel_scope.cancel()
    assert turns == list("abab")


@pytest.mark.parametrize("is_complete", [False, True])
async def test_unprocessed_frames_are_limited_for_each_authority(is_complete):
    async def occupy(authority):
        connection = await connect(authority)
        if is_complete:
            await echo(connection, bytes(size))
            handler.ups[-1].pause_reading()
        else:
            connection.send([frame_header(FrameType.REQUEST, 0), frame_header(FrameType.REQUEST, size)])
            await connection.receive()
        return handler.ups[-1].reason is None

    size = 100_000
    with patch.object(quotas, "INPUT_BYTES", 4 * size - 1):
        async with shared_port() as (handler, connect):
            assert [await occupy("evil") for _ in range(2)] == [True, True]
            is_complete = False
            assert [await occupy(each) for each in ("evil", "evil", "good")] == [True, False, True]
            handler.ups[0].close("its memory is released")
            assert await occupy("evil")


async def test_successful_handshakes_of_other_organizations_are_rate_limited():
    with patch.object(listener, "HANDSHAKE_S", 1_000):
        async with shared_port() as (_, connect):
            # The address counts as "evil" only after the first handshake of that authority.
            for authority in ("own", "own", "own", "evil", "evil"):
                await connect(authority)
            with anyio.move_on_after(0.3) as scope:
                await connect("evil")
            assert scope.cancelled_caught


async def test_another_organization_leaves_handshake_slots_for_new_addresses():
    pool = listener.UnauthenticatedConnections(NetworkTuning(), SimpleNamespace(now_ms=lambda: 0))
    newcomer = pool.admit("192.0.2.1", has_sent=True)
    for number in range(100):
        with suppress(HandshakeRefused):
            pool.admit(f"2001:db8::{number % 8}", is_known=True, has_sent=True, authority=b"evil", is_foreign=True)
    assert not newcomer.scope.cancel_called
