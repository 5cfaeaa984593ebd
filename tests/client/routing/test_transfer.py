"""The example that moves money between groups, against a client that forges and replays proofs."""

import json
import runpy
from base64 import b64decode, b64encode
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio.to_thread
import msgspec
import pytest

from bftkit import Client, Cluster, NotProved, Rejected, RowProof
from bftkit.admin import ShardedOperator, SwapRequest, swap_engine
from bftkit.admin.backup.restore import restore_groups
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, run
from tests.app.export.shop import END, HEADER, write_lines
from tests.client.routing.clusters import running
from tests.house.sources import ROOT

pytestmark = pytest.mark.anyio

PATIENCE_S = 120

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(ROOT / "examples")
    EXAMPLE = runpy.run_path(str(ROOT / "examples" / "transfer.py"))
Bank, deliver = EXAMPLE["Bank"], EXAMPLE["deliver"]


@pytest.fixture
def anyio_backend():
    return "asyncio"


def bank(members=1):
    return Cluster.in_memory(members, Bank, groups=2, engine="raft", genesis_arguments={"balances": {"ann": 100}})


async def sent_by(cluster, amount):
    transfer = await cluster.call(Bank.send, "ann", "eve", amount)
    return transfer, (await cluster.prove(Bank.outbox, ("ann", transfer.number), timeout=PATIENCE_S)).encode()


async def test_a_transfer_is_paid_once_however_often_it_is_proved():
    async with bank(4) as cluster:
        assert (cluster.group_of("ann"), cluster.group_of("eve")) == (0, 1)
        transfer, proof = await sent_by(cluster, 30)
        assert [await cluster.call(Bank.receive, "eve", proof) for _ in range(2)] == [True, False]
        # The next proof is of a later epoch.
        await swap_engine(cluster.group(0).nodes[0], "pbft")
        await deliver(cluster, transfer)
        assert await cluster.query_all(Bank.unsettled) == [[], []]
        with pytest.raises(Rejected, match="not valid"):  # the group has stored that Raft's signers are outdated
            await cluster.call(Bank.receive, "eve", proof)
        _, proof = await sent_by(cluster, 5)
        with pytest.raises(Rejected, match="another receiver"):
            await cluster.call(Bank.receive, "bob", proof)
        with pytest.raises(Rejected, match="belongs to group 1"):
            await cluster.group(0).call(Bank.receive, "eve", proof)
        assert [await cluster.call(Bank.balance, name) for name in ("ann", "eve", "bob")] == [65, 30, 0]


async def test_forged_proofs_move_no_money():
    cluster, impostor = bank(), bank()
    # Its members have other keys, and sign that they belong to the true cluster.
    config = msgspec.structs.replace(cluster.genesis.config, members=impostor.genesis.config.members)
    impostor.group(0).genesis = msgspec.structs.replace(cluster.genesis, config=config)
    async with cluster, impostor:
        transfer, proof = await sent_by(cluster, 30)
        _, foreign = await sent_by(impostor, 99)
        true, false = json.loads(proof), json.loads(foreign)
        more = [b64encode(b64decode(step).replace(b"amount\x1e", b"amount\x63")).decode() for step in true["steps"]]
        edited = [true | {"steps": more}, true | {"steps": false["steps"]}, false | {"genesis": true["genesis"]}]
        other_table = (await cluster.prove(Bank.balances, "ann", timeout=PATIENCE_S)).encode()
        for forged in (foreign, *map(msgspec.json.encode, edited), other_table, proof[:-9], b"", b"[" * 9_999):
            with pytest.raises(Rejected, match="not valid"):
                await cluster.call(Bank.receive, "eve", forged)
        unpaid = await cluster.prove(Bank.received, ("eve", "ann", transfer.number), timeout=PATIENCE_S)
        with pytest.raises(Rejected, match="row does not exist"):
            await cluster.call(Bank.settle, "ann", unpaid.encode())
        assert await cluster.call(Bank.balance, "eve") == 0
        assert await cluster.call(Bank.receive, "eve", proof)


async def test_a_cluster_of_one_group_loses_no_money():
    async with Cluster.in_memory(1, Bank, engine="raft", genesis_arguments={"balances": {"ann": 100}}) as cluster:
        for receiver in ("eve", "ann"):
            await cluster.call(Bank.send, "ann", receiver, 30)
        assert await cluster.call(Bank.unsettled) == []
        assert [await cluster.call(Bank.balance, name) for name in ("ann", "eve")] == [70, 30]


async def test_the_verdict_on_a_nested_proof_does_not_depend_on_the_stack():
    def verdict(proof, frames):
        if frames:
            return verdict(proof, frames - 1)
        with pytest.raises(NotProved) as refusal:
            RowProof.decode(proof, Bank.outbox).verify(cluster.genesis)
        return str(refusal.value)

    async with bank() as cluster:
        true = json.loads((await sent_by(cluster, 30))[1])
    for depth in range(1, 1_100, 31):
        row, lists = b"outbox\0" + b"\5" * depth + b"\0" * depth, msgspec.Raw(b"[" * depth + b"0" + b"]" * depth)
        for edit in ({"row": row}, *({name: lists} for name in (*true, "unknown"))):
            proof = msgspec.json.encode(true | edit)
            assert verdict(proof, 0) == verdict(proof, 200)


@pytest.mark.slow
@pytest.mark.network
async def test_a_restored_cluster_accepts_its_own_proofs_and_no_earlier_ones():
    shape = NewCluster(replicas=1, groups=2, replication=1, engine="raft", base_port=0, application="sharded_bank:Bank")
    with TemporaryDirectory() as name:
        old, new, backup, state = (Path(name, each) for each in ("old", "new", "backup", "state"))
        rows = [HEADER | {"placement": {"balances": "key"}}, {"table": "balances", "key": "ann", "value": 100}, END]
        write_testnet(old, msgspec.structs.replace(shape, initial_state=write_lines(state, rows)))
        async with running(old, 0, 1, application=Bank), Client.open(old, open_timeout_s=PATIENCE_S) as client:
            await ShardedOperator(old, group=0).swap(
                SwapRequest(engine="raft", options={"lease_reads": True}), timeout=PATIENCE_S
            )
            _, earlier = await sent_by(client, 30)
            assert await client.call(Bank.receive, "eve", earlier)
            save = ["snapshot", "save", str(backup), "--cluster", str(old), f"--timeout={PATIENCE_S}"]
            assert await anyio.to_thread.run_sync(run, save) == FINE
        write_testnet(new, msgspec.structs.replace(shape, genesis_arguments={"balances": {}}))
        restore_groups(backup, new)
        async with running(new, 0, 1, application=Bank), Client.open(new, open_timeout_s=PATIENCE_S) as client:
            (_, later), accepted = await sent_by(client, 5), []
            for proof in (earlier, later):
                with suppress(Rejected):
                    await client.call(Bank.receive, "eve", proof)
                    accepted.append(proof)
            assert accepted == [later]
