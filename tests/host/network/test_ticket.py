"""Tickets: who can create one, and what it is worth during a flood."""

from contextlib import suppress

import pytest
from msgspec.structs import replace

from bftkit.core.authority import Authority, Grant
from bftkit.errors import HandshakeRefused
from bftkit.host.network import ticket
from bftkit.host.network.dialer import dial
from bftkit.host.network.listener import FREE_ATTEMPTS
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.host.network.test_listener import close, port_with_a_stopped_clock, until
from tests.protocol.wire.test_handshake import identity


def sent_by(grant, key):
    return b"".join(bytes([len(name)]) + name.encode() for name in ticket.ticket_names(grant, key))


def test_a_ticket_needs_the_keys_of_a_current_authority_and_of_the_holder():
    issuer, key, stranger = (SigningKey.generate() for _ in range(3))
    local = identity("n1", authorities=(Authority("acme", (issuer.public_key,)),))
    grant = Grant("acme", issuer.public_key, "node", "n0", key.public_key, 1)
    grant = replace(grant, signature=issuer.sign(grant.statement(local.cluster)))
    assert ticket.ticket_in(sent_by(grant, key), local.cluster, local.authorities, verify) == (
        grant.authority.encode(),
        grant.digest(),
    )
    assert ticket.ticket_in(sent_by(grant, key), local.cluster, (), verify) is None
    for copied in grant, replace(grant, public_key=stranger.public_key):
        assert ticket.ticket_in(sent_by(copied, stranger), local.cluster, local.authorities, verify) is None


@pytest.mark.anyio
@pytest.mark.network
async def test_a_new_address_connects_although_a_flood_has_exhausted_its_pool(tmp_path):
    async with port_with_a_stopped_clock(tmp_path) as (listener, _, member):
        for number in range(FREE_ATTEMPTS):
            with suppress(HandshakeRefused):
                listener._pools.common.admit(f"192.0.2.{number}", has_sent=True)
        connection = None
        while connection is None:
            with suppress(HandshakeRefused):  # the connection may be accepted before its first bytes arrive
                connection = await dial(member, listener.address, "n1")
        await until(lambda: "127.0.0.1" in listener._endpoint.known_hosts)
        await close(connection)
