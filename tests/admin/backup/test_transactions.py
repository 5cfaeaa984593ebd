"""A restore loses the replay records that were written after the backup, so it invalidates all transactions."""

import shutil

import pytest

from bftkit import Client, Node, Rejected, sign_transaction
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.backup.restore import restore_backup
from bftkit.admin.testnet import NewCluster, write_testnet
from tests.admin.backup.clusters import PATIENT
from tests.app.typed.test_signed import ANN, BOB, Coins

pytestmark = [pytest.mark.anyio, pytest.mark.network]


async def test_a_restored_cluster_executes_no_earlier_transaction(tmp_path):
    def payment(client: Client):
        return sign_transaction(ANN, client.cluster_id, Coins.pay, {"to": BOB.public_key, "amount": 5})

    old, backup = tmp_path / "old", tmp_path / "backup"
    plan = NewCluster(replicas=1, engine="raft", base_port=0, application=f"{Coins.__module__}:Coins")
    write_testnet(old, plan)
    write_testnet(new := tmp_path / "new", plan)
    # The two restored clusters have the same name and keys, so only the generation distinguishes them.
    copies = {1: new, 2: shutil.copytree(new, tmp_path / "copy")}
    async with Node.open(old / "n0", Coins()), Client.open(old, open_timeout_s=60) as client:
        earlier = [payment(client), payment(client)]
        assert await client.within(60).relay(Coins.pay, earlier[0]) == 95
        await save_backup(old, backup, PATIENT)
        assert await client.within(60).relay(Coins.pay, earlier[1]) == 90
    for generation, directory in copies.items():
        restore_backup(backup, directory, generation=generation)
        async with Node.open(directory / "n0", Coins()), Client.open(directory, open_timeout_s=60) as client:
            for transaction in earlier:
                with pytest.raises(Rejected, match="wrong cluster"):
                    await client.submit(transaction.encode(), timeout=60)
            earlier.append(payment(client))
            assert [await client.within(60).relay(Coins.pay, earlier[-1]) for _ in range(2)] == [90, 90]
