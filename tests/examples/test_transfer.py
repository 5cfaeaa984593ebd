"""The example that moves money between two clusters, against a courier that crashes, forges and replays proofs."""

import json
import runpy
from base64 import b64decode, b64encode
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

import msgspec
import pytest

from bftkit import Cluster, NotProved, Rejected, RowProof, SigningKey
from bftkit.admin import Limits, SwapRequest, swap_engine
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.backup.restore import restore_backup
from tests.admin.backup.clusters import PATIENT, running
from tests.house.sources import ROOT
from tests.integration.tables import BankNet

pytestmark = pytest.mark.anyio

PATIENCE_S = 120

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "examples")
    EXAMPLE = runpy.run_path(str(ROOT / "examples" / "transfer.py"))
Bank, Peers, deliver, shorten = (EXAMPLE[name] for name in ("Bank", "Peers", "deliver", "shorten"))


@pytest.fixture
def anyio_backend():
    return "asyncio"


def arguments(index, clusters=2):
    return {"index": index, "clusters": clusters, "balances": {"ann": 100}}


def bank(index, members=1, **more):
    return Cluster.in_memory(members, Bank, engine="raft", genesis_arguments=arguments(index), **more)


@asynccontextmanager
async def banks(members=1, **more):
    """Run the clusters of ann and of eve, which trust each other."""
    async with bank(0, members, **more) as source, bank(1, **more) as target:
        await source.call(Peers.trust, 1, target.trust_anchor)
        await target.call(Peers.trust, 0, source.trust_anchor)
        yield source, target


async def sent_by(cluster, amount):
    transfer = await cluster.call(Bank.send, "ann", "eve", amount)
    return transfer, await cluster.prove(Bank.outbox, (1, transfer.number), timeout=PATIENCE_S)


async def swap(cluster, times=1):
    for _ in range(times):
        await swap_engine(
            cluster.nodes[0], SwapRequest(engine="raft", options={"lease_reads": cluster.trust_anchor.epoch % 2 == 0})
        )


async def balances(source, target):
    return await source.call(Bank.balance, "ann"), await target.call(Bank.balance, "eve")


async def test_a_transfer_is_paid_once_however_often_it_is_proved():
    async with banks(4) as (source, target):
        transfer, proof = await sent_by(source, 30)
        assert [await target.call(Bank.receive, transfer, proof.encode()) for _ in range(2)] == [True, False]
        await swap_engine(source.nodes[0], "pbft")
        await deliver(transfer, source, target)
        assert await source.call(Bank.unsettled, 1) == []
        with pytest.raises(Rejected, match="outdated"):  # the anchor no longer trusts Raft's signers
            await target.call(Bank.receive, transfer, proof.encode())
        transfer, proof = await sent_by(source, 5)
        with pytest.raises(Rejected, match="does not show"):
            await target.call(Bank.receive, replace(transfer, amount=6), proof.encode())
        await source.call(Peers.trust, 0, source.trust_anchor)
        with pytest.raises(Rejected, match="is in cluster 1"):
            await source.call(Bank.receive, transfer, proof.encode())
        assert await balances(source, target) == (65, 30)


async def test_a_transfer_is_delivered_when_the_missing_epochs_exceed_a_command():
    limit = 8_192
    async with banks(limits=Limits(max_command_bytes=limit)) as (source, target):
        for cluster in (source, target):
            await swap(cluster, 12)
        transfer, proof = await sent_by(source, 30)
        assert len(proof.encode()) > limit
        await deliver(transfer, source, target)
        assert (await balances(source, target), await source.call(Bank.unsettled, 1)) == ((70, 30), [])
        assert await target.call(Peers.anchor, 0) == source.trust_anchor


class Crash(Exception):
    pass


class Crashing:
    """A courier's view of a cluster, which raises once the courier has made so many calls to any cluster."""

    def __init__(self, cluster, calls):
        self.prove, self._cluster, self._calls = cluster.prove, cluster, calls

    async def call(self, *arguments):
        result = await self._cluster.call(*arguments)
        if next(self._calls) == 0:
            raise Crash
        return result


async def test_a_courier_may_crash_after_any_call_while_both_clusters_swap():
    async with banks() as (source, target):
        for step in range(6):  # in each direction, it reads an anchor, advances the anchor, and passes the proof
            transfer, calls = await source.call(Bank.send, "ann", "eve", 1), count(step, -1)
            await swap(source)
            await swap(target)
            with pytest.raises(Crash):
                await deliver(transfer, Crashing(source, calls), Crashing(target, calls))
            await swap(source)
            for each in await source.call(Bank.unsettled, 1):
                await deliver(each, source, target)
            assert (await balances(source, target), await source.call(Bank.unsettled, 1)) == ((99 - step, 1 + step), [])


async def test_a_proof_that_another_courier_has_outdated_is_made_again():
    async with banks() as (source, target):
        transfer, proof = await sent_by(source, 30)
        early = await shorten(proof, 0, target)
        await swap(source)
        await deliver(await source.call(Bank.send, "ann", "eve", 5), source, target)
        with pytest.raises(Rejected, match="outdated"):
            await target.call(Bank.receive, transfer, early)
        with pytest.raises(NotProved, match="request a new proof"):
            await shorten(proof, 0, target)
        await deliver(transfer, source, target)
        assert await balances(source, target) == (65, 35)


async def test_forged_proofs_move_no_money():
    async with banks() as (source, target), bank(0) as impostor:
        transfer, proof = await sent_by(source, 30)
        larger, foreign = await sent_by(impostor, 99)
        true, false = json.loads(proof.encode()), json.loads(foreign.encode())
        more = [b64encode(b64decode(step).replace(b"amount\x1e", b"amount\x63")).decode() for step in true["steps"]]
        edited = [true | {"steps": more}, true | {"steps": false["steps"]}, false | {"genesis": true["genesis"]}]
        other_table = (await source.prove(Bank.balances, "ann", timeout=PATIENCE_S)).encode()
        malformed = proof.encode()[:-9], b"", b"[" * 9_999
        for forged in (foreign.encode(), *map(msgspec.json.encode, edited), other_table, *malformed):
            with pytest.raises(Rejected, match="not valid"):
                await target.call(Bank.receive, larger, forged)
        first = impostor.trust_anchor
        await swap(impostor)
        (transition,), _ = (await sent_by(impostor, 1))[1].split(first)
        with pytest.raises(Rejected, match="not valid"):
            await target.call(Peers.advance, 0, transition)
        with pytest.raises(Rejected, match="not trusted"):
            await target.call(Peers.advance, 7, transition)
        with pytest.raises(Rejected, match="only the administrator"):
            await target.signed_by(SigningKey.generate()).call(Peers.trust, 0, first)
        unpaid = await target.prove(Bank.received, (0, transfer.number), timeout=PATIENCE_S)
        with pytest.raises(Rejected, match="does not show"):
            await source.call(Bank.settle, transfer, unpaid.encode())
        assert await target.call(Bank.balance, "eve") == 0
        assert await target.call(Bank.receive, transfer, proof.encode())


async def test_a_transfer_within_one_cluster_needs_no_courier():
    async with Cluster.in_memory(1, Bank, engine="raft", genesis_arguments=arguments(0, 1)) as cluster:
        for receiver in ("eve", "ann"):
            await cluster.call(Bank.send, "ann", receiver, 30)
        assert (await balances(cluster, cluster), await cluster.call(Bank.unsettled, 0)) == ((70, 30), [])


async def test_the_verdict_on_a_nested_proof_does_not_depend_on_the_stack():
    def verdict(proof, frames):
        if frames:
            return verdict(proof, frames - 1)
        with pytest.raises(NotProved) as refusal:
            RowProof.decode(proof, Bank.outbox).verify(anchor)
        return str(refusal.value)

    async with bank(0) as cluster:
        true, anchor = json.loads((await sent_by(cluster, 30))[1].encode()), cluster.trust_anchor
    for depth in range(1, 1_100, 31):
        row, lists = b"outbox\0" + b"\5" * depth + b"\0" * depth, msgspec.Raw(b"[" * depth + b"0" + b"]" * depth)
        for edit in ({"row": row}, *({name: lists} for name in (*true, "unknown"))):
            proof = msgspec.json.encode(true | edit)
            assert verdict(proof, 0) == verdict(proof, 200)


@pytest.mark.network
async def test_a_restored_source_is_trusted_only_with_its_new_anchor_and_pays_nothing_twice(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples")
    backup, shape = tmp_path / "backup", {"application": "transfer_bank:Bank", "genesis_arguments": arguments(0)}
    async with bank(1) as target:
        old = BankNet(tmp_path / "old", program=Bank, **shape)
        async with running(old), old.client() as source:
            await source.call(Peers.trust, 1, target.trust_anchor)
            await target.call(Peers.trust, 0, source.trust_anchor)
            paid, proof = await sent_by(source, 30)
            assert await target.call(Bank.receive, paid, proof.encode())
            unpaid, earlier = await sent_by(source, 5)
            await save_backup(old.directory, backup, PATIENT)
        new = BankNet(tmp_path / "new", program=Bank, **shape)
        restore_backup(backup, new.directory)
        async with running(new), new.client() as source:
            with pytest.raises(NotProved, match="another cluster"):
                await deliver(unpaid, source, target)
            await target.call(Peers.trust, 0, source.trust_anchor)
            with pytest.raises(Rejected, match="not valid"):
                await target.call(Bank.receive, unpaid, earlier.encode())
            await source.call(Bank.send, "ann", "eve", 1)
            for transfer in await source.call(Bank.unsettled, 1):
                await deliver(transfer, source, target)
            assert (await balances(source, target), await source.call(Bank.unsettled, 1)) == ((64, 36), [])
