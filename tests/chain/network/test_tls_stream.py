"""TLS over a stream: many records in one read, truncation, and alerts that reach the other side."""

import ssl

import anyio
import pytest

from bftkit import SigningKey
from bftkit.chain.network.handshake import Identity
from bftkit.chain.network.tls_stream import TlsStream

pytestmark = pytest.mark.anyio


class Pipe:
    """One end of a byte stream in memory."""

    def __init__(self, inward, outward):
        self._inward, self._outward = inward, outward

    async def receive(self, max_bytes=0):
        return await self._inward.receive()

    def write(self, item):
        self._outward.send_nowait(item)
        return True

    async def send(self, item):
        if item:
            self.write(item)

    async def aclose(self):
        self._inward.close()
        self._outward.close()


def pipes():
    there = anyio.create_memory_object_stream[bytes](100)
    back = anyio.create_memory_object_stream[bytes](100)
    return Pipe(back[1], there[0]), Pipe(there[1], back[0])


def new_ends(client_context=None):
    (near, far), identity = pipes(), Identity(SigningKey.generate(), bytes(32), "", 1)
    client = TlsStream(near, client_context or identity.client_context, server_side=False)
    return client, TlsStream(far, identity.server_context, server_side=True)


async def ends():
    """Return both ends after their handshake."""
    client, server = new_ends()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(client.handshake)
        tasks.start_soon(server.handshake)
    return client, server


async def close(*streams):
    for stream in streams:
        await stream.aclose()


async def test_many_records_are_returned_by_one_read():
    with anyio.fail_after(60):
        client, server = await ends()
        await client.send(bytes(200_000))
        assert len(await server.receive()) == 200_000
        await client.send(bytes(50_000))
        first = await server.receive(20_000)
        assert 20_000 <= len(first) <= 20_000 + 16 * 1024
        assert len(first) + len(await server.receive()) == 50_000
        await close(client, server)


async def test_data_before_the_end_of_the_stream_is_returned_first():
    with anyio.fail_after(60):
        client, server = await ends()
        await client.send(b"last words")
        await client.aclose()
        assert await server.receive() == b"last words"
        with pytest.raises(anyio.EndOfStream):
            await server.receive()
        await close(server)


async def test_modified_bytes_are_an_error():
    with anyio.fail_after(60):
        client, server = await ends()
        await client._stream.send(b"\x17\x03\x03\x00\x20" + bytes(32))
        with pytest.raises(ssl.SSLError):
            await server.receive()
        await close(client, server)


async def test_a_refused_server_receives_the_reason():
    client, server = new_ends(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))  # this client trusts no certificate
    reasons = []

    async def shake(stream):
        try:
            await stream.handshake()
            await stream.receive()
        except ssl.SSLError as error:
            reasons.append(error.reason)
        await stream.aclose()

    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(shake, client)
            tasks.start_soon(shake, server)
    assert sorted(reasons) == ["CERTIFICATE_VERIFY_FAILED", "TLSV1_ALERT_UNKNOWN_CA"]
