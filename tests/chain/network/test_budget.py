"""No peer takes more than its share of the event loop. A slow machine only lowers the measured share."""

import math
import socket
import time
from contextlib import ExitStack, contextmanager, suppress

import anyio
import pytest

from bftkit.chain.network import budget, connection, tls
from bftkit.chain.network.address_book import split_address
from bftkit.chain.network.tls_stream import WANTED
from tests.chain.network import attacks
from tests.chain.network.peers import PUBLIC, Node, at, dial, identity, join, rest_of, until
from tests.chain.network.siege import besiege

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.full]


@contextmanager
def within_share():
    """Check that the event loop's thread is idle for a part of the block, which without a budget it is not."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(budget, "BURST_S", 0.002)
        patch.setattr(connection, "WINDOW_BYTES", 8_192)
        wall, cpu = time.perf_counter(), time.thread_time()
        yield
        wall, cpu = time.perf_counter() - wall, time.thread_time() - cpu
    assert cpu < 2 * tls.SHARE * wall + 0.005


@pytest.mark.parametrize("indices", [[None] * 16, [1]], ids=["strangers", "validator"])
async def test_key_updates_take_only_a_share(indices):
    def prepare(index):
        peer, records = attacks.join_for_records(split_address(node.address)[1], identity(index))
        stack.enter_context(peer).setblocking(True)
        return peer, records.key_updates(16_000 // len(indices)) + records.seal(attacks.frame(b"last"))

    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(connection, "DEAD_AFTER_TICKS", math.inf)
        async with Node(0, public=True) as node:
            peers = [await anyio.to_thread.run_sync(prepare, index) for index in indices]
            with within_share(), anyio.fail_after(60):
                await anyio.to_thread.run_sync(lambda: [peer.sendall(data) for peer, data in peers])
                assert [(await node.receive())[1] for _ in peers] == [b"last"] * len(peers)


async def test_client_hellos_take_only_a_share():
    hellos = [identity().knock() + hello for hello in (attacks.EXPENSIVE_HELLO, attacks.CLIENT_HELLO)]
    with ExitStack() as stack:
        async with Node(0, public=True) as node:
            clients = [dial(stack, node, hellos[number >= 40]) for number in range(120)]
            with within_share():
                for client in reversed(clients):
                    await anyio.wait_readable(client)


async def test_forged_knocks_take_only_a_share_and_a_validator_behind_them_gets_in():
    forger, honest = identity(), identity(1)
    forger.record = honest.record
    knock = forger.knock()
    with ExitStack() as stack:
        async with Node(0) as node:
            for _ in range(900):
                dial(stack, node, knock).close()
            with within_share():
                await join(stack, node, honest)


async def test_requests_for_records_take_only_a_share():
    async with Node(0, public=True) as node:
        node._learn(identity(1).record)
        peer = await anyio.to_thread.run_sync(attacks.join, split_address(node.address)[1], identity())
        with peer, within_share():
            data = attacks.frame(PUBLIC[1], WANTED) * 4_000 + attacks.frame(b"last")
            await anyio.to_thread.run_sync(peer.sendall, data)
            await node.receive()


async def test_whoever_answers_at_a_seed_is_a_stranger_until_it_has_proved_its_key():
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with Node(0, at(f"127.0.0.1:{server.getsockname()[1]}")) as node:
            await anyio.wait_readable(server)
            with server.accept()[0] as client, suppress(ConnectionError):
                client.sendall(b"\x16\3\3\x40\0\2\0\x40\0" + bytes(12_000))  # the start of a long ServerHello
                await rest_of(client)
            await until(lambda: node.reports)
            assert list(node.reports) == ["peer-malformed"]


@pytest.mark.slow
@pytest.mark.parametrize("public", [False, True], ids=["closed", "public"])
@pytest.mark.parametrize("attack", attacks.ATTACKS)
def test_a_chain_under_attack_goes_on_and_its_validators_rejoin(attack, public):
    """The rate and the ten seconds depend on the machine, so only `siege.py` as a program judges them."""
    outcome = besiege(attack, 6, public=public)
    assert outcome.attacked_rate > 0
    assert max(outcome.rejoined_s) < 60
