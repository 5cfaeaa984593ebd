"""Lookup of transactions by hash: the index of one node, and the answers that a client accepts."""

from contextlib import closing
from hashlib import sha256
from itertools import permutations
from types import SimpleNamespace

import anyio
import pytest
from msgspec.structs import replace

from bftkit import BlockHeader, Cluster, NotReady, SignedTransaction, sign_transaction
from bftkit.app.execution.blocks import BlockBody, BlockSummary, LastBlock
from bftkit.app.execution.requests import Reason
from bftkit.app.typed.machine import TypedMachine
from bftkit.client.admin_messages import FOUND_TRANSACTIONS, AdminResponse, FindTransaction, FoundTransaction
from bftkit.client.following import transactions
from bftkit.core.ids import canonical
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.node.history import transaction_index
from bftkit.node.history.transaction_index import PATH, TransactionIndex
from bftkit.node.history.transaction_server import TransactionServer
from bftkit.node.safety.data_dir import open_data_dir
from bftkit.testing.faults.disk_files import CrashMode
from tests.app.typed.test_signed import ANN, Coins, signed
from tests.node.history.diary import Diary
from tests.node.history.test_backfill import Late, new_disk, source
from tests.node.history.test_store import filled

SIGNED = [signed(nonce=str(number)) for number in range(42)]
HASHES = [SignedTransaction.decode(each).hash for each in SIGNED]
ALL = list(range(1, 41))


def _chain():
    """Yield blocks in which transaction n executes at height n, after a refused copy and before a repeated copy."""
    parent = b""
    for height in ALL:
        commands = [SIGNED[height + 1], SIGNED[height], SIGNED[height], SIGNED[height - 1]]
        body = canonical(BlockBody((), commands, [b"refused", b"refused", b"paid", b"repeated"], (), (), [2]))
        summary = BlockSummary(BlockHeader(height, height, parent, "n0"), sha256(body).digest(), len(body))
        yield summary, body
        parent = summary.hash


CHAIN = list(_chain())


def found_in(index: TransactionIndex) -> list[int]:
    while index.update():
        pass
    found = {number: hit for number, digest in enumerate(HASHES) if (hit := index.find(digest))}
    assert all((block, place) == (CHAIN[number - 1], 2) for number, (block, _, place) in found.items())
    return list(found)


@pytest.mark.parametrize("max_bytes", [0, 20_000, None])
def test_the_index_follows_appending_and_trimming(max_bytes):
    index = TransactionIndex(store := filled(disk := new_disk(), max_bytes, []))
    for height, block in enumerate(CHAIN, 1):
        store.append(*block)
        if height % 3 == 1:
            assert found_in(index) == list(range(store.read(1, 1)[0][0].header.height, height + 1))
    if max_bytes:
        assert disk.open_database(PATH).blob(transaction_index._key_of(HASHES[1])) is None


def test_the_index_follows_discarding_and_backfill():
    late = Late(source(CHAIN), own=CHAIN[:30], chain=CHAIN[:30])
    assert found_in(index := TransactionIndex(late.store)) == ALL[:30]
    late.store.discard_after(10)
    late.store.resume(LastBlock(CHAIN[-1][0].header, CHAIN[-1][0].hash))
    assert found_in(index) == ALL[:10]
    late.chain = CHAIN
    late.run(1)
    assert found_in(index) == ALL


@pytest.mark.parametrize("mode", CrashMode)
def test_the_index_recovers_from_a_crash(mode):
    store = filled(disk := new_disk(), None, CHAIN[:30])
    store.sync()
    found_in(TransactionIndex(store))
    disk.crash(mode)
    assert found_in(TransactionIndex(filled(disk, None, CHAIN[22:]))) == ALL


def test_hashes_with_the_same_key_do_not_shadow_each_other(monkeypatch):
    monkeypatch.setattr(transaction_index, "_key_of", lambda digest: digest[0] % 4)
    assert found_in(TransactionIndex(filled(new_disk(), None, CHAIN))) == ALL


def test_an_incomplete_index_reports_no_absence():
    index = TransactionIndex(filled(disk := new_disk(), None, CHAIN))
    disk.fill()
    assert index.find(HASHES[40])
    for _ in range(2):
        with pytest.raises(NotReady, match="incomplete"):
            index.find(HASHES[1])
        disk.make_room()
    assert found_in(index) == ALL


def test_a_damaged_index_is_rebuilt(tmp_path, caplog):
    with closing(filled(open_data_dir(tmp_path), None, CHAIN)) as store, closing(TransactionIndex(store)) as index:
        found_in(index)
        index.close()
        (tmp_path / PATH).write_bytes(b"damaged" * 1_000)
        index.update()
        assert found_in(index) == ALL
    assert caplog.text.count("index is unavailable") == 1


def test_a_node_that_lacks_blocks_reports_no_absence():
    late, executor = Late(source(CHAIN), chain=CHAIN[:2]), SimpleNamespace(height=2, application=TypedMachine(Coins()))

    async def find(height: int) -> bytes:
        return await TransactionServer(late.store, executor, late.backfill).find(FindTransaction(HASHES[3], height))

    for height in (2, 3):
        with pytest.raises(NotReady, match="does not have all blocks"):
            anyio.run(find, height)
        late.run(1)
    assert anyio.run(find, 2) == b""


def test_one_member_can_neither_forge_nor_hide_a_transaction():
    genuine, forged = (
        AdminResponse(1, FOUND_TRANSACTIONS.encode(FoundTransaction(1, 1, SIGNED[1], result)))
        for result in (b"paid", b"false")
    )
    absent, quorum = AdminResponse(1), Quorum.of(FaultModel.BYZANTINE, 4)
    for lie in ([], [absent], [forged], [AdminResponse(1, b"x")], [AdminResponse(1, refusal=Reason.invalid("no"))]):
        for correct, expected in (([genuine, genuine, absent], b"paid"), ([absent] * 3, None)):
            for order in permutations(correct + lie):
                arrived = (dict(enumerate(order[:count])) for count in range(5))
                enough = next(each for each in arrived if transactions.lookup_wait_s(each, quorum) < 1_000)
                found = transactions.agreed_transaction(enough, quorum)
                assert (found and found.result) == expected


@pytest.mark.anyio
async def test_a_cluster_finds_the_first_execution():
    async with Cluster.in_memory(1, Coins, engine="raft", adapt=_archive) as cluster:
        payment = sign_transaction(ANN, cluster.cluster_id, Coins.pay, {"to": b"x", "amount": 60})
        assert await cluster.find_transaction(payment.hash, timeout=60) is None
        await cluster.within(60).relay(Coins.pay, payment)
        found = await cluster.find_transaction(payment.hash, timeout=60)
        assert (found.transaction, found.value(Coins.pay)) == (payment, 40)
        await cluster.within(60).relay(Coins.pay, payment)
        assert await cluster.find_transaction(payment.hash, timeout=60) == found
        with pytest.raises(ValueError, match="32 bytes"):
            await cluster.find_transaction(payment.hash.hex())
        with pytest.raises(TypeError, match="wrong method"):
            found.value(Coins.mint)
        await cluster.stop("n0")
        with pytest.raises(NotReady):
            await cluster.find_transaction(bytes(32), timeout=0.1)


def _archive(parts):
    return replace(parts, history_bytes=None)


@pytest.mark.anyio
async def test_an_application_without_open_commands_has_no_index():
    async with Cluster.in_memory(1, Diary, engine="raft", adapt=_archive) as cluster:
        assert await cluster.find_transaction(bytes(32), timeout=60) is None
        assert not cluster.nodes[0].runtime._history.storage.exists(PATH)
