"""Framed connections after the handshake: what ends them, for which reason, and what must not."""

import asyncio
import contextvars
import gc
import sys
import time
import weakref
from contextlib import asynccontextmanager

import anyio
import msgspec
import pytest

from bftkit.core.channel import BULK, CONTROL, PROPOSALS
from bftkit.errors import WireError
from bftkit.host.embedding.background import is_trio
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import (
    SIGNAL_BYTES,
    SIGNAL_PAUSE_S,
    STALLED_WRITE_MS,
    FramedConnection,
    NetworkTuning,
)
from bftkit.host.network.dialer import dial
from bftkit.host.network.listener import Listener, Refusals, host_and_port
from bftkit.protocol.wire.framing import Frame, FrameDecoder, FrameType, encode_frame
from tests.host.network.stalled_peer import StalledPeer
from tests.host.network.tcp_members import QUICK, Cluster, running, vote
from tests.mutants.library.wire import shake_hands
from tests.node.parts import Hands
from tests.virtual_time import run_in_virtual_time

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(params=["tls", "plain"])
def cluster(request, tmp_path):
    return Cluster(tmp_path, ("n0", "n1"), secure=request.param == "tls")


@asynccontextmanager
async def linked(cluster, tuning=QUICK, *, other_tuning=None, other_clock=None, on_frames=None):
    """Yield the two running ends of one connection; the second one passes its frames to `on_frames`."""
    ends = {
        name: Authenticator(
            cluster.identity(name), cluster.members, credentials=cluster.files("node", name), tuning=own, clock=clock
        )
        for name, own, clock in (("n0", tuning, None), ("n1", other_tuning or tuning, other_clock))
    }
    accepted = []
    arrived = anyio.Event()

    async def serve(connection):
        accepted.append(connection)
        arrived.set()
        await connection.run(on_frames)

    def refused(address, reason):
        raise AssertionError(reason)

    listener = Listener("127.0.0.1:0", ends["n1"], Refusals())
    await listener.open()
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(listener.run, serve, refused)
            dialled = await dial(ends["n0"], listener.address, "n1")
            tasks.start_soon(dialled.run)
            await arrived.wait()
            yield dialled, accepted.pop()
            tasks.cancel_scope.cancel()


async def ended(connection):
    """Read until the connection ends; return its reason."""
    with pytest.raises(WireError) as caught:
        while True:
            await connection.receive()
    assert str(caught.value) == connection.reason
    return connection.reason


async def test_both_sides_are_authenticated_and_exchange_frames(cluster):
    async with linked(cluster) as (first, second):
        assert (first.peer.name, second.peer.name) == ("n1", "n0")
        assert first.peer.public_key == cluster.members["n1"]
        first.send(vote(b"to n1"))
        second.send(vote(b"to n0"))
        assert [frame.payload for frame in await first.receive()] == [b"to n0"]
        assert [frame.payload for frame in await second.receive()] == [b"to n1"]


async def test_frames_come_from_the_read_event_and_their_handler_can_use_anyio(cluster):
    seen = list[tuple[object, float]]()

    async def exchange():
        async with linked(cluster, on_frames=on_frames) as (first, _):
            await anyio.wait_all_tasks_blocked()
            first.send(vote())
            await came.wait()

    def on_frames(frames):
        seen.append((None if is_trio() else asyncio.current_task(), anyio.current_time()))
        came.set()

    came = anyio.Event()
    # As under `asyncio.run`, where the context does not name the event loop.
    await (exchange() if is_trio() else asyncio.create_task(exchange(), context=contextvars.Context()))
    assert [task for task, _ in seen] == [None]


async def test_a_short_frame_costs_few_calls_on_both_sides(cluster, anyio_backend_name):
    calls, came, frame = list[str](), anyio.Event(), vote()

    def count(frame, event, _):
        if event == "call" and frame.f_globals["__name__"].startswith("bftkit."):
            calls.append(frame.f_code.co_qualname)

    async with linked(cluster, NetworkTuning(ping_interval_ms=60_000), on_frames=lambda _: came.set()) as (first, _):
        await anyio.wait_all_tasks_blocked()
        sys.setprofile(count)
        try:
            first.send(frame)
            await came.wait()
        finally:
            sys.setprofile(None)
    resumed_coroutines = 3 if anyio_backend_name == "trio" else 0
    assert len(calls) <= 13 + resumed_coroutines, calls


async def test_no_frame_comes_during_a_pause_and_none_is_lost(cluster):
    got, is_paused, changed = list[int](), False, anyio.Event()

    def on_frames(frames):
        nonlocal is_paused
        assert not is_paused
        got.extend(int.from_bytes(frame.payload[:4]) for frame in frames)
        second.pause_reading()
        is_paused = True
        changed.set()

    async with linked(cluster, on_frames=on_frames) as (first, second):
        for number in range(300):
            first.send(vote(number.to_bytes(4) + bytes(20_000)))
        while len(got) < 300:
            await changed.wait()
            changed = anyio.Event()
            for turns in range(4):
                second.resume_reading()
                second.pause_reading()
                for _ in range(turns):
                    await anyio.sleep(0)
            second.resume_reading()
            is_paused = False
        assert got == list(range(300))


async def test_messages_beyond_one_write_follow_at_once(cluster):
    async with linked(cluster, NetworkTuning(write_bytes=2_000)) as (first, second):
        await anyio.wait_all_tasks_blocked()
        for number in range(10):
            first.outbox.push(CONTROL, vote(bytes([number]) * 900))
        first.flush()
        got = []
        while len(got) < 10:
            got += await second.receive()
        assert [frame.payload[0] for frame in got] == list(range(10))


async def test_a_close_ends_both_sides_and_keeps_the_first_reason(cluster):
    async with linked(cluster) as (first, second):
        first.close("done")
        first.close("done twice")
        assert not first.send(vote())
        assert await ended(first) == "done"
        assert "the other side closed" in await ended(second)


async def test_the_other_side_receives_the_reason(cluster):
    async with linked(cluster) as (first, second):
        first.close("the epoch is over", tell=True)
        assert await ended(second) == "the other side refused: the epoch is over"


async def test_a_closed_connection_frees_its_partial_frame(cluster):
    async with linked(cluster, NetworkTuning()) as (first, second):
        first.send([b"".join(vote(bytes(2000)))[:1000]])
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(second.receive)
            while second._decoder.pending_bytes < 1000:
                await anyio.sleep(0.001)
            tasks.cancel_scope.cancel()
        assert second._decoder.pending_bytes == 1000
        second.close("done")
        assert second._decoder.pending_bytes == 0


async def test_a_closed_connection_frees_unread_frames(cluster):
    async with linked(cluster) as (_, second):
        second.push_back([Frame(FrameType.VOTE, b"with the last word of the handshake")])
        second.close("done")
        assert second._arrived == []


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"bk\x01\x11\xff\xff\xff\xff", "a VOTE frame of 4294967295 bytes"),
        (b"no frame at all", "not a bftkit frame"),
        (b"bk\x01\x20\x00\x00\x00\x00", "a REQUEST frame is not accepted on this connection"),
        (b"bk\x07\x11\x00\x00\x00\x00", "frame version 7"),
    ],
)
async def test_malformed_bytes_end_the_connection(cluster, sent, reason):
    async with linked(cluster) as (first, second):
        first.send([sent])
        assert reason in await ended(second)
        assert reason in await ended(first)


async def test_a_frame_that_takes_too_long_ends_the_connection(cluster):
    header = encode_frame(FrameType.VOTE, bytes(1000))[0]

    async def trickle(connection):
        connection.send([header])
        while connection.send([b"."]):
            await anyio.sleep(0.005)

    impatient = NetworkTuning(frame_timeout_ms=100)
    async with linked(cluster, other_tuning=impatient) as (first, second), anyio.create_task_group() as tasks:
        tasks.start_soon(trickle, first)
        assert await ended(second) == "a frame was not complete within 100 ms"
        assert "not complete within 100 ms" in await ended(first)


async def test_the_frame_deadline_uses_the_given_clock(cluster):
    header = encode_frame(FrameType.VOTE, bytes(1000))[0]
    clock = Hands()

    async def trickle(connection):
        connection.send([header])
        while connection.send([b"."]):
            await anyio.sleep(0.005)

    impatient = NetworkTuning(frame_timeout_ms=100)
    async with linked(cluster, other_tuning=impatient, other_clock=clock) as (first, second):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(trickle, first)
            tasks.start_soon(ended, second)
            while second.outbox.statistics.bytes_received < 60:
                await anyio.sleep(0.005)
            assert second.reason is None, "three times as long as it may take, but the clock stands still"
            while second.reason is None:
                clock.now += 20
                await anyio.sleep(0.005)
        assert second.reason == "a frame was not complete within 100 ms"


async def stay_open(ends, writes):
    """Wait until each end has written so many more times; fail with its reason as soon as one is closed."""
    enough = {end: end.outbox.statistics.writes + writes for end in ends}
    while any(end.outbox.statistics.writes < enough[end] for end in ends):
        await anyio.sleep(0.01)
        assert [end.reason for end in ends] == [None] * len(ends)


async def test_pings_keep_an_idle_connection_open(cluster):
    async with linked(cluster, NetworkTuning(ping_interval_ms=20)) as ends, anyio.create_task_group() as tasks:
        for end in ends:
            tasks.start_soon(ended, end)
        await stay_open(ends, writes=10)
        for end in ends:
            end.close("enough")


async def test_a_peer_that_does_not_read_is_disconnected(cluster):
    async with linked(cluster, NetworkTuning(write_timeout_ms=200)) as (first, other):
        other.pause_reading()
        for _ in range(24):
            first.send(encode_frame(FrameType.BULK, bytes(1024 * 1024)))
        assert await ended(first) == "the other side did not read for 200 ms"


@pytest.mark.full
@pytest.mark.parametrize("overflows", [True, False])
async def test_a_peer_that_did_not_read_gets_no_old_batches_if_some_were_lost_anyway(cluster, overflows):
    mib, batch = 1 << 20, encode_frame(FrameType.BODY, bytes(256 * 1024))
    tuning = msgspec.structs.replace(QUICK, outbox_bytes=32 * mib, ping_interval_ms=60_000)
    async with linked(cluster, tuning) as (sender, reader):
        sent = sum(sender.send(batch, PROPOSALS) for _ in range(160 if overflows else 120))
        while sender._write_began is None:
            await anyio.sleep(0.01)
        waiting = sender.outbox.waiting_messages
        sender._check(sender._write_began + STALLED_WRITE_MS - 1)
        assert sender.outbox.waiting_messages == waiting
        sender._check(sender._write_began + STALLED_WRITE_MS)
        sender.send(encode_frame(FrameType.BULK, b"chunk"), BULK)
        sender.send(encode_frame(FrameType.BODY, b"new"), PROPOSALS)
        lengths = list[int]()
        while not {3, 5} <= set(lengths):
            lengths += [len(frame.payload) for frame in await reader.receive()]
        assert len(lengths) - 2 < sent * 3 // 4 if overflows else len(lengths) - 2 == sent


@pytest.mark.parametrize("kind", [FrameType.PING, FrameType.PONG], ids=lambda kind: kind.name)
async def test_a_flood_of_signals_is_read_slowly(cluster, kind):
    async with linked(cluster) as (flooder, reader):
        began = anyio.current_time()
        flooder.send([*encode_frame(kind, b"") * 100, *vote(b"one")])
        assert [frame.payload for frame in await reader.receive()] == [b"one"]
        flooder.send(vote(b"two"))
        assert [frame.payload for frame in await reader.receive()] == [b"two"]
        assert anyio.current_time() - began >= 90 * SIGNAL_PAUSE_S


async def test_long_address_frames_are_read_more_slowly(cluster):
    async with linked(cluster) as (flooder, reader):
        began = anyio.current_time()
        flooder.send([*encode_frame(FrameType.ADDRESSES, bytes(25 * SIGNAL_BYTES)) * 4, *vote(b"one")])
        assert [frame.payload for frame in await reader.receive()] == [b"one"]
        flooder.send(vote(b"two"))
        assert [frame.payload for frame in await reader.receive()] == [b"two"]
        assert anyio.current_time() - began >= 90 * SIGNAL_PAUSE_S


async def test_a_slow_reader_does_not_mistake_its_peer_for_dead(cluster):
    async with linked(cluster, NetworkTuning(ping_interval_ms=20)) as (slow, other):
        other.send(vote(b"one"))
        await slow.receive()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(ended, other)
            # Many times the silence after which a reader would consider the other side dead.
            await stay_open([slow], writes=10)
            other.send(vote(b"two"))
            assert [frame.payload for frame in await slow.receive()] == [b"two"]
            assert (slow.reason, other.reason) == (None, None)
            other.close("enough")


async def test_a_suspended_process_does_not_disconnect_its_peer(cluster):
    async with linked(cluster, NetworkTuning(ping_interval_ms=50)) as ends, anyio.create_task_group() as tasks:
        for end in ends:
            tasks.start_soon(ended, end)
        await anyio.wait_all_tasks_blocked()
        # The whole process is suspended.
        time.sleep(0.4)
        await stay_open(ends, writes=1)
        for end in ends:
            end.close("enough")


class SuspendedOnce:
    """The event loop's time, in a process that is suspended for an hour after so many readings of it."""

    def __init__(self, readings):
        self.readings = readings

    def now_ms(self):
        self.readings -= 1
        return int(1_000 * anyio.current_time()) + (3_600_000 if self.readings < 0 else 0)


class DyingPeer(StalledPeer):
    """The stream to a peer that takes every write, sends one PING after two seconds, and then nothing."""

    async def deliver(self, on_bytes):
        if anyio.current_time() < 2:
            await anyio.sleep_until(2)
            on_bytes(b"".join(encode_frame(FrameType.PING)))
        await anyio.sleep_forever()

    def write(self, item):
        return True


@pytest.mark.parametrize("readings", range(1, 25))
def test_a_suspension_at_any_moment_neither_counts_as_silence_nor_hides_it(readings):
    async def silence_until_the_end_s():
        clock, tuning = SuspendedOnce(readings), NetworkTuning(ping_interval_ms=4_000)
        connection = FramedConnection(DyingPeer(), FrameDecoder(), shake_hands("n0", "n0", "n0"), "n0:1", tuning, clock)
        await connection.run()
        assert "no data received" in str(connection.reason)
        return anyio.current_time() - 2

    for _ in range(8):  # trio runs the connection's tasks in any order
        assert 10 <= run_in_virtual_time(silence_until_the_end_s) <= 14


async def test_many_pings_in_one_read_get_one_pong(cluster):
    async with linked(cluster) as (first, second):
        first.send([b"".join(encode_frame(FrameType.PING)) * 1000, *vote(b"after")])
        assert [frame.payload for frame in await second.receive()] == [b"after"]
        assert second.outbox.waiting_messages + second.outbox.statistics.messages_sent < 10


class SwallowingProxy:
    """Forwards bytes between two members, or drops them if `swallows` is set; it never closes a connection."""

    def __init__(self, target):
        self.target = target
        self.swallows = False

    async def start(self, tasks):
        multi = await anyio.create_tcp_listener(local_host="127.0.0.1")
        tasks.start_soon(self._serve, multi)
        return f"127.0.0.1:{multi.extra(anyio.abc.SocketAttribute.local_port)}"

    async def _serve(self, multi):
        async with multi:
            await multi.serve(self._handle)

    async def _handle(self, near):
        async with near:
            try:
                far = await anyio.connect_tcp(*host_and_port(self.target))
            except OSError:
                return
            async with far, anyio.create_task_group() as tasks:
                tasks.start_soon(self._pass_on, near, far)
                tasks.start_soon(self._pass_on, far, near)

    async def _pass_on(self, source, target):
        try:
            while True:
                data = await source.receive()
                if not self.swallows:
                    await target.send(data)
        except (anyio.EndOfStream, anyio.BrokenResourceError, anyio.ClosedResourceError):
            if not self.swallows:
                await target.aclose()


async def test_a_silent_peer_is_disconnected_and_dialled_again(cluster):
    tuning = NetworkTuning(ping_interval_ms=40, handshake_timeout_ms=300)
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            proxy = SwallowingProxy(cluster.peers["n1"])
            second = cluster.transport("n1", tuning=tuning)
            cluster.peers["n1"] = await proxy.start(tasks)
            async with running(cluster.transport("n0", tuning=tuning), second) as members:
                for member in members:
                    await member.seen.until(lambda member=member: member.seen.ups)
                proxy.swallows = True
                for member in members:
                    await member.seen.until(
                        lambda member=member: any("no data received for" in reason for _, reason in member.seen.downs)
                    )
                assert not members[0].say("n1")
                proxy.swallows = False
                for member in members:
                    await member.seen.until(lambda member=member: len(member.seen.ups) > len(member.seen.downs))
            tasks.cancel_scope.cancel()


@pytest.mark.parametrize("anyio_backend", ["asyncio"])  # under trio, anyio leaves a cancelled read in a cycle
@pytest.mark.parametrize("tell", [False, True])
async def test_a_closed_connection_is_freed_without_a_garbage_collection(cluster, tell):
    gc.disable()
    try:
        async with linked(cluster) as (dialled, accepted):
            reference = weakref.ref(accepted)
            del accepted
            await anyio.wait_all_tasks_blocked()
            dialled.close("done", tell=tell)
            while reference() is not None:
                await anyio.sleep(0.005)
    finally:
        gc.enable()
