"""The TCP transport: which side dials, what arrives, and what happens when a peer restarts."""

import gc
from weakref import WeakSet

import anyio
import pytest
from msgspec.structs import replace

from bftkit.errors import ConfigurationError
from bftkit.host.network import authenticator
from bftkit.host.network.connection import FramedConnection
from bftkit.host.network.credentials import create_authority
from bftkit.host.network.listener import host_and_port
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import HANDSHAKE_FRAMES, FrameDecoder, FrameType, encode_frame
from bftkit.protocol.wire.handshake import Handshake
from bftkit.protocol.wire.shared_settings import PROGRAM_SETTING
from tests.host.network.recording_peers import Recorder
from tests.host.network.tcp_members import QUICK, QUICK_REDIAL, Cluster, Member, running

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(params=["tls", "plain"])
def cluster(request, tmp_path):
    return Cluster(tmp_path, secure=request.param == "tls")


async def all_up(members):
    names = {member.transport.name for member in members}
    for member in members:
        await member.seen.until(lambda member=member: {*member.seen.ups, member.transport.name} >= names)


async def test_all_members_connect_and_exchange_frames(cluster):
    with anyio.fail_after(60):
        async with running(*map(cluster.transport, cluster.members)) as members:
            await all_up(members)
            for member in members:
                for peer in cluster.members:
                    assert member.say(peer, member.transport.name.encode()) == (peer != member.transport.name)
            for member in members:
                heard = sorted(await member.seen.payloads(2))
                assert heard == [(name, name.encode()) for name in cluster.members if name != member.transport.name]
            statistics = members[0].transport.statistics()["n1"]
            assert (statistics.connected, statistics.connects, statistics.messages_sent >= 1) == (True, 1, True)


async def test_large_and_many_frames_arrive_in_order(cluster):
    large = encode_frame(FrameType.BULK, b"x" * 1_500_000)
    small = [encode_frame(FrameType.VOTE, number.to_bytes(4)) for number in range(5_000)]
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (first, second):
            await all_up([first, second])
            before = first.transport.statistics()["n1"].writes
            for buffers in (*small, large):
                assert first.transport.send("n1", 1, buffers)
            first.transport.flush()
            payloads = [payload for _, payload in await second.seen.payloads(5_001)]
            assert [int.from_bytes(payload) for payload in payloads[:5_000]] == list(range(5_000))
            assert payloads[5_000] == b"x" * 1_500_000
            # A turn's messages share writes: here one of 60 kB and one of 1.5 MB, beside address records.
            assert first.transport.statistics()["n1"].writes - before <= 5


async def test_a_restarted_peer_is_reconnected_from_either_side(cluster):
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            members = {name: await Member(cluster.transport(name)).start(tasks) for name in ("n0", "n1")}
            await all_up(members.values())
            for restarted, other in (("n0", "n1"), ("n1", "n0")):
                stays = members[other]
                downs = len(stays.seen.downs)
                await members[restarted].stop()
                await stays.seen.until(lambda stays=stays, downs=downs: len(stays.seen.downs) > downs)
                assert not stays.say(restarted)
                members[restarted] = await Member(cluster.transport(restarted)).start(tasks)
                await all_up(members.values())
                await stays.seen.until(lambda stays=stays: len(stays.seen.ups) > len(stays.seen.downs))
                stays.say(restarted, b"welcome back")
                assert await members[restarted].seen.payloads(1) == [(other, b"welcome back")]
            for member in members.values():
                await member.stop()


async def test_the_newer_connection_replaces_the_older(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n1"), cluster.transport("n0")) as (accepting, first):
            await all_up([accepting, first])
            async with running(cluster.transport("n0", listen="127.0.0.1:0")):
                await accepting.seen.until(lambda: len(accepting.seen.downs) >= 1)
                assert accepting.seen.downs[0] == ("n0", "replaced by a newer connection")
                await first.seen.until(lambda: first.seen.downs)


async def test_messages_to_disconnected_peers_are_counted(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n0")) as (alone,):
            assert not alone.say("n1")
            assert not alone.say("unknown")
            assert alone.transport.statistics()["n1"].dropped_unconnected == 1
            while not any(refusal.count > 1 for refusal in alone.transport.refusals.latest()):
                await anyio.sleep(0.005)
            assert any("cannot connect" in reason for reason in alone.reasons())


async def test_a_pause_delays_only_its_peer(cluster):
    with anyio.fail_after(60):
        async with running(*map(cluster.transport, cluster.members)) as members:
            slow, paused, other = members
            await all_up(members)
            slow.seen.on_each = slow.transport.pause_reading
            paused.say("n0", b"first")
            await slow.seen.payloads(1)
            slow.transport.pause_reading("n1")
            paused.say("n0", b"second")
            other.say("n0", b"free")
            await slow.seen.payloads(2)
            await anyio.wait_all_tasks_blocked()
            slow.transport.resume_reading("n1")
            assert len(slow.seen.frames) == 2
            assert await slow.seen.payloads(3) == [("n1", b"first"), ("n2", b"free"), ("n1", b"second")]


async def test_an_error_of_the_handler_ends_the_transport(cluster):
    seen = Recorder()
    seen.refusal = OSError("the disk is gone")
    with anyio.fail_after(60), pytest.RaisesGroup(pytest.RaisesExc(OSError, match="disk"), flatten_subgroups=True):
        async with anyio.create_task_group() as tasks:
            await tasks.start(cluster.transport("n1").run, seen)
            sender = await Member(cluster.transport("n0")).start(tasks)
            await sender.seen.until(lambda: sender.seen.ups)
            sender.say("n1")


async def test_a_flush_touches_only_links_with_new_messages(cluster, monkeypatch):
    with anyio.fail_after(60):
        async with running(*map(cluster.transport, cluster.members)) as members:
            await all_up(members)
            flushed = list[str]()
            with monkeypatch.context() as patch:
                patch.setattr(FramedConnection, "flush", lambda self: flushed.append(self.peer.name))
                members[0].say("n2")
                members[0].transport.flush()
            assert flushed == ["n2"]


@pytest.fixture
def connections(monkeypatch):
    """The connections of this test that are still held."""
    made = WeakSet()

    class Recorded(FramedConnection):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            made.add(self)

    monkeypatch.setattr(authenticator, "FramedConnection", Recorded)
    # Objects of earlier tests make a collection slow; those that are frozen are left out.
    gc.freeze()
    yield made
    gc.unfreeze()


async def test_a_new_connection_is_not_paused_and_those_that_were_replaced_do_not_pile_up(cluster, connections):
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")) as (slow,):
            slow.seen.on_each = slow.transport.pause_reading
            for peer in ("n0", "unknown"):
                slow.transport.resume_reading(peer)
                slow.transport.pause_reading(peer)
            for times in range(1, 5):
                async with running(cluster.transport("n0")) as (again,):
                    await again.seen.until(lambda again=again: again.seen.ups)
                    again.say("n1", bytes([times]))
                    await slow.seen.payloads(times)
                    again.say("n1", b"never read")
                    while sum(connection.peer.name == "n0" for connection in connections) > 1:
                        await anyio.sleep(0.01)
                        gc.collect()
            assert await slow.seen.payloads(4) == [("n0", bytes([times])) for times in range(1, 5)]


async def test_an_unresolvable_name_does_not_affect_other_links(cluster):
    cluster.peers["n2"] = "no-such-host.invalid:7000"
    # A resolver may take longer to fail than this test.
    tuning = replace(QUICK, dial_timeout_ms=1_000)
    with anyio.fail_after(60):
        async with running(cluster.transport("n0", tuning=tuning), cluster.transport("n1", tuning=tuning)) as members:
            for member in members:
                await member.seen.until(lambda member=member: member.seen.ups)
            first = members[0].transport
            while not any("n2" in r.address or "no-such-host" in r.address for r in first.refusals.latest()):
                await anyio.sleep(0.005)
            assert first.statistics()["n2"].last_reason


@pytest.mark.parametrize("address", ["", "n2", "127.0.0.1:70000", "127.0.0.1:" + "9" * 5_000, "\udc80:7000"])
async def test_a_malformed_address_does_not_affect_other_links(tmp_path, address):
    cluster = Cluster(tmp_path, ("n0", "n1"), secure=False)
    cluster.peers["n2"] = address
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as members:
            await all_up(members)
            first = members[0]
            first.transport.change_members(cluster.members | {"n2": bytes(32)})
            while not first.transport.statistics()["n2"].last_reason:
                await anyio.sleep(0.005)
            assert "cannot connect" in first.transport.statistics()["n2"].last_reason
            assert first.say("n1")


def without(cluster, gone: str) -> dict[str, bytes]:
    """The keys of all members but one."""
    return {name: key for name, key in cluster.members.items() if name != gone}


async def test_removed_members_are_disconnected_and_added_ones_are_dialled(cluster):
    without_n1 = without(cluster, "n1")
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (staying, leaving):
            await all_up([staying, leaving])
            staying.say("n1", b"last word")
            staying.transport.change_members(without_n1)
            assert await leaving.seen.payloads(1) == [("n0", b"last word")]
            await leaving.seen.until(lambda: leaving.seen.downs)
            assert leaving.seen.downs == [("n0", "the other side refused: no longer a member")]
            await staying.seen.until(lambda: staying.seen.downs)
            assert staying.seen.downs == [("n1", "no longer a member")]
            staying.transport.change_members(cluster.members)
            await leaving.seen.until(lambda: len(leaving.seen.ups) == 2)
            leaving.say("n0", b"again")
            assert await staying.seen.payloads(1) == [("n1", b"again")]


async def test_a_member_removed_and_added_in_one_turn_is_dialled_once(cluster):
    without_n1 = without(cluster, "n1")
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (changing, other):
            await all_up([changing, other])
            for _ in range(2):
                changing.transport.change_members(without_n1)
                changing.transport.change_members(cluster.members)
            await other.seen.until(lambda: len(other.seen.ups) == 2)
            await anyio.sleep(10 * QUICK_REDIAL.longest_ms / 1_000)
            assert len(other.seen.ups) == 2


async def test_a_member_with_a_new_key_is_disconnected_at_once(cluster):
    rekeyed = cluster.members | {"n0": SigningKey.generate().public_key}
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (changed, staying):
            await all_up([changed, staying])
            staying.transport.pause_reading("n0")
            changed.say("n1")
            staying.transport.change_members(rekeyed)
            assert staying.seen.downs == [("n0", "the member has a new key")]
            staying.transport.resume_reading("n0")
            await changed.seen.until(lambda: changed.seen.downs)
            await anyio.wait_all_tasks_blocked()
            assert (len(staying.seen.downs), staying.seen.frames) == (1, [])


async def test_a_key_replaced_during_the_handshake_is_refused(tmp_path):
    cluster = Cluster(tmp_path, ("n0", "n1"), secure=False)
    old = replace(cluster.identity("n0")(), nonce=bytes(32))
    handshake = Handshake(old, initiator=True, members=cluster.members, channel=None)
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")) as (member,):
            async with await anyio.connect_tcp(*host_and_port(cluster.peers["n1"])) as stream:
                await stream.send(b"".join(handshake.start()))
                decoder, proof = FrameDecoder(HANDSHAKE_FRAMES), []
                while not handshake.finished:
                    proof += [
                        word for frame in decoder.feed(await stream.receive()) for word in handshake.receive(frame)
                    ]
                rekeyed = cluster.members | {"n0": SigningKey.generate().public_key}
                member.transport.change_members(rekeyed)
                await stream.send(b"".join(proof))
                (refusal,) = decoder.accept({FrameType.REFUSE}) + decoder.feed(await stream.receive())
                assert b"has a new key" in refusal.payload
            assert member.reasons() == ["'n0' has a new key"]
            assert member.seen.ups == []


async def test_an_address_in_use_is_a_configuration_error(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n0")):
            with pytest.raises(ConfigurationError, match="cannot listen"):
                await cluster.transport("n0").run(None)


async def test_members_with_other_commands_are_refused_with_advice(cluster):
    with anyio.fail_after(60):
        members = [cluster.transport(name, config=((PROGRAM_SETTING, name.encode() * 4),)) for name in ("n0", "n1")]
        async with running(*members) as (first, _):
            await first.seen.until(lambda: first.seen.refused)
            assert "first start with the same schema" in first.seen.refused[0][1]
            assert first.seen.refused[0][1] in first.reasons()


async def test_removing_an_authority_key_closes_the_connections_that_it_admitted(tmp_path):
    cluster = Cluster(tmp_path, ("n0", "n1"))
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (first, _):
            await first.seen.until(lambda: first.seen.ups)
            first.transport.change_members(cluster.members)
            assert not first.seen.downs
            first.transport._endpoint.hello = cluster.identity("n0", authorities=(create_authority("demo").entry(),))
            first.transport.change_members(cluster.members)
            assert "unknown authority" in first.transport.statistics()["n1"].last_reason
