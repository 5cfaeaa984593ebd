"""Generated connection floods, during which a certificate's holder must complete every handshake."""

import random
from contextlib import suppress
from functools import cache

import anyio

from bftkit.errors import HandshakeRefused
from bftkit.host.network.claim import Claim
from bftkit.host.network.connection import NetworkTuning
from bftkit.host.network.listener import HandshakePools
from tests.host.network.test_entrances import LoopClock
from tests.host.network.test_ticket import imitations, read, sent_by
from tests.virtual_time import run_in_virtual_time


async def handshakes_during_a_flood(seed):
    """Return whether each of the holder's handshakes succeeded."""
    pick, pools, ticket_in = random.Random(seed).choice, HandshakePools(NetworkTuning(), LoopClock()), cache(read)
    own, claim = pick(["192.0.2.1", "127.0.0.1"]), pick([None, Claim(b"shop", is_operator=False)])
    hostile = [f"198.51.100.{number}" for number in range(20)]
    known = dict.fromkeys(hostile, b"evil") | pick([{}, {own: b"acme"}])

    async def connect(host, sent, seconds, is_valid=False):
        succeeded = False
        with suppress(HandshakeRefused):
            pool, slot = pools.reserve(host, claim, sent, known_hosts=known, ticket_in=ticket_in)
            try:
                with slot.scope:
                    await pool.wait_for_turn(slot)
                    await anyio.sleep(seconds)
                    succeeded = is_valid
                    if sent and not is_valid:
                        pool.charge(slot.host)
            finally:
                pool.release(slot, is_authenticated=succeeded)
        return succeeded

    async def flood():
        hosts = pick([[own], hostile, [f"2001:db8::{number:x}" for number in range(1_000)]])
        hellos, hold_s = pick([[b""], [b"\x16"], imitations(), imitations()]), pick([0, 0.5, 5, 5])
        while True:
            tasks.start_soon(connect, pick(hosts), pick(hellos), hold_s)
            await anyio.sleep(0.03)

    async with anyio.create_task_group() as tasks:
        for _ in range(2):
            tasks.start_soon(flood)
        results = []
        for _ in range(5):
            await anyio.sleep(1)
            results.append(await connect(own, sent_by(), pick([0.01, 0.9]), is_valid=True))
        tasks.cancel_scope.cancel()
    return results


def test_no_flood_locks_out_the_holder_of_a_certificate():
    for seed in range(12):
        assert all(run_in_virtual_time(handshakes_during_a_flood, seed)), f"seed {seed}"
