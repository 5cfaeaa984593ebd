"""Fleets, operators and failing workers at one address: who gets a handshake at the port for clients."""

import random
import sys
from collections import Counter
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest

from bftkit.client.introduction import _dial_with_retry
from bftkit.errors import HandshakeRefused
from bftkit.host.network.authenticator import Authenticator
from bftkit.host.network.claim import NO_ROOM, Claim, server_name
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.credentials import create_authority
from bftkit.host.network.dialer import RedialDelays, dial, keep_connected
from bftkit.host.network.listener import (
    FREE_ATTEMPTS,
    FREE_FAILURES,
    REFUSED_CLAIM_MS,
    REFUSED_CLAIMS_KEPT,
    HandshakePools,
    Listener,
    Refusals,
)
from tests.host.network.tcp_members import QUICK, Cluster
from tests.host.network.test_listener import close, fail, try_admit, until
from tests.node.parts import Hands
from tests.virtual_time import run_in_virtual_time

HOST = "192.0.2.1"
WORKER, OPERATOR = Claim(b"worker", is_operator=False), Claim(b"operator", is_operator=True)
HANDSHAKE_S = 0.02
only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux accepts a connection with its first bytes")


class LoopClock:
    """The time of the event loop."""

    def now_ms(self):
        return int(anyio.current_time() * 1_000)


async def start_a_fleet(host, failing_claims):
    """Start 1,000 workers together with 200 that fail; return how many of each got a handshake in 10 s."""
    entrances, handshakes = HandshakePools(NetworkTuning(), LoopClock()), Counter()

    async def connect(claim, is_valid):
        entrance = entrances.choose(host, claim)
        place, is_authenticated = entrance.admit(host, is_known=True, has_sent=True), False
        try:
            await entrance.wait_for_turn(place)
            await anyio.sleep(HANDSHAKE_S)
            assert not place.scope.cancel_called
            handshakes[claim if is_valid else "failed"] += 1
            if not is_valid:
                entrance.charge(host)
                entrances.on_refused(host, claim)
                raise HandshakeRefused("revoked")
            is_authenticated = True
        finally:
            entrance.release(place, is_authenticated=is_authenticated)

    async with anyio.create_task_group() as tasks:
        for claim in [*failing_claims * (200 // len(failing_claims)), *[WORKER] * 1_000]:
            attempt, stay = partial(connect, claim, claim == WORKER), lambda _: anyio.sleep_forever()
            tasks.start_soon(keep_connected, attempt, stay, lambda error: None, LoopClock(), RedialDelays())
        with anyio.move_on_after(10):
            while True:
                await connect(OPERATOR, is_valid=True)  # the first refusal would end the test
        tasks.cancel_scope.cancel()
    return handshakes


@pytest.mark.full
@pytest.mark.parametrize("host", [HOST, "127.0.0.1"])
@pytest.mark.quick("192.0.2.1")
def test_a_fleet_gets_in_within_ten_seconds_and_an_operator_at_once_while_others_at_their_address_fail(
    host, monkeypatch
):
    monkeypatch.setattr("bftkit.host.network.dialer.random", random.Random(1))
    failing = [Claim(b"%d" % number, is_operator=number == 0) for number in range(4)] + [None]
    if host != HOST:
        failing = failing[1:]  # on this machine, operators that fail together may take all places of their entrance
    handshakes = run_in_virtual_time(start_a_fleet, host, failing)
    assert handshakes[WORKER] == 1_000
    assert handshakes[OPERATOR] >= 10 / HANDSHAKE_S - 2
    assert handshakes["failed"] <= 10 * 4 + 3 * FREE_FAILURES + NetworkTuning().max_unauthenticated


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("addresses", "most"), [(1, 3 * (20 * 4 + FREE_FAILURES + 8)), (20_000, 3 * (400 + FREE_ATTEMPTS + 1))]
)
async def test_a_flood_with_ever_new_claims_gets_the_budgets_of_three_entrances(addresses, most):
    clock = Hands()
    entrances, waiting, handshakes = HandshakePools(NetworkTuning(), clock), [], 0
    for number in range(20_000):
        clock.now += 1
        host, claim = (
            f"2001:db8::{number % addresses:x}",
            Claim(b"%d" % number, number % 3 == 1) if number % 3 else None,
        )
        entrance = entrances.choose(host, claim)
        if place := try_admit(entrance, host, has_sent=True):
            waiting.append((entrance, place, claim))
        for entrance, place, claim in [each for each in waiting if each[1].turn <= clock.now]:
            waiting.remove((entrance, place, claim))
            handshakes += 1
            entrance.charge(place.host)
            entrances.on_refused(place.host, claim)
            entrance.release(place)
    assert most / 2 < handshakes <= most


def test_a_claim_counts_as_refused_at_one_address_until_it_authenticates_or_is_forgotten():
    clock = Hands()
    entrances = HandshakePools(NetworkTuning(), clock)

    def wait():
        clock.now += REFUSED_CLAIM_MS

    def refuse_others():
        for number in range(REFUSED_CLAIMS_KEPT):
            entrances.on_refused(HOST, Claim(b"%d" % number, is_operator=False))

    for end in (partial(entrances.on_authenticated, HOST, WORKER), wait, refuse_others):
        entrances.on_refused(HOST, WORKER)
        assert entrances.choose(HOST, WORKER) is entrances.common
        assert entrances.choose("192.0.2.2", WORKER) is not entrances.common
        end()
        assert entrances.choose(HOST, WORKER) is not entrances.common


def test_clients_with_other_credentials_or_another_genesis_make_other_claims_and_members_none(tmp_path):
    cluster = Cluster(tmp_path, ("n0",))
    web, lost = cluster.identity("web", role="client"), cluster.identity("web", role="client", genesis=b"g" * 32)
    assert len({server_name(web(), b"one"), server_name(web(), b"two"), server_name(lost(), b"one")}) == 3
    assert server_name(cluster.identity("n0")(), b"one") is None


@asynccontextmanager
async def port_for_clients(directory):
    """Yield a listener whose clock stands still, its refusals, and a function that makes a client's authenticator."""
    cluster, refusals = Cluster(directory, ("n0",)), Refusals()

    def endpoint(name, role, authority=None):
        files = cluster.files(role, name, authority)
        return Authenticator(cluster.identity(name, role=role), cluster.members, credentials=files, tuning=QUICK)

    roles, files = frozenset({"client", "admin"}), cluster.files("node", "n0")
    node = Authenticator(
        cluster.identity("n0"), {}, credentials=files, accepted_roles=roles, tuning=QUICK, clock=Hands()
    )
    listener = Listener("127.0.0.1:0", node, refusals, reads_claims=True)
    await listener.open()
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(listener.run, close, lambda address, reason: None)
            yield listener, refusals, endpoint
            tasks.cancel_scope.cancel()


@pytest.mark.anyio
@pytest.mark.network
@only_linux
async def test_a_worker_that_was_refused_waits_at_the_common_entrance_and_others_at_its_address_do_not(tmp_path):
    async with port_for_clients(tmp_path) as (listener, refusals, endpoint):
        common, stranger = listener._pools.common, endpoint("web", "client", create_authority("demo"))
        fail(common, "127.0.0.1", 10_000)
        with pytest.raises(HandshakeRefused, match="does not know the authority"):
            await dial(stranger, listener.address, "n0")
        await until(lambda: refusals.total)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(dial, stranger, listener.address, "n0")
            await until(lambda: len(common))
            for role in ("client", "admin"):
                await close(await dial(endpoint("web", role), listener.address, "n0"))
            tasks.cancel_scope.cancel()


@pytest.mark.anyio
@pytest.mark.network
@only_linux
async def test_while_workers_have_all_their_places_an_operator_gets_in_and_a_worker_is_told_to_return(tmp_path):
    async with port_for_clients(tmp_path) as (listener, refusals, endpoint), anyio.create_task_group() as tasks:
        worker, entrance = endpoint("web", "client"), listener._pools.choose("127.0.0.1", WORKER)
        places = [entrance.admit("127.0.0.1") for _ in range(QUICK.max_unauthenticated_per_address)]
        await close(await dial(endpoint("operator", "admin"), listener.address, "n0"))
        await close(await dial(worker, listener.address, "n0"))  # with its ticket
        await until(lambda: not listener._pools.ticketed)
        for number in range(QUICK.max_unauthenticated):
            listener._pools.ticketed.admit(str(number), is_known=True, has_sent=True, authority=b"main")
        with pytest.raises(HandshakeRefused) as refusal:
            await dial(worker, listener.address, "n0")
        assert refusal.value.key == NO_ROOM

        async def make_room():
            await until(lambda: refusals.total >= 2)
            entrance.release(places[0], is_authenticated=True)

        tasks.start_soon(make_room)
        await close(await _dial_with_retry(worker, listener.address))
