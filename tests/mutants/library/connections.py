"""What a connection does about a peer that floods it, does not read or keeps reconnecting, broken on purpose."""

from contextlib import suppress
from datetime import UTC, datetime

import anyio
from anyio.streams.stapled import StapledObjectStream

from bftkit.core.authority import Authority, Grant
from bftkit.core.channel import PROPOSALS
from bftkit.errors import HandshakeRefused
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import STALLED_WRITE_MS, FramedConnection, NetworkTuning
from bftkit.host.network.listener import UnauthenticatedConnections
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import CAPS, HANDSHAKE_FRAMES, FrameDecoder, FrameType, encode_frame
from bftkit.protocol.wire.handshake import ChannelIdentity, Handshake, LocalIdentity
from tests.host.network import test_entrances
from tests.host.network.stalled_peer import StalledPeer
from tests.hostile import test_floods
from tests.mutants.library.wire import shake_hands
from tests.mutants.runner import DirectCheck, Mutant, doing_nothing, fails, rewriting
from tests.virtual_time import run_in_virtual_time


class _LoopClock:
    """The time of the event loop."""

    def now_ms(self) -> int:
        return int(anyio.current_time() * 1_000)

    def wall_time(self) -> datetime:
        return datetime.fromtimestamp(anyio.current_time(), UTC)


def _connection(peer: StalledPeer, tuning: NetworkTuning) -> FramedConnection:
    return FramedConnection(peer, FrameDecoder(), shake_hands("n0", "n0", "n0"), "n0:1", tuning, _LoopClock())


async def _batches_behind_a_stalled_write() -> int:
    tuning = NetworkTuning(outbox_bytes=1 << 20, write_bytes=1 << 16, ping_interval_ms=STALLED_WRITE_MS)
    connection = _connection(StalledPeer(), tuning)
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
    waiting = run_in_virtual_time(_batches_behind_a_stalled_write)
    return f"{waiting} old batches still wait" if waiting else None


async def _seconds_between_reads(kind: FrameType, count: int = 100, size: int = 0) -> float:
    flood = b"".join([*encode_frame(kind, bytes(size)) * count, *encode_frame(FrameType.VOTE, b"vote")])
    connection = _connection(StalledPeer(flood), NetworkTuning())
    times: list[float] = []

    def on_frames(frames: object) -> None:
        times.append(anyio.current_time())
        if len(times) == 2:
            connection.close("enough")

    await connection.run(on_frames)
    return times[1] - times[0]


def _look_at_a_flood_of_signals() -> str | None:
    """After a hundred PING or PONG frames, a connection is not read for a tenth of a second at least."""
    for kind in (FrameType.PING, FrameType.PONG):
        pause_s = run_in_virtual_time(_seconds_between_reads, kind)
        if pause_s < 0.1:
            return f"it reads again {pause_s} s after 100 {kind.name} frames"
    return None


def _look_at_long_address_frames() -> str | None:
    """After four ADDRESSES frames of the greatest length, a connection is not read for a tenth of a second at least."""
    pause_s = run_in_virtual_time(_seconds_between_reads, FrameType.ADDRESSES, 4, CAPS[FrameType.ADDRESSES])
    return f"it reads again after {pause_s} s" if pause_s < 0.1 else None


class _Pipe(StapledObjectStream[bytes]):
    """One end of a stream in memory."""

    async def receive(self, max_bytes: int = 0) -> bytes:
        return await super().receive()


async def _seconds_for_handshakes(count: int) -> float:
    keys = {name: SigningKey.generate() for name in ("n0", "n1")}
    members = {name: key.public_key for name, key in keys.items()}

    def endpoint(name: str) -> Authenticator:
        return Authenticator(lambda: LocalIdentity("c", "peer", name, keys[name], b""), members, credentials=None)

    dialler, victim, began = endpoint("n0"), endpoint("n1"), anyio.current_time()
    for _ in range(count):
        (to_victim, from_dialler), (to_dialler, from_victim) = (
            anyio.create_memory_object_stream[bytes](8) for _ in range(2)
        )
        async with (
            _Pipe(to_victim, from_victim) as there,
            _Pipe(to_dialler, from_dialler) as here,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(dialler._establish, there, "n1:1", True, "n1")
            # The expected name stands in for the one in the dialler's certificate.
            await victim._establish(here, "n0:1", False, "n0")
    return anyio.current_time() - began


def _look_at_a_member_that_keeps_reconnecting() -> str | None:
    """A member that reconnects as fast as it can needs a second at least for ten handshakes."""
    took_s = run_in_virtual_time(_seconds_for_handshakes, 10)
    return f"ten handshakes take {took_s} s" if took_s < 1 else None


async def _seconds_for_failures(count: int) -> float:
    connections, began = UnauthenticatedConnections(NetworkTuning(), _LoopClock()), anyio.current_time()
    for _ in range(count):
        place = connections.admit("192.0.2.1")
        await connections.wait_for_turn(place)
        connections.charge("192.0.2.1")
        connections.release(place)
    return anyio.current_time() - began


def _look_at_an_address_that_keeps_failing() -> str | None:
    """A hundred failed handshakes from one address need 19 seconds at least."""
    took_s = run_in_virtual_time(_seconds_for_failures, 100)
    return f"a hundred failed handshakes take {took_s} s" if took_s < 19 else None


async def _places_for_a_flood(count: int) -> int:
    connections, places = UnauthenticatedConnections(NetworkTuning(), _LoopClock()), 0
    for number in range(count):
        with suppress(HandshakeRefused):
            connections.release(connections.admit(f"2001:db8::{number:x}", has_sent=True))
            places += 1
    return places


def _look_at_ever_new_addresses() -> str | None:
    """Of a thousand connections that come at once from new addresses and fail, at most 200 get a handshake."""
    places = run_in_virtual_time(_places_for_a_flood, 1_000)
    return f"{places} get a handshake" if places > 200 else None


def _look_at_a_revoked_client() -> str | None:
    """A member refuses the hello of a revoked client."""
    keys = [SigningKey(bytes([seed]) * 32) for seed in (1, 2)]
    grant = Grant("main", b"i" * 32, "client", "web", keys[1].public_key, 2**50)
    trust = {"revoked": frozenset({grant.digest()}), "authorities": (Authority("main", (grant.issuer,)),)}
    own = LocalIdentity(cluster="c", role="peer", name="n0", key=keys[0], nonce=bytes(32), **trust)
    other = LocalIdentity(
        cluster="c", role="client", name="web", key=keys[1], nonce=bytes(32), certificate_digest=b"c" * 32
    )
    channel, roles = ChannelIdentity(grant, b"c" * 32), frozenset({"client"})
    member = Handshake(own, initiator=False, members={}, channel=channel, accepted_roles=roles)
    (hello,) = Handshake(other, initiator=True, members={}, channel=None).start()
    member.receive(FrameDecoder(HANDSHAKE_FRAMES).feed(hello)[0])
    return None if member.failure else "the member goes on with the handshake"


MUTANTS = (
    *(
        Mutant(
            f"handshake: {name}",
            "A flood takes the handshake slots of a certificate's holder.",
            f"bftkit.host.network.{target}",
            rewriting(old, new),
            fails(test_floods.test_no_flood_locks_out_the_holder_of_a_certificate),
        )
        for name, target, old, new in (
            ("a public grant is a ticket", "ticket:ticket_in", "not verify(key,", "False and verify(key,"),
            ("a ticket never expires", "ticket:ticket_in", "> VALID_S", "< 0"),
            ("a ticket is valid at any node", "ticket:_statement", "time_s, recipient))", "time_s))"),
            ("authorities share a ticket's slots", "ticket:ticket_in", "{name}/", ""),
            (
                "a ticket comes last",
                "listener:HandshakePools.reserve",
                "is_known and not pool.has_failed(host)",
                "True",
            ),
        )
    ),
    Mutant(
        "handshake: a revoked certificate is accepted",
        "A client goes on after its authority has revoked its certificate.",
        "bftkit.protocol.wire.handshake:revocation_problem",
        doing_nothing,
        (DirectCheck(_look_at_a_revoked_client),),
    ),
    Mutant(
        "handshake: a refused claim keeps its entrance",
        "Workers that fail in a loop lock out the others at their address.",
        "bftkit.host.network.listener:HandshakePools.on_refused",
        doing_nothing,
        fails(test_entrances.test_a_claim_counts_as_refused_at_one_address_until_it_authenticates_or_is_forgotten),
    ),
    Mutant(
        "connection: a backlog is never dropped",
        "A peer that has lost messages and reads again gets all old batches before the state that it needs.",
        "bftkit.host.network.outbox:Outbox.drop_backlog",
        doing_nothing,
        (DirectCheck(_look_at_a_stalled_write),),
    ),
    Mutant(
        "connection: pings are read without a pause",
        "A peer may flood a node with PING and PONG frames, which no allowance limits.",
        "bftkit.host.network.connection:SIGNAL_PAUSE_S",
        lambda original: 0.0,
        (DirectCheck(_look_at_a_flood_of_signals),),
    ),
    Mutant(
        "connection: long address frames pause no longer than pings",
        "A peer may have a node decode hundreds of the longest ADDRESSES frames in a second, and pays for none.",
        "bftkit.host.network.connection:SIGNAL_BYTES",
        lambda original: 1 << 40,
        (DirectCheck(_look_at_long_address_frames),),
    ),
    Mutant(
        "handshake: a member reconnects without a pause",
        "A member may keep a node busy with one handshake after the other, which no allowance limits.",
        "bftkit.host.network.authenticator:Authenticator._wait_for_turn",
        lambda original: lambda self, peer: anyio.lowlevel.checkpoint(),
        (DirectCheck(_look_at_a_member_that_keeps_reconnecting),),
    ),
    Mutant(
        "handshake: failures cost their address nothing",
        "Any host may keep a node busy with handshakes that it lets fail.",
        "bftkit.host.network.listener:UnauthenticatedConnections.charge",
        doing_nothing,
        (DirectCheck(_look_at_an_address_that_keeps_failing),),
    ),
    Mutant(
        "handshake: new addresses have no common budget",
        "A host with many addresses may keep a node busy with handshakes.",
        "bftkit.host.network.listener:FREE_ATTEMPTS",
        lambda original: 1 << 40,
        (DirectCheck(_look_at_ever_new_addresses),),
    ),
)
"""All of them."""
