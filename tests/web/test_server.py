"""The gateway's HTTP server, tested with raw connections and without a cluster."""

import logging
import re
import socket
import ssl
import struct
from contextlib import ExitStack, asynccontextmanager, suppress

import anyio
import pytest
import trustme
from anyio.streams.buffered import BufferedByteStream
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.websockets import WebSocket

from bftkit.extras import missing_extra
from bftkit.host.platform import raise_open_file_limit
from bftkit.web import websocket_exchange
from bftkit.web.metrics import ConnectionCounts
from bftkit.web.peer_socket import ConnectionEnd
from bftkit.web.server import HttpServer
from bftkit.web.upstream import WRITE_FRAMES
from tests.web.market import until

pytestmark = [pytest.mark.anyio, pytest.mark.network]

POST = b"POST / HTTP/1.1\r\nHost: a\r\n"
LAST = POST + b"Connection: close\r\n\r\n"
CHUNKED = POST + b"Transfer-Encoding: chunked\r\n"
UPGRADE = (
    b"GET / HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
MASK = bytes(4)
BLANK = b" \t" * 2_000


@pytest.fixture(params=["asyncio", "trio", *(["uvloop"] if missing_extra("", "uvloop") is None else [])])
def anyio_backend(request):
    return ("asyncio", {"use_uvloop": True}) if request.param == "uvloop" else request.param


@pytest.fixture(autouse=True)
def no_error_is_logged(caplog):
    yield
    assert not [record for record in caplog.get_records("call") if record.levelno >= logging.WARNING]


@pytest.fixture(scope="module")
def tls():
    authority, server, client = (
        trustme.CA(),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    authority.issue_cert("127.0.0.1").configure_cert(server)
    authority.configure_trust(client)
    return server, client


async def echo(scope, receive, send):
    if scope["type"] == "websocket":
        await WebSocket(scope, receive, send).accept()
        while (await receive())["type"] != "websocket.disconnect":
            pass
    elif scope["path"] == "/unread":
        await Response(b"unread", 403)(scope, receive, send)
    else:
        with suppress(ClientDisconnect):
            await Response(await Request(scope, receive).body())(scope, receive, send)


@asynccontextmanager
async def served(app=echo, timeout_s=600, tls=None):
    counts = ConnectionCounts(1_000)
    async with HttpServer(app, counts, timeout_s, tls).listening("127.0.0.1:0") as port:
        with anyio.fail_after(60):
            yield port, counts
        await until(lambda: not counts.open)


@asynccontextmanager
async def sent(port, data, tls=None):
    async with await anyio.connect_tcp("127.0.0.1", port, **({"ssl_context": tls} if tls else {})) as stream:
        await stream.send(data)
        yield BufferedByteStream(stream)


async def rest_of(stream):
    return b"".join([chunk async for chunk in stream])


REQUESTS = {
    "pipelined": ((POST + b"\r\n") * 2, [200, 200, 200]),
    "chunked": (CHUNKED + b"\r\n1\r\na\r\n0\r\n\r\n", [200, 200]),
    "a request in an unread body": (
        b"POST /unread HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%s" % (len(UPGRADE), UPGRADE),
        [403, 200],
    ),
    "a body that was not invited": (
        b"POST /unread HTTP/1.1\r\nHost: a\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n",
        [403],
    ),
    "HEAD": (b"HEAD /unread HTTP/1.1\r\nHost: a\r\n\r\n", [403, 200]),
    "HTTP/1.0": (b"GET / HTTP/1.0\r\n\r\n", [200]),
    "another upgrade": (POST + b"Connection: Upgrade\r\nUpgrade: h2c\r\n\r\n", [200, 200]),
    "not HTTP": (POST + b"\r\n\xff\x00\r\n\r\n", [200, 400]),
    "long headers": (POST + b"A: b\r\n" * 10_000, [431]),
    "many headers": (POST + b"A:\n" * 2_000 + b"\r\n", [431]),
    "a blank header": (POST + b"A:" + BLANK + b"\0\r\n\r\n", [431]),
    "a blank chunk extension": (CHUNKED + b"\r\n1;" + BLANK + b"\n\r\n", [431]),
    "a blank trailer": (CHUNKED + b"\r\n0\r\nA:" + BLANK + b"\0\r\n\r\n", [431]),
    "a blank body": (CHUNKED + b"\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(BLANK), BLANK), [200, 200]),
    "two lengths": (CHUNKED + b"Content-Length: 1\r\n\r\n0\r\n\r\n", [400]),
    "a malformed chunk": (CHUNKED + b"\r\nzz\r\n", [400]),
    "data before the upgrade": (UPGRADE, [400]),
    "a control character in an upgrade": (UPGRADE.replace(b"13", b"1\x013"), [400]),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_a_further_request_is_answered_only_if_its_start_is_unambiguous(name):
    request, statuses = REQUESTS[name]
    async with served() as (port, _), sent(port, request + LAST) as peer:
        assert list(map(int, re.findall(rb"HTTP/1.1 (\d+)", await rest_of(peer)))) == statuses


async def test_a_large_body_is_invited_and_echoed_over_tls(tls):
    body = bytes(range(256)) * 30_000
    head = POST + b"Connection: close\r\nExpect: 100-continue\r\nContent-Length: %d\r\n\r\n" % len(body)
    async with served(tls=tls[0]) as (port, _), sent(port, head, tls[1]) as peer:
        assert await peer.receive_until(b"\r\n\r\n", 999) == b"HTTP/1.1 100 Continue"
        await peer.send(body)
        assert (await rest_of(peer)).endswith(body)


@pytest.mark.parametrize("start", [LAST[:5], CHUNKED + b"\r\n", UPGRADE], ids=["headers", "body", "WebSocket"])
async def test_a_reset_behind_data_frees_the_connection(start):
    counts = ConnectionCounts(1)
    async with HttpServer(echo, counts, 600).listening("127.0.0.1:0") as port:
        with socket.create_connection(("127.0.0.1", port)) as peer:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            peer.sendall(start)
            await until(lambda: counts.open)
            await anyio.wait_all_tasks_blocked()
            peer.sendall(b"1")
        for _ in range(300):
            await anyio.sleep(0.01 * counts.open)
        assert not counts.open


@pytest.mark.parametrize("path", [b"/", b"/unread"])
async def test_other_tasks_run_while_tiny_chunks_are_parsed(path):
    request, turns = CHUNKED.replace(b"/", path, 1) + b"\r\n" + b"1\r\na\r\n" * 5_000, 0
    async with served() as (port, counts), sent(port, request) as peer:
        await peer.send_eof()
        while not counts.ended[ConnectionEnd.CLOSED]:
            turns += 1
            await anyio.lowlevel.checkpoint()
    assert turns >= 20


async def test_a_request_that_arrives_with_the_close_alert_is_answered(tls):
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    session = tls[1].wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    async with served(tls=tls[0]) as (port, _), await anyio.connect_tcp("127.0.0.1", port) as peer:
        while True:
            with suppress(ssl.SSLWantReadError):
                session.write(LAST)
                break
            await peer.send(outgoing.read())
            incoming.write(await peer.receive())
        with pytest.raises(ssl.SSLWantReadError):
            session.unwrap()
        await peer.send(outgoing.read())
        incoming.write(await rest_of(peer))
    assert session.read().startswith(b"HTTP/1.1 200")


async def test_unfinished_handshakes_do_not_delay_another(tls):
    raise_open_file_limit(1_024)
    async with served(tls=tls[0]) as (port, counts):
        with ExitStack() as silent:
            for number in range(300):
                silent.enter_context(socket.create_connection(("127.0.0.1", port))).send(b"\x16" * (number % 2))
                await anyio.lowlevel.checkpoint()
            async with sent(port, LAST, tls[1]) as peer:
                assert (await rest_of(peer)).startswith(b"HTTP/1.1 200")
            assert counts.open >= 300


@pytest.mark.parametrize("start", [b"\x16\x03\x01\x3f\x00", b"GET /"], ids=["handshake", "headers"])
async def test_trickling_does_not_extend_the_timeout(tls, start):
    async with (
        served(timeout_s=0.1, tls=None if b"GET" in start else tls[0]) as (port, counts),
        sent(port, start) as peer,
    ):
        while not counts.ended[ConnectionEnd.IDLE]:
            with suppress(anyio.BrokenResourceError):
                await peer.send(b"a")
            await anyio.sleep(0.01)


async def test_a_failing_route_is_logged_and_ends_only_its_connection(caplog):
    async def failing(*_):
        raise ZeroDivisionError

    async with served(failing) as (port, _):
        for request in (POST + b"\r\n", UPGRADE):
            async with sent(port, request) as peer:
                assert (await rest_of(peer)).startswith(b"HTTP/1.1 500")
    assert [record.exc_info[0] for record in caplog.records] == [ZeroDivisionError] * 2
    caplog.clear()


async def test_input_behind_an_endless_response_stays_in_the_socket():
    async def endless(scope, receive, send):
        with running:
            await receive()
            await receive()

    running, taken = anyio.CancelScope(), 0
    async with served(endless) as (port, _):
        with socket.create_connection(("127.0.0.1", port)) as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
            peer.sendall(POST + b"\r\n")
            peer.setblocking(False)
            for _ in range(500):
                with suppress(BlockingIOError):
                    taken += peer.send(bytes(65_536))
                await anyio.lowlevel.checkpoint()
        running.cancel()
    assert taken < 1 << 20


@pytest.mark.parametrize(
    ("frames", "answer"),
    [
        (b"\x89\x80" + MASK + b"\x88\x82" + MASK + b"\x03\xe8", rb"\x8a\x00\x88\x02\x03\xe8"),
        (b"\x82\xfe\x04\x01" + MASK, rb"\x88.\x03\xf1.*"),
        (b"\x81\x81" + MASK + b"\xff", b""),
        ((b"\x82\x80" + MASK) * 100, b""),
    ],
    ids=["ping and close", "too large", "not UTF-8", "too many messages"],
)
async def test_frames_that_end_a_websocket(frames, answer):
    async with served() as (port, _), sent(port, UPGRADE) as peer:
        assert (await peer.receive_until(b"\r\n\r\n", 999)).startswith(b"HTTP/1.1 101")
        await peer.send(frames)
        assert re.fullmatch(answer, await rest_of(peer), re.DOTALL)


async def test_a_websocket_that_ignores_a_ping_is_closed(monkeypatch):
    monkeypatch.setattr(websocket_exchange, "PING_S", 0.01)
    async with served() as (port, _), sent(port, UPGRADE) as peer:
        assert (await rest_of(peer)).endswith(b"\r\n\r\n\x89\x00")


async def test_direct_writes_stop_at_a_full_socket_and_arrive_whole():
    async def filling(scope, receive, send):
        await WebSocket(scope, receive, send).accept()
        while scope["extensions"][WRITE_FRAMES](frames := bytes([len(written)]) * 300_001):
            written.append(frames)
        await receive()

    written: list[bytes] = []
    async with served(filling) as (port, _), sent(port, UPGRADE) as peer:
        await peer.receive_until(b"\r\n\r\n", 999)
        assert written
        for frames in written:
            assert await peer.receive_exactly(len(frames)) == frames


async def test_unread_responses_do_not_pile_up_in_the_kernel():
    answered = 0

    async def large(scope, receive, send):
        nonlocal answered
        answered += 1
        await Response(bytes(100_000))(scope, receive, send)

    async with served(large) as (port, _):
        with socket.socket() as peer:
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            peer.connect(("127.0.0.1", port))
            peer.sendall((POST + b"\r\n") * 50)
            await until(lambda: answered)
            for _ in range(300):
                await anyio.lowlevel.checkpoint()
            assert answered < 15
