"""Backups of a typed state, and clusters that start from them."""

import pytest

from bftkit import Node
from bftkit.admin.backup.from_dir import replay_dir, save_from_dir
from bftkit.admin.backup.from_members import save_backup
from bftkit.admin.backup.restore import restore_backup
from bftkit.errors import ConfigurationError, Rejected
from bftkit.node.backup.start_state import START_FILE
from tests.admin.backup.clusters import PATIENT, running
from tests.integration.tables import ACCOUNTS, BankNet, deposit
from tests.node.state.clusters import INTERVAL, PATIENCE_S, Account, Bank

pytestmark = [pytest.mark.anyio, pytest.mark.network]

NOTE = "x" * 400


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"


@pytest.fixture(scope="module")
async def origin(tmp_path_factory, anyio_backend) -> BankNet:
    """A stopped cluster with 5 deposits, and a backup beside its directory that has the first 3."""
    net = BankNet(tmp_path_factory.mktemp("origin") / "net")
    async with running(net), net.client() as client:
        await client.within(PATIENCE_S).call(Bank.open, ACCOUNTS, NOTE)
        await deposit(client, 3)
        await save_backup(net.directory, net.directory.with_name("backup"), PATIENT)
        await deposit(client, 2)
    return net


@pytest.mark.parametrize(("source", "deposits"), [("members", 3), ("directory", 3), ("replay", 5)])
@pytest.mark.quick("members-3")
async def test_a_restored_cluster_continues_and_proves_its_rows(origin, tmp_path, source, deposits):
    file = origin.directory.with_name("backup") if source == "members" else tmp_path / "backup"
    if source != "members":
        (save_from_dir if source == "directory" else replay_dir)(origin.directory / "n0", file)
    net = BankNet(tmp_path / "net", *(("pbft", 4) if source == "members" else ("raft", 1)))
    restore_backup(file, net.directory, allow_uncertified=source == "replay")
    async with running(net), net.client() as client:
        assert await client.within(PATIENCE_S).call(Bank.totals) == (ACCOUNTS, deposits, deposits)
        proof = await client.prove(Bank.accounts, 0, timeout=PATIENCE_S)
        assert proof.verify(net.directory / "n0") == Account(NOTE, deposits)
        await net.stop("n0")
        await net.start("n0")
        assert await deposit(client, INTERVAL) == deposits + INTERVAL
        await net.until_equal()


async def test_an_altered_backup_is_refused(origin, tmp_path):
    backup, net = origin.directory.with_name("backup"), BankNet(tmp_path / "net")
    altered = backup.read_bytes().replace(NOTE.encode(), NOTE.upper().encode(), 1)
    (tmp_path / "altered").write_bytes(altered)
    with pytest.raises(ConfigurationError):
        restore_backup(tmp_path / "altered", net.directory)
    restore_backup(backup, net.directory)
    (net.directory / "n0" / START_FILE).write_bytes(altered)
    with pytest.raises(ConfigurationError):
        await Node.open(net.directory / "n0", Bank())
    (net.directory / "n0" / START_FILE).write_bytes(backup.read_bytes())
    async with Node.open(net.directory / "n0", Bank()) as node:
        assert await node.within(PATIENCE_S).call(Bank.totals) == (ACCOUNTS, 3, 3)


async def test_a_damaged_database_gives_no_backup(tmp_path):
    net = BankNet(tmp_path / "net")
    async with running(net), net.client() as client:
        await client.within(PATIENCE_S).call(Bank.open, ACCOUNTS, NOTE)
        await save_backup(net.directory, tmp_path / "intact", PATIENT)
    database = net.directory / "n0/data/state/a.sqlite"
    database.write_bytes(database.read_bytes().replace(NOTE.encode(), NOTE.upper().encode()))
    with pytest.raises(Rejected, match="no usable snapshot"):
        save_from_dir(net.directory / "n0", tmp_path / "backup")
    assert not (tmp_path / "backup").exists()
