"""Floods of connections against the gateway's connection table and server."""

import socket
from collections import Counter
from contextlib import ExitStack

import anyio
import pytest
from hypothesis import given, settings, strategies as st

from bftkit.web import GatewaySettings, Tokens
from bftkit.web.connections import CHEAP_TURNS, COSTLY_TURNS, SET_USER, ConnectionTable
from bftkit.web.guard import Guard
from bftkit.web.metrics import ConnectionCounts
from bftkit.web.peer_socket import ConnectionEnd
from bftkit.web.request_parser import RequestParser
from bftkit.web.server import HttpServer
from bftkit.web.turns import Turns
from tests.web import test_server
from tests.web.market import until
from tests.web.test_server import CHUNKED, LAST, POST, echo, rest_of, sent, served

anyio_backend = test_server.anyio_backend

FLOODS = {
    "silence": b"",
    "half a request": POST,
    "keep-alive": POST + b"\r\n",
    "a slow body": CHUNKED + b"\r\n",
    "pipelining": (POST + b"\r\n") * 100,
    "tiny chunks": CHUNKED + b"\r\n" + b"1\r\na\r\n" * 2_000,
    "unread chunks": CHUNKED.replace(b"/", b"/unread", 1) + b"\r\n" + b"1\r\na\r\n" * 2_000,
}


class Peer:
    is_lost = False

    def abort(self, _):
        self.is_lost = True


@given(st.lists(st.tuples(st.sampled_from("ab"), st.sampled_from([None, "x", "y"]), st.integers(1, 40), st.booleans())))
def test_no_flood_evicts_a_modest_address_or_user(floods):
    table, peers = ConnectionTable(32), [Peer(), Peer()]
    table.add(peers[0], "own address")
    table.add(peers[1], "a")
    table.set_user(peers[1], "a", "own token")
    for address, user, count, does_close in floods:
        for _ in range(count):
            peers.append(Peer())
            table.add(peers[-1], address)
            table.set_user(peers[-1], address, user)
        if does_close:
            table.discard(peers.pop())
        assert sum(not peer.is_lost for peer in peers) <= 32
    assert [peer.is_lost for peer in peers[:2]] == [False, False]
    for peer in peers:
        table.discard(peer)
    assert not any([*vars(table._anonymous).values(), *vars(table._authenticated).values()])


def test_many_addresses_take_only_an_eighth_from_a_user():
    table, peers = ConnectionTable(32), [Peer() for _ in range(32)]
    for peer in peers:
        table.add(peer, "a")
        table.set_user(peer, "a", "eve")
    for address in range(100):
        table.add(Peer(), str(address))
    assert sum(peer.is_lost for peer in peers) == 4


def flood(port, name):
    sockets = ExitStack()
    for _ in range(40):
        sockets.enter_context(socket.create_connection(("127.0.0.1", port))).sendall(FLOODS[name])
    return sockets


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.parametrize("name", FLOODS)
async def test_a_flood_locks_out_neither_old_nor_new_users(name):
    async def app(scope, receive, send):
        scope[SET_USER](scope["query_string"].decode() or None)
        await echo(scope, receive, send)

    counts = ConnectionCounts(4)
    async with (
        HttpServer(app, counts, 600).listening("127.0.0.1:0") as port,
        sent(port, POST.replace(b"/", b"/?eve", 1) + b"\r\n") as old,
    ):
        await old.receive_until(b"\r\n\r\n", 999)
        with flood(port, name):
            await until(lambda: counts.ended[ConnectionEnd.LIMIT] == 37)
            async with sent(port, LAST) as new:
                await old.send(LAST)
                assert [(await rest_of(each))[:12] for each in (old, new)] == [b"HTTP/1.1 200"] * 2


@pytest.mark.anyio
@pytest.mark.network
@pytest.mark.parametrize("name", [name for name in FLOODS if FLOODS[name]])
async def test_few_anonymous_connections_are_parsed_in_one_iteration(name):
    def next_event(parser, original=RequestParser.next_event):
        if parser.buffered_bytes:
            parsed.add((iteration, parser))
        return original(parser)

    parsed, iteration = set(), 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RequestParser, "next_event", next_event)
        async with served() as (port, _):
            with flood(port, name):
                while iteration < 40 or not parsed:
                    iteration += 1
                    await anyio.lowlevel.checkpoint()
                most = max(Counter(at for at, _ in parsed).values())
                for _, parser in parsed:
                    parser.unparsed.clear()  # spares the server the rest of the flood
    assert most <= CHEAP_TURNS + COSTLY_TURNS


@settings(max_examples=15, deadline=None)
@given(st.lists(st.sampled_from("abc"), min_size=40, max_size=60))
def test_a_newcomer_waits_for_one_turn_of_each_other_user(crowd):
    async def scenario():
        async def take(user):
            async with turns.turn(user):
                order.append(user)
                await opened.wait()

        turns, opened = Turns(8), anyio.Event()
        async with anyio.create_task_group() as tasks:
            for user in (*"xxxxyyyy", *crowd, "new"):
                tasks.start_soon(take, user)
                await anyio.lowlevel.checkpoint()
            opened.set()

    order = []
    anyio.run(scenario)
    assert order.index("new") <= 8 + len(set(crowd))


LONG_HEADER = b"Padding: %s\r\n" % (b"a" * 600)
COSTLY_HEADERS = [LONG_HEADER, b"Origin: \xe0\r\n", LONG_HEADER + b"Authorization: Bearer bft_%s\r\n" % (b"a" * 43)]


@pytest.mark.network
@settings(max_examples=12, deadline=None)
@given(st.sampled_from(COSTLY_HEADERS), st.integers(1, 2), st.booleans())
def test_a_token_or_a_probe_overtakes_a_costly_flood_from_its_own_address(header, pipelined, has_token):
    async def app(scope, receive, send):
        order.append(scope["client"])
        await echo(scope, receive, send)

    async def scenario():
        server = HttpServer(app, ConnectionCounts(4_096), 600, None, Guard(tokens, GatewaySettings()).user_in)
        async with server.listening("127.0.0.1:0") as port:
            with ExitStack() as sockets:
                for data in [(POST + header + b"\r\n") * pipelined] * 50 + [POST + own + b"\r\n"]:
                    last = sockets.enter_context(socket.create_connection(("127.0.0.1", port)))
                    last.sendall(data)
                await until(lambda: last.getsockname() in order)
                return order.index(last.getsockname())

    order, tokens = [], Tokens()
    own = LONG_HEADER + f"Authorization: Bearer {tokens.add('eve')}\r\n".encode() if has_token else b""
    assert anyio.run(scenario) < 25
