"""No peer takes more than its share of the event loop. A slow machine only lowers the measured share."""

import gc
import math
import socket
import time
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, suppress
from itertools import pairwise

import anyio
import pytest

from bftkit.addresses import split_address
from bftkit.chain.network import budget, connection, endpoint, listener, roster
from bftkit.chain.network.handshake import HANDSHAKE_TIMEOUT_S, KNOCK_BYTES
from bftkit.chain.network.tls_stream import MESSAGE, WANTED, WANTED_RECORD
from tests.chain.inside import identity_of, replace_control_handler, replace_knock_handler, roster_of, teach
from tests.chain.network import attacks
from tests.chain.network.peers import PUBLIC, Node, at, dial, equal, identity, join, rest_of, until
from tests.chain.network.siege import besiege

pytestmark = [pytest.mark.anyio, pytest.mark.network, pytest.mark.full]


LONGEST_GAP_S = 0.1
"""The most CPU time for which an attack may keep another task waiting. One exchange with ffdhe8192 takes as long."""


@asynccontextmanager
async def within_share(share=roster.SHARE):
    """Check that the event loop's thread is idle for a part of the block, and that other tasks keep running."""

    async def watch():
        while True:
            await anyio.sleep(0.01)
            times.append(time.thread_time())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(budget, "BURST_S", 0.008)
        gc.collect()
        wall, times = time.perf_counter(), [time.thread_time()]
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch)
            yield
            tasks.cancel_scope.cancel()
        wall, times = time.perf_counter() - wall, [*times, time.thread_time()]
    assert times[-1] - times[0] < (share + 0.25) * wall + 0.01
    assert max(after - before for before, after in pairwise(times)) < LONGEST_GAP_S


@pytest.mark.quick("validator")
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
            async with within_share(roster.SHARE + 0.25 * (indices == [1])):
                await anyio.to_thread.run_sync(lambda: [peer.sendall(data) for peer, data in peers])
                assert [(await node.receive())[1] for _ in peers] == [b"last"] * len(peers)


async def test_client_hellos_take_only_a_share():
    hellos = [identity().knock() + hello for hello in (attacks.EXPENSIVE_HELLO, attacks.CLIENT_HELLO)]
    with ExitStack() as stack:
        async with Node(0, public=True) as node:
            clients = [dial(stack, node, hellos[number >= 40]) for number in range(120)]
            async with within_share():
                for client in reversed(clients):
                    await anyio.wait_readable(client)


@pytest.mark.slow
async def test_forged_knocks_take_only_a_share_and_a_validator_behind_them_gets_in():
    forger, honest = identity(), identity(1)
    forger.record = honest.record
    knock = forger.knock()
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(endpoint, "KNOCK_BACKLOG", 1_024)
        async with Node(0) as node:
            for _ in range(900):
                dial(stack, node, knock).close()
            async with within_share():
                await join(stack, node, honest)


async def test_a_busy_node_refuses_a_full_backlog_before_a_client_behind_it_gives_up():
    def refuse(*_):
        clock[0] += 0.000_5
        refused.append(turns[0])
        return False

    clock, turns, refused, backlogs, create_server = [0.0], [0], [], [], socket.create_server
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(listener, "perf_counter", lambda: clock[0])
        patch.setattr(socket, "create_server", lambda *a, **k: backlogs.append(k["backlog"]) or create_server(*a, **k))
        replace_knock_handler(node := Node(0), refuse)
        async with node:
            for _ in range(110):
                dial(stack, node, bytes(KNOCK_BYTES)).close()
            while len(refused) < 110:
                clock[0], turns[0] = clock[0] + budget.BURST_S, turns[0] + 1
                await anyio.sleep(0)
    # Assume that the listener gets a slice every half second.
    assert backlogs[0] / max(Counter(refused).values()) * 0.5 < HANDSHAKE_TIMEOUT_S / 2


async def test_requests_for_records_take_only_a_share():
    async with Node(0, public=True) as node:
        teach(node, identity(1).record)
        peer = await anyio.to_thread.run_sync(attacks.join, split_address(node.address)[1], identity())
        with peer:
            data = attacks.frame(WANTED_RECORD.pack(PUBLIC[1], 0, 0), WANTED) * 4_000 + attacks.frame(b"last")
            async with within_share():
                await anyio.to_thread.run_sync(peer.sendall, data)
                await node.receive()


@pytest.mark.slow
async def test_light_validators_share_a_bounded_time_and_a_correct_one_is_still_heard():
    light = [identity() for _ in range(24)]
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(connection, "DEAD_AFTER_TICKS", math.inf)
        async with Node(0) as node:
            node.set_validators({PUBLIC[0]: 10**9} | equal(who.record.key for who in light))
            *attackers, correct = [await join(stack, node, who) for who in light]
            await until(lambda: len(node.peers()) == len(light))
            for stream in attackers:
                stream.write(WANTED, *[b""] * 6_000)
                stream.write(MESSAGE, b"last")
            async with within_share():
                correct.write(MESSAGE, b"vote")
                assert [(await node.receive())[1] for _ in light] == [b"vote", *[b"last"] * len(attackers)]


async def test_borrowers_together_work_only_for_the_share_of_their_lender():
    async def work(borrower):
        with borrower:
            end = time.thread_time() + 0.005
            while time.thread_time() < end:
                pass
        worked.append(time.perf_counter())
        await borrower.wait()

    lender, worked = budget.Budget(0.1), list[float]()
    async with anyio.create_task_group() as tasks:
        for _ in range(20):
            tasks.start_soon(work, budget.Budget(0, lender=lender))
    assert time.perf_counter() - worked[0] > (20 * 0.005 - 2 * budget.SLICE_S) / 0.1 - 2 * budget.BURST_S


@pytest.mark.parametrize("has_lender", [False, True])
async def test_work_is_charged_and_only_a_borrower_is_spared_the_pauses_of_its_thread(has_lender):
    wall = cpu = 0.0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(budget, "perf_counter", lambda: wall)
        patch.setattr(budget, "thread_time", lambda: cpu)
        bucket = budget.Budget(0, lender=budget.Budget(1) if has_lender else None)
        assert bucket.has_credit()
        with bucket:
            wall, cpu = 0.25, 0.125
        assert not bucket.has_credit()
        assert bucket.spend(0) == (-cpu if has_lender else -wall)


async def test_a_lender_pays_the_debt_of_its_borrower():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(budget, "perf_counter", lambda: 0.0)
        lender = budget.Budget(1)
        borrower, before = budget.Budget(0, lender=lender), lender.spend(0)
        borrower.spend(0.05)
        await borrower.wait()
        assert borrower.has_credit()
        assert before - lender.spend(0) >= 0.05


async def test_a_slice_ends_between_two_frames():
    def slow(*_):
        time.sleep(budget.SLICE_S)
        seen.append(1)

    seen, node = [], Node(0)
    replace_control_handler(node, slow)
    with ExitStack() as stack:
        async with node:
            (await join(stack, node, identity(1))).write(WANTED, *[b""] * 200)
            while not seen:
                await anyio.sleep(0)
            assert len(seen) < 100


async def test_a_heavy_validator_a_listed_key_and_a_seed_need_no_loan_in_a_large_set():
    powers = equal(number.to_bytes(32) for number in range(255)) | {PUBLIC[1]: 255}
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(budget, "MAX_DEBT_S", math.inf)
        async with Node(6, allowed=[0]) as seed, Node(0, seed, allowed=[7]) as node:
            node.set_validators(powers)
            await until(node.peers)
            for index in (1, 7):
                await join(stack, node, identity(index))
            await until(lambda: len(node.peers()) == 3)
            roster_of(node).lender.spend(1e6)
            assert [roster_of(node).budgets[PUBLIC[index]].share for index in (1, 6, 7)] == [0.5, 0.125, 0.125]
            node.charge(PUBLIC[6], 0.05)
            await seed.send(PUBLIC[0], bytes(100_000))
            assert (await node.receive())[0] == PUBLIC[6]


async def test_the_handshake_with_a_seed_has_a_bounded_length():
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with Node(0, at(f"127.0.0.1:{server.getsockname()[1]}")) as node:
            await anyio.wait_readable(server)
            with server.accept()[0] as client, suppress(ConnectionError):
                client.sendall(b"\x16\3\3\x40\0\2\0\x40\0" + bytes(12_000))  # the start of a long ServerHello
                await rest_of(client)
            await until(lambda: node.reports)
            assert list(node.reports) == ["peer-malformed"]


async def test_the_dials_of_a_seed_have_one_budget_and_the_seeds_divide_one_share():
    budgets = []

    async def refuse(client, budget, address, expected):
        budgets.append(budget)
        node.edit(allowed_peers=[])  # derives the budgets again
        raise ConnectionResetError

    async with Node(1) as first, Node(2) as second, Node(0, first, second) as node:
        identity_of(node).connect = refuse
        await until(lambda: len(budgets) >= 6)
    assert sum(each.share for each in set(budgets)) <= roster.SHARE


async def test_openssl_gets_no_chain_of_costly_certificates():
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with Node(0, at(f"127.0.0.1:{server.getsockname()[1]}")) as node:
            await anyio.wait_readable(server)
            with server.accept()[0] as client:
                await anyio.to_thread.run_sync(attacks.answer_with, client, [attacks.costly_certificate()] * 2)
            await until(lambda: node.reports)
            assert "the handshake is too long" in node.reports.get("peer-malformed", "")


@pytest.mark.slow
@pytest.mark.parametrize("public", [False, True], ids=["closed", "public"])
@pytest.mark.parametrize("attack", attacks.ATTACKS)
def test_a_chain_under_attack_goes_on_and_its_validators_rejoin(attack, public):
    """The rate and the ten seconds depend on the machine, so only `siege.py` as a program judges them."""
    outcome = besiege(attack, 6, public=public)
    assert outcome.attacked_rate > 0
    assert max(outcome.rejoined_s) < 60
