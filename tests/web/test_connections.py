"""Floods of connections against the gateway's connection table and server."""

import socket
from collections import Counter
from contextlib import ExitStack

import anyio
import pytest
from hypothesis import given, strategies as st

from bftkit.web.connections import ANONYMOUS_TURNS, SET_USER, ConnectionTable
from bftkit.web.metrics import ConnectionCounts
from bftkit.web.peer_socket import ConnectionEnd
from bftkit.web.request_parser import RequestParser
from bftkit.web.server import HttpServer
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
    assert most <= ANONYMOUS_TURNS
