"""Invalid connections to the port of a member: each is refused with one clear reason, and other links stay up."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import anyio
import pytest
from msgspec.structs import replace

from bftkit.errors import HandshakeRefused
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.credentials import (
    client_context,
    create_authority,
    issue,
    read_credentials,
    write_credentials,
)
from bftkit.host.network.dialer import dial
from bftkit.host.network.listener import host_and_port
from bftkit.host.network.tls_stream import TlsStream
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import Frame, FrameDecoder, FrameType
from tests.host.network.tcp_members import QUICK, Cluster, running
from tests.protocol.wire.test_run_key import run_key_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]

HUGE = b"bk\x01\x01\xff\xff\xff\xff"
"""The header of a HELLO of 4 GiB."""


@pytest.fixture
def cluster(tmp_path):
    return Cluster(tmp_path, ("n0", "n1", "n2"))


@asynccontextmanager
async def under_attack(cluster, *, tuning=QUICK):
    """Run n0 and n1 and yield n1, the victim; their link must stay up all the time."""
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1", tuning=tuning)) as (other, victim):
            await victim.seen.until(lambda: victim.seen.ups)
            await other.seen.until(lambda: other.seen.ups)
            yield victim
            assert victim.seen.downs == []
            before = len(victim.seen.frames)
            other.say("n1", b"still here")
            await victim.seen.payloads(before + 1)


async def refused(victim):
    """Wait until the victim has refused a connection, and return the reason, which must be the only one."""
    while True:
        found = [refusal for refusal in victim.transport.refusals.latest() if refusal.address == "127.0.0.1"]
        if found:
            (refusal,) = found
            return refusal.reason
        await anyio.sleep(0.002)


async def try_to_connect(cluster, victim, /, *, name="n2", files=None, secure=True, **identity):
    """Dial the victim with the given identity, and return the reason that this side receives."""
    credentials = (files or cluster.files("node", name)) if secure else None
    endpoint = Authenticator(cluster.identity(name, **identity), cluster.members, credentials=credentials, tuning=QUICK)
    with pytest.raises(HandshakeRefused) as caught:
        connection = await dial(endpoint, victim.transport.address, "n1")
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(connection.run)
            try:
                await connection.receive()
            finally:
                connection.close("enough")
    return str(caught.value)


async def connect(victim):
    """Return a socket connected to the victim."""
    return await anyio.connect_tcp(*host_and_port(victim.transport.address))


@asynccontextmanager
async def raw_tls(cluster, victim):
    """Yield a TLS stream to the victim with a valid certificate of n2, before any frame."""
    async with await connect(victim) as socket:
        stream = TlsStream(socket, client_context(cluster.files("node", "n2"), None), server_side=False)
        await stream.handshake()
        yield stream


async def last_word(stream):
    """Return the reason in the REFUSE frame that arrives."""
    decoder = FrameDecoder()
    frames: list[Frame] = []
    while not frames:
        frames = decoder.feed(await stream.receive())
    assert frames[-1].type is FrameType.REFUSE
    return bytes(frames[-1].payload)


async def test_plain_bytes_at_a_tls_port(cluster):
    async with under_attack(cluster) as victim, await connect(victim) as socket:
        await socket.send(b"GET / HTTP/1.1\r\nHost: replica\r\n\r\n")
        assert "TLS" in await refused(victim)


async def test_a_frame_header_of_4_gib(cluster):
    async with under_attack(cluster) as victim, raw_tls(cluster, victim) as stream:
        await stream.send(HUGE)
        assert b"a HELLO frame of 4294967295 bytes" in await last_word(stream)
        assert "a HELLO frame of 4294967295 bytes" in await refused(victim)


async def test_random_bytes_inside_tls(cluster):
    async with under_attack(cluster) as victim, raw_tls(cluster, victim) as stream:
        await stream.send(b"\xde\xad\xbe\xef" * 100)
        assert b"not a bftkit frame" in await last_word(stream)
        assert "not a bftkit frame" in await refused(victim)


async def test_a_vote_before_the_hello(cluster):
    async with under_attack(cluster) as victim, raw_tls(cluster, victim) as stream:
        await stream.send(b"bk\x01\x11\x00\x00\x00\x00")
        assert b"a VOTE frame is not accepted on this connection" in await last_word(stream)
        assert "a VOTE frame is not accepted on this connection" in await refused(victim)


async def test_a_valid_certificate_with_the_name_of_another(cluster):
    async with under_attack(cluster) as victim:
        told = await try_to_connect(cluster, victim, name="n0", files=cluster.files("node", "n2"))
        assert "issued to 'n2', presented by 'n0'" in told
        assert "issued to 'n2', presented by 'n0'" in await refused(victim)


async def test_a_certificate_of_another_authority(cluster):
    async with under_attack(cluster) as victim:
        files = cluster.files("node", "n0", create_authority("demo"))
        told = await try_to_connect(cluster, victim, name="n0", files=files)
        assert "does not know the authority" in told
        assert f"main/n0 is from key {files.grant.issuer.hex()[:16]}" in told
        assert "another authority" in await refused(victim)


async def test_an_expired_certificate(cluster):
    async with under_attack(cluster) as victim:
        then = datetime.now(UTC) - timedelta(days=2)
        write_credentials(issue(cluster.authority, "node", "n0", now=then, valid_days=1), cluster.directory / "expired")
        files = read_credentials(cluster.directory / "expired", now=then)
        told = await try_to_connect(cluster, victim, name="n0", files=files)
        assert "this side's certificate has expired" in told
        assert f"expires on {files.expires_at:%Y-%m-%d}" in told
        assert "the other side's certificate has expired" in await refused(victim)


async def test_a_certificate_of_another_cluster_of_one_authority(cluster):
    async with under_attack(cluster) as victim:
        files = cluster.files("node", "n0", replace(cluster.authority, cluster_id="other"))
        told = await try_to_connect(cluster, victim, name="n0", files=files, cluster="other")
        assert "the certificate belongs to cluster 'demo'" in told
        assert "the certificate belongs to cluster 'other'" in await refused(victim)


async def test_a_plain_connection_at_a_tls_port(cluster):
    async with under_attack(cluster) as victim:
        assert "`insecure`" in await try_to_connect(cluster, victim, secure=False)
        assert "`insecure = true`" in await refused(victim)


async def test_a_name_that_is_no_member(cluster):
    async with under_attack(cluster) as victim:
        told = await try_to_connect(cluster, victim, name="n9")
        assert "'n9' is not a member" in told
        assert "'n9' is not a member" in await refused(victim)


async def test_a_member_with_another_key(cluster):
    async with under_attack(cluster) as victim:
        told = await try_to_connect(cluster, victim, name="n0", key=SigningKey.generate())
        assert "public key mismatch for 'n0'" in told
        assert "public key mismatch for 'n0'" in await refused(victim)


async def test_a_client_at_the_port_for_peers(cluster):
    async with under_attack(cluster) as victim:
        files = cluster.files("client", "alice")
        told = await try_to_connect(cluster, victim, name="alice", files=files, role="client")
        assert "role 'client' is not accepted" in told
        assert "role 'client' is not accepted" in await refused(victim)


async def test_differing_settings(cluster):
    async with under_attack(cluster) as victim:
        config = (("view_timeout_ms", bytes(8)),)
        told = await try_to_connect(cluster, victim, name="n0", config_digest=bytes(32), config=config)
        assert "the settings of epoch 0 differ (view_timeout_ms: n1 has nothing, n0 has " in told
        assert "the settings of epoch 0 differ (view_timeout_ms: n1 has nothing, n0 has " in await refused(victim)


async def test_another_member_at_the_dialled_address(cluster):
    async with under_attack(cluster) as victim:
        endpoint = Authenticator(
            cluster.identity("n2"), cluster.members, credentials=cluster.files("node", "n2"), tuning=QUICK
        )
        with pytest.raises(HandshakeRefused, match="peer name mismatch: expected 'n0', got 'n1'"):
            await dial(endpoint, victim.transport.address, "n0")
        assert "peer name mismatch: expected 'n0', got 'n1'" in await refused(victim)


@pytest.mark.parametrize("spoken", [b"", b"\x16\x03\x01"], ids=["silent", "one byte and no more"])
async def test_a_handshake_that_takes_too_long(cluster, spoken):
    tuning = NetworkTuning(handshake_timeout_ms=200)
    async with under_attack(cluster, tuning=tuning) as victim, await connect(victim) as socket:
        if spoken:
            await socket.send(spoken)
        assert await refused(victim) == "no handshake within 200 ms"
        with pytest.raises((anyio.EndOfStream, anyio.BrokenResourceError)):
            await socket.receive()


async def test_a_connection_that_closes_during_the_handshake(cluster):
    async with under_attack(cluster) as victim:
        await (await connect(victim)).aclose()
        assert "during the handshake" in await refused(victim)


async def test_another_cluster_in_the_hello_of_a_port_without_tls(tmp_path):
    cluster = Cluster(tmp_path, secure=False)
    async with under_attack(cluster) as victim:
        told = await try_to_connect(cluster, victim, name="n0", secure=False, cluster="other")
        assert "cluster 'other'; this is cluster 'demo'" in told
        assert "cluster 'other'; this is cluster 'demo'" in await refused(victim)


async def test_tls_at_a_plain_port(tmp_path):
    cluster = Cluster(tmp_path, secure=False)
    async with under_attack(cluster) as victim:
        cluster.secure = True
        assert "`insecure = true`" in await try_to_connect(cluster, victim, name="n0")
        assert "use the same `insecure` setting" in await refused(victim)


async def test_renewed_certificates_are_used_from_the_next_connection_on(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (first, second):
            await first.seen.until(lambda: first.seen.ups)
            renewed = cluster.files("node", "n1")
            second.transport.use_credentials(renewed)
            assert (first.seen.downs, second.seen.downs) == ([], [])
            new = cluster.files("node", "n0")
            dialler = Authenticator(cluster.identity("n0"), cluster.members, credentials=new, tuning=QUICK)
            connection = await dial(dialler, second.transport.address, "n1")
            assert connection.peer.grant == renewed.grant
            connection.close("enough")
            await connection.run()


async def connect_and_close(cluster, victim):
    """Connect as n2, and close when the victim has accepted the connection."""
    endpoint = Authenticator(
        cluster.identity("n2"), cluster.members, credentials=cluster.files("node", "n2"), tuning=QUICK
    )
    before = victim.seen.ups.count("n2")
    connection = await dial(endpoint, victim.transport.address, "n1")
    await victim.seen.until(lambda: victim.seen.ups.count("n2") > before)
    connection.close("enough")
    await connection.run()


async def test_a_member_that_reconnects_at_once_waits_and_is_accepted(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n1", tuning=replace(QUICK, reconnect_pause_ms=200))) as (victim,):
            began = anyio.current_time()
            for _ in range(3):
                await connect_and_close(cluster, victim)
            assert anyio.current_time() - began >= 0.39


async def test_simultaneous_handshakes_of_a_member_that_reconnects_take_turns(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n1", tuning=replace(QUICK, reconnect_pause_ms=200))) as (victim,):
            endpoint = victim.transport._endpoint
            began = anyio.current_time()
            endpoint._pause("n2")
            async with anyio.create_task_group() as tasks:
                for _ in range(3):
                    tasks.start_soon(endpoint._wait_for_turn, "n2")
            assert anyio.current_time() - began >= 0.59


async def test_neither_another_member_nor_a_failed_handshake_makes_a_member_wait(cluster):
    tuning = replace(QUICK, reconnect_pause_ms=3_600_000)
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1", tuning=tuning)) as (_, victim):
            await victim.seen.until(lambda: victim.seen.ups)
            await try_to_connect(cluster, victim, key=SigningKey.generate())
            await connect_and_close(cluster, victim)


async def test_a_port_refuses_the_run_key_of_a_node_that_has_restarted(cluster):
    member = cluster.identity("n2")().key
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")) as (victim,):
            files = cluster.files("node", "n2")
            for number in (2, 1):
                hello = cluster.identity("n2", key=run_key_of(member, number))
                endpoint = Authenticator(hello, cluster.members, credentials=files, tuning=QUICK)
                connection = await dial(endpoint, victim.transport.address, "n1")
                if number == 2:
                    await victim.seen.until(lambda: victim.seen.ups)
                    connection.close("enough")
                await connection.run()
            assert "which run key 2 has superseded" in await refused(victim)
            assert len(victim.seen.ups) == 1
