"""Address records: which one counts, in which order addresses are tried, and how members find each other."""

import logging
import socket

import anyio
import pytest
from msgspec.structs import replace

from bftkit.core.channel import CONTROL
from bftkit.host.network import listener
from bftkit.host.network.addresses import exchange, record
from bftkit.host.network.addresses.book import AddressBook
from bftkit.host.network.addresses.exchange import ADDRESSES_FILE
from bftkit.host.network.addresses.record import LAST_COUNTER, RECORDS, AddressRecord, addresses_frame
from bftkit.host.network.addresses.search import MemberSearch
from bftkit.host.network.authenticator import Authenticator, NoHandshake
from bftkit.host.storage.atomic_write import replace_file
from bftkit.host.storage.memory import MemoryStorage
from bftkit.protocol.wire.auth import SigningKey
from bftkit.protocol.wire.framing import CAPS, HEADER_BYTES, FrameType, encode_frame
from tests.host.network.tcp_members import GENESIS, QUICK, QUICK_REDIAL, Cluster, free_address, running
from tests.host.network.test_tcp import all_up

pytestmark = [pytest.mark.anyio, pytest.mark.network]

KEY, OTHER_KEY = SigningKey.generate(), SigningKey.generate()
BOTH_DIAL = replace(QUICK_REDIAL, head_start_ms=0)


def signed(counter, address, key=KEY, cluster=GENESIS, name="n1"):
    return AddressRecord(name, key.public_key, counter, address, "").signed(cluster, key)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange, "ROUND_S", 0.01)
    monkeypatch.setattr(exchange, "SAVE_S", 0.01)
    monkeypatch.setattr(listener, "ADDRESS_POLL_S", 0.01)
    return Cluster(tmp_path, secure=False)


def transport(cluster, name, *knows, storage=None, **more):
    """Return the transport of a member whose `[peers]` names only some others."""
    addresses = cluster.addresses(name, {other: cluster.peers[other] for other in knows}, storage)
    return cluster.transport(name, addresses=addresses, redial=BOTH_DIAL, **more)


async def until(condition):
    while not condition():
        await anyio.sleep(0.005)


def saved(storage):
    return storage.read(ADDRESSES_FILE, 0, 10_000).decode() if storage.exists(ADDRESSES_FILE) else ""


def test_the_order_of_addresses():
    book = AddressBook(GENESIS, peers={"n1": "peers:1"}, hints=[{"n1": ("hint:1", "hint:2")}])
    book.worked["n1"] = "worked:1"
    book.offer("n2", [signed(2, "new:1")])
    book.offer("n3", [signed(1, "old:1")])
    assert book.candidates("n1", KEY.public_key) == ["peers:1", "new:1", "worked:1", "hint:1"]


@pytest.mark.parametrize(
    "forged",
    [
        replace(signed(1, "right:1"), counter=9, address="wrong:1"),
        replace(signed(9, "wrong:1", OTHER_KEY), public_key=KEY.public_key),
        signed(9, "wrong:1", OTHER_KEY),
        signed(9, "wrong:1", cluster=b"c" * 32),
        replace(signed(9, "wrong:1", name="n2"), name="n1"),
        signed(9, "\x1b[2K:1"),
    ],
)
def test_only_the_member_itself_can_announce_its_address(forged):
    book = AddressBook(GENESIS)
    book.offer("n2", [forged])
    book.offer("n3", [signed(1, "right:1")])
    assert book.candidates("n1", KEY.public_key) == ["right:1"]


def test_a_frame_of_forged_records_costs_one_verification(monkeypatch):
    calls, names = [], [f"m{number}" for number in range(50)]
    monkeypatch.setattr(record, "verify", lambda *claim: calls.append(claim))
    book = AddressBook(GENESIS)
    book.offer("n2", [AddressRecord(name, KEY.public_key, 1, "h:1", "") for name in names])
    assert book.newest(dict.fromkeys(names, KEY.public_key)) == {}
    assert len(calls) == 1


def test_a_new_key_wins_over_any_counter_of_the_old_one():
    book = AddressBook(GENESIS)
    book.offer("n2", [signed(LAST_COUNTER, "thief:1")])
    book.offer("n3", [signed(0, "owner:1", OTHER_KEY)])
    assert book.candidates("n1", KEY.public_key) == ["thief:1"]
    assert book.candidates("n1", OTHER_KEY.public_key) == ["owner:1"]


def test_a_frame_holds_as_many_records_as_fit():
    payload = addresses_frame([signed(1, "h" * 250 + ":1")] * 500)[HEADER_BYTES:]
    assert len(payload) <= CAPS[FrameType.ADDRESSES]
    assert 100 < len(RECORDS.decode(payload)) < 500


@pytest.mark.parametrize("known", ["n0", "n2"])
async def test_members_that_know_only_one_find_each_other(cluster, known):
    with anyio.fail_after(60):
        async with running(*(transport(cluster, name, known) for name in cluster.members)) as members:
            await all_up(members)


async def test_a_member_that_cannot_be_reached_dials_out(cluster):
    hidden = transport(cluster, "n2", "n0", listen=free_address())
    with anyio.fail_after(60):
        async with running(transport(cluster, "n0"), transport(cluster, "n1", "n0"), hidden) as members:
            await all_up(members)


async def test_members_that_dial_each_other_at_once_keep_one_connection(cluster):
    with anyio.fail_after(60):
        async with running(transport(cluster, "n0", "n1"), transport(cluster, "n1", "n0")) as (first, second):
            # A message is lost if its connection is replaced, so repeat it.
            while len(first.seen.frames) < 30 or len(second.seen.frames) < 30:
                first.say("n1")
                second.say("n0")
                await anyio.sleep(0.005)
            assert len(first.seen.ups) <= 3


async def test_a_silent_address_does_not_hold_back_the_next(cluster, monkeypatch):
    connect = anyio.connect_tcp

    async def silent_or_connected(host, port):
        return await (anyio.sleep_forever() if host == "gone" else connect(host, port))

    monkeypatch.setattr(anyio, "connect_tcp", silent_or_connected)
    addresses = cluster.addresses("n0", {"n1": "gone:1"})
    addresses.book.worked["n1"] = cluster.peers["n1"]
    with anyio.fail_after(50):  # less than the time limit of a dial
        # n1 must listen before n0 dials: a search tries each address once, and then waits for the silent one.
        async with running(cluster.transport("n1"), cluster.transport("n0", addresses=addresses)) as members:
            await all_up(members)


async def test_an_address_that_accepts_and_stays_silent_only_delays_the_next(cluster):
    """The member waits less long for a hello than its peer waits at the silent address."""
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.fail_after(60):
        addresses = cluster.addresses("n0", {"n1": f"127.0.0.1:{silent.getsockname()[1]}"})
        addresses.book.worked["n1"] = cluster.peers["n1"]
        first = cluster.transport("n0", addresses=addresses, tuning=replace(QUICK, handshake_timeout_ms=600))
        second = cluster.transport("n1", tuning=replace(QUICK, handshake_timeout_ms=300))
        async with running(second, first) as members:
            await all_up(members)


async def test_a_search_makes_no_handshake_once_the_member_has_connected_by_itself(cluster):
    endpoint = Authenticator(cluster.identity("n0"), cluster.members, credentials=None, tuning=QUICK)
    answers = [[cluster.peers["n1"]]]
    with anyio.fail_after(60):
        async with running(cluster.transport("n1")):
            with pytest.raises(NoHandshake, match="already connected"):
                await MemberSearch(endpoint, "n1", lambda: answers.pop() if answers else []).run()


async def test_records_are_kept_and_a_member_with_a_restored_disk_still_moves(cluster):
    disk = MemoryStorage()
    old = signed(7, "old:1", cluster.keys["n1"])
    addresses = cluster.addresses("n0", {}, disk)
    addresses.book.offer("n2", [old])
    lost = MemoryStorage()
    replace_file(lost, ADDRESSES_FILE, [b"\xff damaged"])
    with anyio.fail_after(60):
        async with running(cluster.transport("n0", addresses=addresses), transport(cluster, "n1", "n0", storage=lost)):
            await until(lambda: f'8,"{cluster.peers["n1"]}"' in saved(disk))
        async with running(transport(cluster, "n0", storage=disk), transport(cluster, "n1")) as members:
            await all_up(members)


async def test_malformed_records_end_the_connection(cluster):
    with anyio.fail_after(60):
        async with running(cluster.transport("n0"), cluster.transport("n1")) as (first, second):
            await all_up([first, second])
            while not second.seen.downs:
                first.transport.send("n1", CONTROL, encode_frame(FrameType.ADDRESSES, b"\x91\x01"))
                first.transport.flush()
                await anyio.sleep(0.01)
            assert "malformed ADDRESSES" in second.seen.downs[0][1]


async def test_a_node_waits_for_its_own_name_and_logs_that_once(cluster, monkeypatch, caplog):
    create, attempts = anyio.create_tcp_listener, []

    async def resolves_late(*, local_host, local_port):
        if local_host == "late":
            attempts.append(local_host)
            if len(attempts) < 4:
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return await create(local_host="127.0.0.1", local_port=local_port)

    monkeypatch.setattr(anyio, "create_tcp_listener", resolves_late)
    late = cluster.transport("n1", listen=cluster.peers["n1"].replace("127.0.0.1", "late"))
    with anyio.fail_after(60), caplog.at_level(logging.INFO, "bftkit"):
        async with running(late, cluster.transport("n0")) as members:
            await all_up(members)
    assert [line.event for line in caplog.records if line.name == "bftkit.node"] == ["waits_for_address", "listening"]


async def test_a_node_without_its_address_dials_the_others(cluster):
    moved = transport(cluster, "n1", "n0", listen="192.0.2.1:7000")
    with anyio.fail_after(60):
        async with running(moved, transport(cluster, "n0")) as members:
            await all_up(members)
