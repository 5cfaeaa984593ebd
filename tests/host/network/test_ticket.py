"""Tickets: who can create one, and what it is worth during a flood."""

import time
from contextlib import suppress
from unittest.mock import patch

import anyio
import pytest
from msgspec.structs import replace

from bftkit.core.authority import Authority, Grant
from bftkit.errors import HandshakeRefused
from bftkit.host.network import ticket
from bftkit.host.network.dialer import dial, open_stream
from bftkit.host.network.listener import FREE_ATTEMPTS, ROUND_PAUSE_S
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.host.network.test_entrances import only_linux
from tests.host.network.test_listener import close, fail, port_with_a_stopped_clock, until

ACME, EVIL, KEY = (SigningKey(bytes([seed]) * 32) for seed in range(3))
AUTHORITIES = Authority("acme", (ACME.public_key,)), Authority("evil", (EVIL.public_key,))
UNSIGNED = Grant("acme", ACME.public_key, "node", "n0", KEY.public_key, 1)
GRANT = replace(UNSIGNED, signature=ACME.sign(UNSIGNED.statement("demo")))


def sent_by(grant=GRANT, key=KEY, recipient="n1"):
    return b"".join(bytes([len(name)]) + name.encode() for name in ticket.ticket_names(grant, key, recipient))


def read(sent, authorities=AUTHORITIES):
    return ticket.ticket_in(sent, "demo", "n1", authorities, verify)


class CopiedDigest(Grant, frozen=True):
    def digest(self):
        return GRANT.digest()


def imitations():
    """Return the tickets that an attacker at n2 can make or copy, to take the slots of n0 at n1."""
    copy = CopiedDigest("evil", EVIL.public_key, "node", "n0", EVIL.public_key, 1)
    with patch.object(ticket, "time", lambda: time.time() - ticket.VALID_S - 1):
        overheard = sent_by()
    return [
        sent_by(GRANT, EVIL),
        sent_by(replace(GRANT, public_key=EVIL.public_key), EVIL),
        sent_by(replace(copy, signature=EVIL.sign(copy.statement("demo"))), EVIL),
        sent_by(recipient="n2"),
        sent_by(recipient=""),
        overheard,
    ]


def test_only_a_current_holder_gets_the_slots_of_its_ticket():
    genuine = read(sent_by())
    assert genuine.authority == read(sent_by(recipient="")).authority == b"acme"
    assert read(sent_by(), AUTHORITIES[1:]) is None
    assert genuine.account not in [each.account for each in map(read, imitations()) if each]


@pytest.mark.anyio
@pytest.mark.network
@only_linux
async def test_a_slow_member_at_a_new_address_connects_although_a_flood_has_exhausted_its_pool(tmp_path):
    async with port_with_a_stopped_clock(tmp_path) as (listener, _, member):
        for number in range(FREE_ATTEMPTS):
            with suppress(HandshakeRefused):
                listener._pools.common.admit(f"192.0.2.{number}", has_sent=True)
        stream = await open_stream(listener.address, member.tuning)
        await anyio.sleep(3 * ROUND_PAUSE_S)
        connection = await member.authenticate(stream, listener.address, initiator=True, expected_name="n1")
        await until(lambda: "127.0.0.1" in listener._endpoint.known_hosts)
        await close(connection)


@pytest.mark.anyio
@pytest.mark.network
@only_linux
async def test_a_member_is_not_delayed_for_the_failures_of_an_outsider_at_its_address(tmp_path):
    async with port_with_a_stopped_clock(tmp_path) as (listener, _, member):
        fail(listener._pools.common, "127.0.0.1", 10_000)
        await close(await dial(member, listener.address, "n1"))
