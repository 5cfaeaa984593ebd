"""Validators that reach their peers only through sentries, over real sockets."""

import math
import os
import socket
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress

import anyio
import pytest
from msgspec.structs import replace

from bftkit import Executed, Genesis, Validator, ValidatorConfig
from bftkit.chain import MemoryStorage
from bftkit.chain.network import budget, circuit, lag, roster, sockets, tls, ward
from bftkit.chain.network.address_book import ROUTES_CODEC
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.handshake import KNOCK_BYTES, SENTRY_LABEL, ward_label
from bftkit.chain.network.sentry_frames import FRAME, Dial, Dialled, Guests, Visit
from bftkit.chain.network.tls_stream import HANDSHAKE, MESSAGE, ROUTES, SENTRY
from bftkit.errors import ConfigurationError
from bftkit.testing import check_transport
from tests.chain.inside import (
    circuits_of,
    connections_of,
    roster_of,
    routes_of,
    sentry_of,
    ward_of,
    wrap_dials_of_sentry,
)
from tests.chain.network.attacks import CLIENT_HELLO
from tests.chain.network.peers import (
    KEYS,
    PUBLIC,
    Node,
    dial,
    equal,
    forwarder,
    identity,
    is_answered,
    is_mesh,
    join,
    rest_of,
    until,
)
from tests.chain.network.test_tls import hurry

pytestmark = [pytest.mark.anyio, pytest.mark.network]


@pytest.fixture(autouse=True)
def hurried(monkeypatch):
    hurry(monkeypatch)
    monkeypatch.setattr(budget, "MIN_HANDSHAKE_S", 0.05)
    monkeypatch.setattr(circuit, "IDLE_TICKS", math.inf)
    monkeypatch.setattr(lag, "LATE_TICKS", math.inf)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def sentry(index, *wards, **more):
    return Node(index, sentry_for=[PUBLIC[each] for each in wards], **more)


def hidden(index, sentries, *seeds, **more):
    return Node(index, *seeds, listen=None, sentries=[each.address for each in sentries], **more)


async def exchange(first, first_key, second, second_key, data=b"vote"):
    await deliver(first, first_key, second, second_key, data)
    await deliver(second, second_key, first, first_key, data)


async def deliver(sender, key, receiver, other, data):
    """Send a message on each new connection. If both ends dial, one of the connections is closed with its messages."""

    async def send():
        while True:
            await until(lambda: other in connections_of(sender))
            used = connections_of(sender)[other]
            await sender.send(other, data)
            await until(lambda: connections_of(sender).get(other) is not used)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(send)
        while await receiver.receive() != (key, data):
            pass  # a second copy of an earlier message
        tasks.cancel_scope.cancel()


async def test_hidden_and_open_validators_and_one_behind_nat_all_meet_and_the_hidden_dial_only_their_sentries(
    monkeypatch,
):
    async def noting(address, *more):
        redeemed.add(address)
        return await sockets.connect(address, *more)

    redeemed = set()
    monkeypatch.setattr(ward, "connect", noting)
    async with (
        sentry(4, 0) as s,
        sentry(5, 1) as t,
        Node(2, s) as c,
        Node(3, c, listen=None) as d,
        hidden(0, [s]) as a,
        hidden(1, [t], s) as b,
    ):
        await until(lambda: is_mesh([a, b, c, d]))
        await exchange(a, PUBLIC[0], b, PUBLIC[1], os.urandom(2 << 20))
        await exchange(a, PUBLIC[0], d, PUBLIC[3])
        for node, own in (a, s), (b, t):
            ends = {sockets.join_address(*each.stream.socket.getpeername()) for each in connections_of(node).values()}
            assert (ends, node.address) == ({own.address}, None)
        assert redeemed == {s.address, t.address}
        assert (c.addresses()[PUBLIC[0]], routes_of(c)[PUBLIC[0]].addresses) == ("", (s.address,))
        assert not s.inbox.queue


async def test_two_validators_meet_at_a_sentry_that_cannot_dial_its_own_public_address():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        private = f"127.0.0.1:{probe.getsockname()[1]}"
    async with (
        sentry(4, 0, 1, listen=private, advertise="127.0.0.1:1"),
        Node(0, listen=None, sentries=[private]) as a,
        Node(1, listen=None, sentries=[private]) as b,
    ):
        await until(lambda: is_mesh([a, b]))


async def test_a_validator_can_be_the_sentry_of_two_that_are_behind_nat():
    async with sentry(0, 1, 2) as a, hidden(1, [a]) as b, hidden(2, [a]) as c:
        await until(lambda: is_mesh([a, b, c]))
        await exchange(a, PUBLIC[0], b, PUBLIC[1])
        assert b.sentries() == (PUBLIC[0],)


async def test_the_loss_of_a_sentry_costs_a_reconnection_and_shows_in_the_status():
    async with sentry(4, 0) as s, anyio.create_task_group() as tasks:

        async def run(task_status):
            with doomed:
                async with sentry(5, 0) as t:
                    task_status.started(t)
                    await anyio.sleep_forever()

        doomed = anyio.CancelScope()
        t = await tasks.start(run)
        async with hidden(0, [t]) as a, Node(1, t, listen=None) as b:
            await until(lambda: is_mesh([a, b]))
            a.edit(sentries=[t.address, s.address])
            await until(lambda: len(routes_of(b)[PUBLIC[0]].addresses) == 2)
            doomed.cancel()
            await until(lambda: circuits_of(s) and is_mesh([a, b]) and a.troubles())
            await exchange(a, PUBLIC[0], b, PUBLIC[1])
            assert a.sentries() == (PUBLIC[4],)
            assert a.troubles()[0].text.startswith(f"the sentry {t.address} cannot be reached")


def test_successive_dials_change_both_sentries_and_try_every_pair():
    for own, far in (1, 2), (2, 2), (2, 3), (4, 2):
        chooser = ward.Ward([])
        vars(chooser)["_links"] = dict.fromkeys(range(own))
        ways = [chooser.way_for(attempt, range(far)) for attempt in range(own * far)]
        assert len(set(ways)) == own * far
        assert ways[0][1] != ways[1][1]


async def test_a_sentry_forwards_only_while_it_lists_the_key():
    async with sentry(4) as s, hidden(0, [s]) as a, Node(1, s) as b:
        await until(lambda: any("does not have this key in sentry_for" in each.text for each in a.troubles()))
        assert f"{PUBLIC[0].hex()}, not in sentry_for" in s.reports["unlisted-key"]
        s.edit(sentry_for=[PUBLIC[0]])
        await until(lambda: is_mesh([a, b]) and not a.troubles())
        s.edit(sentry_for=[])
        await until(lambda: not circuits_of(s) and not a.peers())


@pytest.mark.quick("False")
@pytest.mark.parametrize("is_private", [False, True])
async def test_a_sentry_that_passes_the_dial_on_to_the_other_does_not_keep_its_place(is_private):
    async def first_only():
        passed.append(1)
        return await anyio.sleep_forever() if len(passed) > 1 else s

    passed = []
    async with sentry(4, 0) as s, forwarder(first_only) as hostile, hidden(0, [hostile]) as a:
        await until(a.sentries)
        a.edit(sentries=[hostile.address, s.address.replace("127.0.0.1", "localhost") if is_private else s.address])
        async with Node(1, s, listen=None) as b:
            await until(lambda: is_mesh([a, b]))


async def test_a_dial_that_one_sentry_leaves_unanswered_goes_through_the_other(monkeypatch):
    monkeypatch.setattr(ward, "NEXT_SENTRY_S", 0.02)
    monkeypatch.setattr(ward, "DIAL_TIMEOUT_S", math.inf)
    async with sentry(4, 0) as mute, sentry(5, 0) as t, hidden(0, [mute, t]) as a, Node(1) as b:
        sentry_of(mute).on_frame = lambda *_: None
        await until(lambda: len(a.sentries()) == 2)
        ticket = await ward_of(a).dial(mute.address, b.address, PUBLIC[1])
        assert ticket.sentry == t.address


async def test_a_sentry_without_an_uplink_does_not_fail_the_dial_of_one_whose_name_server_is_slow(monkeypatch):
    async def refuse(_, asker, request):
        asker.tell(Dialled(request.number, None, "Network is unreachable"))

    async def resolve_slowly(real_dial, asker, request):
        await until(lambda: refusals)
        await real_dial(asker, request)

    def noting(connection, frame):
        refusals.append(frame)
        return real_on_frame(connection, frame)

    monkeypatch.setattr(ward, "NEXT_SENTRY_S", 0.02)
    monkeypatch.setattr(ward, "DIAL_TIMEOUT_S", math.inf)
    refusals = []
    async with sentry(4, 0) as slow, sentry(5, 0) as cut, hidden(0, [slow, cut]) as a, Node(1) as b:
        wrap_dials_of_sentry(slow, resolve_slowly)
        wrap_dials_of_sentry(cut, refuse)
        real_on_frame, ward_of(a).on_frame = ward_of(a).on_frame, noting
        await until(lambda: len(a.sentries()) == 2)
        ticket = await ward_of(a).dial(slow.address, b.address, PUBLIC[1])
        assert ticket.sentry == slow.address


async def test_a_key_that_a_hidden_validator_allows_finds_it_at_a_sentry_that_is_behind():
    async with sentry(4, 0, validators=0) as s, hidden(0, [s], allowed=[7]), Node(7, s, listen=None) as full:
        await until(lambda: PUBLIC[0] in full.peers())


async def test_a_sentry_that_is_struck_off_loses_its_circuits_and_a_node_cannot_stop_hiding_while_it_runs():
    async with sentry(4, 0) as s, sentry(5, 0) as t, hidden(0, [s]) as a, Node(1, s) as b:
        await until(lambda: is_mesh([a, b]))
        a.edit(sentries=[t.address])
        await until(lambda: is_mesh([a, b]) and circuits_of(t) and not circuits_of(s))
        with pytest.raises(ConfigurationError, match="restart"):
            a.edit(sentries=[])


async def test_an_unlisted_peer_gets_no_circuit(stack):
    target = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    target.setblocking(False)
    async with sentry(4, 0, public=True) as s:
        stream = (await identity(1).connect(dial(stack, s), Budget(1, 0), "")).stream
        stream.write(HANDSHAKE, b"")
        stream.write(SENTRY, FRAME.encode(Guests((PUBLIC[2],))))
        stream.write(SENTRY, FRAME.encode(Dial(1, sockets.join_address(*target.getsockname()), None)))
        stream.write(SENTRY, FRAME.encode(Visit(bytes(16), identity(2).knock(PUBLIC[4]))))
        stream.write(MESSAGE, b"")
        await s.receive()
        assert not await is_answered(dial(stack, s, identity(2).knock(PUBLIC[1], ward_label(PUBLIC[1]))))
        assert not await is_answered(dial(stack, s, identity(1).knock(b"", SENTRY_LABEL) + CLIENT_HELLO))
        assert (s.sentries(), circuits_of(s)) == ((), set())
        with pytest.raises(BlockingIOError):
            target.accept()


async def test_strangers_forgers_and_guessed_tickets_never_reach_the_validator(stack, monkeypatch):
    visits = []
    monkeypatch.setattr(
        ward.Ward, "on_frame", lambda *given, real=ward.Ward.on_frame: visits.append(given[2]) or real(*given)
    )
    forger, label = identity(), ward_label(PUBLIC[0])
    forger.record = identity(2).record
    async with sentry(4, 0, public=True) as s, hidden(0, [s]) as a, Node(1, s) as b:
        await until(lambda: is_mesh([a, b]))
        for knock in identity().knock(PUBLIC[0], label), forger.knock(PUBLIC[0], label), bytes(KNOCK_BYTES):
            assert not await is_answered(dial(stack, s, knock + CLIENT_HELLO))
        assert all(PUBLIC[1] in each.knock for each in visits if isinstance(each, Visit))


async def test_copies_of_a_knock_and_strangers_without_time_keep_no_validator_out(stack, monkeypatch):
    monkeypatch.setattr(budget, "MAX_DEBT_S", math.inf)
    monkeypatch.setattr(tls, "MAX_STRANGERS", 2)
    guest, label = identity(2), ward_label(PUBLIC[0])
    async with sentry(4, 0, public=True) as s, hidden(0, [s]) as a, Node(1, s) as b:
        await until(lambda: is_mesh([a, b]))
        knock = guest.knock(PUBLIC[0], label)
        assert await is_answered(dial(stack, s, knock + CLIENT_HELLO))
        roster_of(s).strangers.spend(1e6)
        for _ in range(5):
            dial(stack, s, knock)
            dial(stack, s, identity().knock())
        while PUBLIC[2] not in a.peers():
            with suppress(ConnectionError):  # its first knock keeps its place for a moment
                (await guest.connect(dial(stack, s), Budget(1, 0), label, PUBLIC[0])).stream.write(HANDSHAKE, b"")
                await until(lambda: PUBLIC[2] in a.peers())
        await exchange(a, PUBLIC[0], b, PUBLIC[1])


async def test_a_peer_that_does_not_read_delays_no_other_and_loses_its_circuit(stack, monkeypatch):
    label = ward_label(PUBLIC[0])
    async with sentry(4, 0) as s, hidden(0, [s]) as a, anyio.create_task_group() as tasks:
        async with Node(1, s) as b:
            await until(lambda: is_mesh([a, b]))
            (await identity(2).connect(dial(stack, s), Budget(1, 0), label, PUBLIC[0])).stream.write(HANDSHAKE, b"")
            await until(lambda: PUBLIC[2] in a.peers())
            tasks.start_soon(a.send, PUBLIC[2], bytes(16 << 20))
            await until(lambda: not a.try_send(PUBLIC[2], b""))
            await exchange(a, PUBLIC[0], b, PUBLIC[1])
        monkeypatch.setattr(circuit, "IDLE_TICKS", 3)
        await until(lambda: not circuits_of(s) and PUBLIC[2] not in a.peers())


async def test_routes_are_stored_and_only_the_newest_genuine_ones_count(stack):
    who, storage = identity(1, serial=5), MemoryStorage()
    sent = [
        who.routes(1, ("127.0.0.1:1",)),
        who.routes(0, ("127.0.0.1:2",)),
        identity(1, 4).routes(9, ("127.0.0.1:3",)),
    ]
    async with Node(0, storage=storage) as node:
        stream = await join(stack, node, identity(2))
        stream.write(ROUTES, *map(ROUTES_CODEC.encode, [*sent, replace(sent[0], number=2)]))
        await rest_of(stream.socket)
        assert "invalid signature" in node.reports["peer-malformed"]
    async with Node(0, storage=storage) as node, Node(3, node) as newcomer:
        await until(lambda: routes_of(newcomer))
        assert routes_of(newcomer) == {PUBLIC[1]: sent[0]}


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"sentries": ["127.0.0.1:1"]}, "remove listen"),
        ({"sentries": ["127.0.0.1:1"], "listen": None, "public": True}, "remove public"),
        ({"sentries": ["0.0.0.0:1"], "listen": None}, "no node can dial"),
        ({"sentries": [f"127.0.0.1:{n}" for n in range(1, 10)], "listen": None}, "at most 8"),
        ({"sentry_for": [PUBLIC[1]], "listen": None}, "must also listen"),
    ],
)
def test_settings_that_would_expose_or_strand_a_node_are_refused(settings, problem):
    with pytest.raises(ConfigurationError, match=problem):
        Node(0, **settings)


async def test_hidden_nodes_pass_the_check_of_transports():
    @asynccontextmanager
    async def open_transport(key, keys):
        shared.edit(sentry_for=keys)
        shared.set_validators(equal(keys))
        config = ValidatorConfig(genesis, "unused", sentries=[shared.address])
        new = tls.TlsTransport(key, config, MemoryStorage(), "", print)
        new.set_validators(equal(keys))
        async with new:
            new.peers = lambda real=new.peers: [each for each in real() if each != PUBLIC[7]]
            yield new

    genesis = Genesis("check", equal(PUBLIC[:1]))
    async with Node(7, network=genesis.hash) as shared:
        await check_transport(open_transport)


# --- Former validators -----------------------------------------------------------------------------------------------


async def test_a_jailed_validator_is_admitted_for_a_day_also_after_a_restart(monkeypatch):
    monkeypatch.setattr(roster, "FORMER_TICKS", 0)
    storage, day = MemoryStorage(), {"former_validator_s": 86_400}
    async with Node(0, storage=storage, **day) as node:
        node.set_validators(equal(PUBLIC[:3]) | {PUBLIC[5]: 0}, age_s=86_401)
        node.set_validators(equal(PUBLIC[:2]), age_s=80_000)
    async with Node(0, storage=storage, validators=2, **day) as node, Node(2, node) as jailed:
        assert set(roster_of(node).admitted) == set(PUBLIC[:3])  # neither the one of yesterday, nor an expected one
        await until(jailed.peers)
        node.edit(former_validator_s=0)
        assert node.peers() == []


# --- A chain ---------------------------------------------------------------------------------------------------------


class Busy:
    def tip(self):
        return 0

    async def propose(self, context):
        return b"work"

    async def validate(self, block, pending):
        return True

    async def execute(self, block):
        return Executed(block.height)

    async def commit(self, block, certificate):
        pass


async def test_a_chain_that_needs_the_votes_of_a_hidden_validator_runs_and_its_sentry_follows():
    def validator(index, **settings):
        return Validator(ValidatorConfig(genesis, MemoryStorage(), workers=0, **settings), KEYS[index], Busy())

    genesis = Genesis("sentry-1", equal(PUBLIC[:4]), block_interval_ms=50)
    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        full = await start(validator(4, listen="127.0.0.1:0", sentry_for=[PUBLIC[3]]))
        nodes = [await start(validator(index, listen="127.0.0.1:0", seeds=[full.address])) for index in (1, 2)]
        nodes += [full, behind := await start(validator(3, sentries=[full.address]))]
        await until(lambda: all(node.status().height >= 3 for node in nodes))
        assert (behind.address, nodes[0].peer_addresses[PUBLIC[3]]) == (None, "")
