"""The gateway under uvicorn, tested with raw connections: health checks, slow peers, and an orderly stop."""

import json
import signal
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import httpx
import pytest
from anyio.streams.buffered import BufferedByteStream
from starlette.responses import Response
from starlette.routing import Route, WebSocketRoute
from websockets.exceptions import ConnectionClosed

from bftkit import Client, ConfigurationError
from bftkit.web import GatewaySettings, Right, Tokens, app, serving, users
from tests.web.market import Market, bearer, running, site_of, token_of_eve, until
from tests.web.test_streams import socket_of

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@asynccontextmanager
async def sent(url, data):
    async with await anyio.connect_tcp("127.0.0.1", httpx.URL(url).port) as stream:
        await stream.send(data.encode("latin-1"))
        yield BufferedByteStream(stream)


async def status_of(peer):
    with anyio.fail_after(60):
        return int((await peer.receive_until(b"\r\n\r\n", 9_999)).split()[1])


def deposit_head(token, length):
    return (
        f"POST /api/v1/commands/deposit HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
        f"Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n"
    )


async def test_health_checks_pass_with_any_host_and_beyond_the_rate_limit(directory, client):
    async with site_of(directory, client, rate=0.001, require_token=True) as site:
        for line in ("GET /", "GET /livez", "GET /readyz", "HEAD /readyz", "OPTIONS /readyz", "OPTIONS /"):
            async with sent(site.url, f"{line} HTTP/1.0\r\n\r\n") as peer:
                assert (line, await status_of(peer)) == (line, 200)
        assert (await site.http.get(f"{site.url}/readyz", headers={"Host": "backend"})).status_code == 200


async def test_a_stranger_cannot_have_names_converted_for_a_probe_or_a_cross_origin_check(directory, client):
    name = (bytes(range(0xE0, 0xF7)) + b"\xbc\xbd\xbe" * 80)[:240].decode("latin-1") + "@127.0.0.1"
    async with site_of(directory, client, origins=("https://shop.example",)) as site:
        for line, status in [(f"GET /livez?{'%&' * 7_600}", 413), ("GET /livez", 400), ("OPTIONS /metrics", 400)]:
            headers = f"Host: localhost\r\nOrigin: http://{name}\r\nAccess-Control-Request-Method: GET\r\n"
            async with sent(site.url, f"{line} HTTP/1.1\r\n{headers}\r\n") as peer:
                assert b"application/problem+json" in (head := await peer.receive_until(b"\r\n\r\n", 999))
                assert int(head.split()[1]) == status


async def test_the_server_leaves_signals_and_forwarded_addresses_alone(directory, client):
    handler = signal.getsignal(signal.SIGTERM)
    async with site_of(directory, client) as site:
        async with sent(site.url, "GET /metrics HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: ::1\r\n\r\n") as peer:
            assert await status_of(peer) == 401
        assert signal.getsignal(signal.SIGTERM) is handler


async def test_serving_on_trio_is_refused(client):
    with pytest.raises(ConfigurationError, match="asyncio"):
        await anyio.to_thread.run_sync(lambda: anyio.run(serving(app(client)).__aenter__, backend="trio"))


@pytest.mark.parametrize("steps", range(4))
async def test_a_cancelled_start_leaves_the_event_loop_able_to_serve(client, steps):
    """The next listener gets the same file descriptor, so a stale registration would keep it from accepting."""

    async def serve():
        async with serving(app(client), "127.0.0.1:0"):
            await anyio.sleep_forever()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(serve)
        for _ in range(steps):
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    async with serving(app(client), "127.0.0.1:0") as url, sent(url, "GET /livez HTTP/1.0\r\n\r\n") as peer:
        assert await status_of(peer) == 200


async def test_a_slow_body_times_out(directory, client):
    request = deposit_head(token_of_eve(directory), 9) + "{"
    async with site_of(directory, client, timeout_s=0.2) as site, sent(site.url, request) as peer:
        assert await status_of(peer) == 408


async def test_text_that_is_not_utf_8_ends_a_websocket_without_an_error_in_the_log(site, caplog):
    async with socket_of(site, "/events") as valid, socket_of(site, "/events") as invalid:
        for reader, text in [(valid, "très bien".encode()), (invalid, b"\xff")]:
            await reader.recv()
            await reader.send(text, text=True)
        assert json.loads(await valid.recv())["code"] == "malformed"
        with pytest.raises(ConnectionClosed):
            await invalid.recv()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]


async def test_a_token_that_is_withdrawn_before_its_body_arrives_calls_nothing(site, directory):
    tokens, body = Tokens.of_client(directory), b'{"name": "late", "amount": 1}'
    async with sent(site.url, deposit_head(tokens.add("late"), len(body))) as peer:
        await until(lambda: site.gateway._guard.calls.taken)
        tokens.withdraw("late")
        await peer.send(body)
        assert await status_of(peer) == 401


@pytest.mark.parametrize("cause", ["stalled", "withdrawn"])
async def test_an_unread_response_counts_as_a_call_until_its_peer_is_cut_off(client, cause):
    tokens, body = Tokens(), bytes(16 << 20)
    settings = GatewaySettings(timeout_s=0.1 if cause == "stalled" else 600, calls=2)
    gateway = app(client, tokens=tokens, settings=settings, routes=[Route("/large", Response(body))])
    text, calls = tokens.add("eve", [Right.READ]), gateway._guard.calls
    async with serving(gateway, "127.0.0.1:0") as url, httpx.AsyncClient(timeout=60, verify=False) as http:
        with socket.create_connection(("127.0.0.1", httpx.URL(url).port)) as peer:
            peer.sendall(f"GET /large HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {text}\r\n\r\n".encode())
            await until(lambda: gateway._guard.users)
            if cause == "withdrawn":
                assert (await http.get(f"{url}/large", headers=bearer(text))).status_code == 429
                assert (await http.get(f"{url}/large")).content == body
                tokens.withdraw("eve")
                peer.setblocking(False)
                while calls.taken:
                    with suppress(BlockingIOError):
                        peer.recv(65_536)
                    await anyio.lowlevel.checkpoint()
            await until(lambda: not calls.taken)
    assert gateway._guard.users["eve"].limited["slow_reader"] == 1


async def test_the_calls_and_streams_of_an_expensive_token_wait_until_it_is_withdrawn(directory, client, monkeypatch):
    tokens = Tokens.of_client(directory)
    hostile = bearer(tokens.add("expensive"))
    async with site_of(directory, client) as site, site.stream("/events", **hostile) as messages:
        await anext(messages)
        with monkeypatch.context() as patch:
            patch.setattr(users, "TIME_SHARE", 1e-9)
            await site.http.get("/nothing", headers=hostile)
        await site.deposit("progress")
        await until(lambda: site.gateway._guard.users["expensive"].limited["time"])
        tokens.withdraw("expensive")
        assert [each["type"] async for each in messages] == ["problem"]


async def test_the_reads_of_one_token_wait_at_the_gateway_and_not_ahead_of_others(directory, client, monkeypatch):
    async def read(request, *, timeout, original=client.read):
        if b"hostile" in request:
            at_members.append(request)
            await answered.wait()
        return await original(request, timeout=timeout)

    at_members, answered = [], anyio.Event()
    hostile = bearer(Tokens.of_client(directory).add("flooding"))
    monkeypatch.setattr(client, "read", read)
    async with site_of(directory, client) as site, anyio.create_task_group() as tasks:
        for _ in range(20):
            tasks.start_soon(partial(site.http.get, "/queries/balance?name=hostile", headers=hostile))
        await until(lambda: (user := site.gateway._guard.users.get("flooding")) and user.limited["reads"] == 4)
        assert (await site.http.get("/queries/balance?name=victim")).json()["result"] == 0
        assert len(at_members) == users.READS
        answered.set()
    assert len(at_members) == 20


async def test_a_stop_answers_the_calls_in_flight_and_ends_the_streams(tmp_path, monkeypatch):
    """A cancellation leaves the block, as in `up --web`."""

    async def serve(*, task_status):
        with stop:
            async with site_of(tmp_path, client) as site:
                task_status.started(site)
                await anyio.sleep_forever()

    stop, body = anyio.CancelScope(), b'{"name": "a", "amount": 1}'
    async with (
        running(tmp_path, Market, "raft", 1),
        Client.open(tmp_path, sessions=0) as client,
        anyio.create_task_group() as tasks,
        AsyncExitStack() as peers,
    ):
        site = await tasks.start(serve)
        reader = await peers.enter_async_context(socket_of(site, "/events"))
        await reader.recv()
        head = deposit_head(token_of_eve(tmp_path), len(body))
        callers = [await peers.enter_async_context(sent(site.url, head)) for _ in range(4)]
        await until(lambda: site.gateway._guard.calls.taken == 4)
        stop.cancel()
        assert json.loads(await reader.recv())["code"] == "unavailable"
        with pytest.raises(ConnectionClosed, match="4503"):
            await reader.recv()
        for caller in callers:
            await caller.send(body)
        statuses = [await status_of(caller) for caller in callers]
        executed = await client.call(Market.balance, "a")
    assert (statuses, executed) == ([200] * 4, 4)


async def test_a_stalled_reader_does_not_hold_up_a_stop_and_new_requests_are_refused(directory, client):
    async def stalling(message):
        sends.append(message)
        if len(sends) > 1:
            await anyio.sleep_forever()

    scope = {"type": "http", "method": "GET", "path": "/api/v1/events", "query_string": b"", "client": ("::1", 1)}
    sends = []
    async with site_of(directory, client, timeout_s=600) as site, anyio.create_task_group() as tasks:
        tasks.start_soon(site.gateway, scope | {"headers": [(b"host", b"localhost")]}, anyio.sleep_forever, stalling)
        await until(lambda: len(sends) > 1)
        with anyio.fail_after(60):
            await site.gateway.close()
        paths = ("/livez", "/readyz", "/api/v1/queries/page")
        assert [(await site.http.get(site.url + path)).status_code for path in paths] == [200, 503, 503]


async def test_a_stop_succeeds_while_a_websocket_that_does_not_read_is_closing(client, caplog):
    async def large(websocket):
        await websocket.accept()
        await websocket.send_bytes(bytes(16 << 20))
        await websocket.receive()
        closing.set()

    closing, gateway = anyio.Event(), app(client, routes=[WebSocketRoute("/large", large)])
    handshake = (
        "GET /large HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}==\r\n\r\n"
    )
    async with AsyncExitStack() as peers, serving(gateway, "127.0.0.1:0") as url:
        peer = await peers.enter_async_context(sent(url, handshake))
        assert await status_of(peer) == 101
        await peer.send(b"\x88\x80" + bytes(4))
        await closing.wait()
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
