"""Direct writes to a socket, and the rest that the system does not accept at once."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import asynccontextmanager, suppress

import anyio
import pytest
from anyio.abc import SocketAttribute

from bftkit.chain.network.socket_stream import DirectStream

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@asynccontextmanager
async def ends():
    """Yield a stream, and the plain other end of its connection."""
    multi = await anyio.create_tcp_listener(local_host="127.0.0.1")
    async with multi.listeners[0] as listener:
        near = await anyio.connect_tcp("127.0.0.1", listener.extra(SocketAttribute.local_port))
        far = await listener.accept()
        stream = DirectStream(near)
        with anyio.fail_after(60):
            async with far:
                yield stream, far
        await stream.aclose()


async def test_a_write_reaches_the_system_without_a_turn_of_the_event_loop():
    async with ends() as (stream, far):
        assert stream.write(b"one")
        raw = far.extra(SocketAttribute.raw_socket)
        assert os.read(raw.fileno(), 10) == b"one"


async def test_bytes_that_the_system_did_not_accept_are_sent_in_order():
    async with ends() as (stream, far):
        wanted = b""
        is_taken, number = True, 0
        while is_taken:
            number += 1
            part = b"%08d" % number * 10_000
            wanted += part
            is_taken = stream.write(part)
        assert not stream.write(b"behind it")
        wanted += b"behind it" + b"and last"
        got = bytearray()

        async def read():
            while len(got) < len(wanted):
                got.extend(await far.receive())

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(read)
            await stream.send(b"and last")
        assert got == wanted
        assert stream.write(b"at once again")


async def test_closing_the_stream_closes_both_descriptors():
    async with ends() as (stream, far):
        await stream.aclose()
        with pytest.raises(anyio.EndOfStream):
            await far.receive()
        with pytest.raises(OSError, match="Bad file descriptor"):
            stream.write(b"late")
        await stream.aclose()


async def test_closing_frees_what_was_read_ahead():
    """A member that floods and reconnects would otherwise leave megabytes behind each time."""
    async with ends() as (stream, far):
        await far.send(bytes(10_000))
        await stream.receive(1)
        protocol = getattr(stream._stream, "_protocol", None)  # trio reads nothing ahead
        assert protocol is None or protocol.read_queue
        await stream.aclose()
        assert protocol is None or not protocol.read_queue


@pytest.mark.parametrize("was_read", [False, True])
async def test_a_connection_that_was_reset_while_it_waited_counts_as_lost(was_read):
    """With uvloop the error depends on whether an attribute of the socket was read before the loop closed it."""
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as multi:
        with socket.create_connection(multi.extra(SocketAttribute.local_address)) as rude:
            rude.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with suppress(OSError, anyio.BrokenResourceError):
            async with await multi.listeners[0].accept() as stream:
                if was_read:
                    stream.extra(SocketAttribute.family)
                await anyio.wait_all_tasks_blocked()
                for _ in range(5):
                    await anyio.lowlevel.checkpoint()
                await DirectStream(stream).aclose()
