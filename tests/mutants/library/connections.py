"""What a connection does about a peer that floods it or does not read, broken on purpose."""

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

import anyio
from trio.testing import MockClock

from bftkit.network.connection import STALLED_WRITE_MS, FramedConnection, NetworkTuning
from bftkit.network.priority_channel import PROPOSALS
from bftkit.wire.framing import FrameDecoder, FrameType, encode_frame
from tests.mutants.library.wire import shake_hands
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing


class _Peer:
    """The stream to a peer that sends the same bytes for every read, and reads nothing."""

    def __init__(self, data: bytes = b"") -> None:
        self._data = data

    async def receive(self, max_bytes: int = 0) -> bytes:
        return self._data

    def write(self, item: bytes) -> bool:
        return False

    async def send(self, item: bytes) -> None:
        await anyio.sleep_forever()

    async def aclose(self) -> None:
        pass


class _LoopClock:
    """The time of the event loop."""

    def now_ms(self) -> int:
        return int(anyio.current_time() * 1_000)

    def wall_time(self) -> datetime:
        return datetime.fromtimestamp(anyio.current_time(), UTC)


def _connection(peer: _Peer, tuning: NetworkTuning) -> FramedConnection:
    return FramedConnection(peer, FrameDecoder(), shake_hands("n0", "n0", "n0"), "n0:1", tuning, _LoopClock())


def _in_virtual_time(function: Callable[..., Awaitable[float]], *arguments: object) -> float:
    return anyio.run(function, *arguments, backend="trio", backend_options={"clock": MockClock(autojump_threshold=0)})


async def _batches_behind_a_stalled_write() -> int:
    tuning = NetworkTuning(outbox_bytes=1 << 20, write_bytes=1 << 16, ping_interval_ms=STALLED_WRITE_MS)
    connection = _connection(_Peer(), tuning)
    while connection.send(encode_frame(FrameType.BODY, bytes(1 << 16)), PROPOSALS):
        pass
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(connection.run)
        await anyio.sleep(2 * STALLED_WRITE_MS / 1_000)
        waiting = connection.outbox.waiting_messages
        tasks.cancel_scope.cancel()
    return waiting


def _look_at_a_stalled_write() -> str | None:
    """Old batches do not wait for a peer that has lost some and does not read."""
    waiting = _in_virtual_time(_batches_behind_a_stalled_write)
    return f"{waiting} old batches still wait" if waiting else None


async def _seconds_between_reads(kind: FrameType) -> float:
    flood = b"".join([*encode_frame(kind, b"") * 100, *encode_frame(FrameType.VOTE, b"vote")])
    connection = _connection(_Peer(flood), NetworkTuning())
    await connection.receive()
    began = anyio.current_time()
    await connection.receive()
    return anyio.current_time() - began


def _look_at_a_flood_of_signals() -> str | None:
    """After a hundred PING or PONG frames, a connection is not read for a tenth of a second at least."""
    for kind in (FrameType.PING, FrameType.PONG):
        pause_s = _in_virtual_time(_seconds_between_reads, kind)
        if pause_s < 0.1:
            return f"it reads again {pause_s} s after 100 {kind.name} frames"
    return None


MUTANTS = (
    Mutant(
        "connection: a backlog is never dropped",
        "A peer that has lost messages and reads again gets all old batches before the state that it needs.",
        "bftkit.network.outbox:Outbox.drop_backlog",
        doing_nothing,
        (DirectCheck(_look_at_a_stalled_write),),
    ),
    Mutant(
        "connection: pings are read without a pause",
        "A peer may flood a node with PING and PONG frames, which no allowance limits.",
        "bftkit.network.connection:SIGNAL_PAUSE_S",
        lambda original: 0.0,
        (DirectCheck(_look_at_a_flood_of_signals),),
    ),
)
"""All of them."""
