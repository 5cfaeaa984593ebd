"""A node key that has been replaced is refused, and its rightful node is never locked out."""

import time
from contextlib import ExitStack, contextmanager, suppress
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from bftkit.chain.network import address_book, tls
from bftkit.chain.network.address_book import RECORD, REPLACEMENT, Replacement
from bftkit.chain.network.budget import Budget
from bftkit.chain.network.tls_stream import ADDRESS, HANDSHAKE, MESSAGE
from bftkit.chain.storage.memory import MemoryStorage
from bftkit.errors import HandshakeRefused
from tests.chain.network.peers import PUBLIC, Node, dial, identity, is_mesh, join, rest_of, saved_records, until
from tests.chain.network.test_tls import hurry, patched

pytestmark = [pytest.mark.anyio, pytest.mark.network]

YEAR_NS = 365 * 86_400 * 10**9


async def is_admitted(stack, node, who) -> bool:
    with suppress(HandshakeRefused, ConnectionError):
        await who.connect(dial(stack, node), Budget(1, 0), node.address)
        return True
    return False


async def heard(stack, node, who):
    """Connect by hand, and return the stream once the node has taken a message from it."""
    (stream := await join(stack, node, who)).write(MESSAGE, b"")
    await node.receive()
    return stream


@contextmanager
def clock_ahead():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tls, "time", SimpleNamespace(time=time.time, time_ns=lambda: time.time_ns() + YEAR_NS))
        yield


@pytest.mark.parametrize("index", [1, 7], ids=["validator", "listed key"])
async def test_an_old_node_key_is_disconnected_and_stays_refused_after_restarts(index):
    old, new, storage = identity(index, serial=1), identity(index, serial=2), MemoryStorage()
    with ExitStack() as stack:
        hurry(patched(stack))
        async with Node(0, allowed=[7], storage=storage) as node:
            stolen = await heard(stack, node, old)
            current = await heard(stack, node, new)
            await rest_of(stolen.socket)
            current.socket.close()
            await until(lambda: not node.peers())
            assert not await is_admitted(stack, node, old)
            assert not await is_admitted(stack, node, identity(index, serial=2))
            await until(lambda: "old-node-key" in node.reports)
        async with Node(0, allowed=[7], storage=storage) as node:
            assert not await is_admitted(stack, node, old)
            assert await is_admitted(stack, node, new)


async def test_a_node_that_hears_of_the_newer_record_from_another_disconnects_the_old_key():
    old, new = identity(1, serial=1), identity(1, serial=2)
    with ExitStack() as stack:
        hurry(patched(stack))
        async with Node(0) as deceived, Node(2, deceived) as informed:
            await until(deceived.peers)
            await heard(stack, deceived, old)
            await heard(stack, informed, new)
            await until(lambda: PUBLIC[1] not in deceived.peers())
            assert not await is_admitted(stack, deceived, old)


async def test_a_handshake_that_began_before_the_replacement_gives_no_connection():
    with ExitStack() as stack:
        async with Node(0, storage=(storage := MemoryStorage())) as node:
            session = await identity(1, serial=1).connect(dial(stack, node), Budget(1, 0), node.address)
            other = await join(stack, node, identity(2))
            other.write(ADDRESS, RECORD.encode(identity(1, serial=2).record))
            other.write(MESSAGE, b"")
            await node.receive()
            session.stream.write(HANDSHAKE, b"")
            await rest_of(session.stream.socket)
    assert [record.serial for record in saved_records(storage) if record.key == PUBLIC[1]] == [2]


@pytest.mark.parametrize("dials", [True, False], ids=["it dials", "it is dialled"])
async def test_a_node_that_has_lost_its_data_and_its_time_comes_back(dials):
    with ExitStack() as stack:
        hurry(patched(stack))
        async with Node(0) as peer:
            with clock_ahead():
                async with Node(1, peer) as before:
                    await until(lambda: is_mesh([peer, before]))
            await until(lambda: not peer.peers())
            async with Node(1, peer, listen=None) if dials else Node(1, listen=before.address) as after:
                await until(lambda: is_mesh([peer, after]))
                assert "record-renewed" in after.reports


async def test_a_record_that_turns_up_late_does_not_lock_its_node_out():
    with ExitStack() as stack:
        hurry(patched(stack))
        async with Node(0, storage=(storage := MemoryStorage())) as peer, Node(1, peer) as node:
            await until(lambda: is_mesh([peer, node]))
            (await join(stack, peer, identity(2))).write(ADDRESS, RECORD.encode(identity(1, 1 << 52).record))
            await until(lambda: "record-renewed" in node.reports and is_mesh([peer, node]))
    [serial] = [record.serial for record in saved_records(storage) if record.key == PUBLIC[1]]
    assert serial > 1 << 52


async def test_of_two_nodes_with_one_key_the_earlier_says_why_it_has_lost_and_returns_later():
    with ExitStack() as stack:
        hurry(patch := patched(stack))
        patch.setattr(address_book, "RUNNING_TICKS", 10**9)
        async with Node(0) as peer, Node(1, peer) as first:
            await until(lambda: is_mesh([peer, first]))
            async with Node(1, peer) as second:
                await until(lambda: first.reports.keys() & {"own-key", "record-renewed"})
                assert f"another node at {second.address}" in first.reports.get("own-key", "")
                assert (first.peers(), peer.addresses()) == ([], {PUBLIC[1]: second.address})
            patch.setattr(address_book, "RUNNING_TICKS", 2)
            await until(lambda: peer.addresses() == {PUBLIC[1]: first.address})


@pytest.mark.parametrize("shown", ["forged", "older", "another key's"])
async def test_only_a_newer_record_of_its_own_makes_a_node_sign_again(shown):
    record = {
        "forged": replace(identity(0).record, serial=1 << 52),
        "older": identity(0).record,
        "another key's": identity(1, 1 << 52).record,
    }[shown]
    with ExitStack() as stack:
        async with Node(0) as node:
            session = await identity(1).connect(dial(stack, node), Budget(1, 0), node.address)
            session.stream.write(HANDSHAKE, REPLACEMENT.encode(Replacement(record, False)))
            await rest_of(session.stream.socket)
            await until(lambda: node.reports)
            assert ("record-renewed" in node.reports, node.peers()) == (False, [])
