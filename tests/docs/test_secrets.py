"""What the documentation says of mounted keys, renewed certificates and the first start."""

import shutil
from pathlib import Path

import anyio
import anyio.to_thread
import pytest

from bftkit.admin.processes.cluster import LOG_FILE, NodeProcess, read_record, stop_recorded
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, run
from bftkit.client.client import Client
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.host.network import certificate_watch
from bftkit.host.network.credentials import read_credentials
from bftkit.node.events import CertificateRenewed
from bftkit.node.node import Node
from bftkit.node.reconfig.rotated_keys import read_rotated_keys
from tests.docs.pages import text_of
from tests.machines import KeyValue


def mount(keys: Path, version: str, *sources: Path) -> None:
    """Publish files as Kubernetes does: each is a link through `..data`, which is swapped to a new directory."""
    keys.mkdir(exist_ok=True)
    for source in sources:
        shutil.copytree(source, keys / version, dirs_exist_ok=True)
    (keys / "..next").symlink_to(version)
    for file in (keys / version).iterdir():
        file.chmod(0o440)
        if not (keys / file.name).is_symlink():
            (keys / file.name).symlink_to(f"..data/{file.name}")
    (keys / "..next").replace(keys / "..data")


@pytest.fixture
def net(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    write_testnet(tmp_path / "net", NewCluster(replicas=3, engine="raft", base_port=0))
    return tmp_path / "net"


@pytest.mark.anyio
async def test_a_node_follows_its_mounted_secret_and_clients_connect_with_renewed_files(net, monkeypatch):
    monkeypatch.setattr(certificate_watch, "LOOK_S", 0.01)
    keys = net / "n0" / "keys"
    secret = keys.rename(net.parent / "secret")
    mount(keys, "..1", secret)
    with anyio.fail_after(60):
        async with Node.open(net / "n0", KeyValue()) as node:
            client, events = Client.open(net, sessions=0), node.events()
            for words in (["n0", "--out", "out"], ["client"]):
                assert await anyio.to_thread.run_sync(run, ["certs", "renew", *words]) == FINE
            mount(keys, "..2", secret, Path("out/n0"))
            shutil.rmtree(keys / "..1")
            async for event in events:
                if isinstance(event, CertificateRenewed):
                    break
            assert node.runtime.parts().certificate.files.digest == read_credentials(Path("out/n0")).digest
            async with client:
                assert (await client.admin.status())[0].engine == "raft"
            assert run(["keys", "new", "net/n0", "--out", "new"]) == FINE
            mount(keys, "..3", keys / "..2", Path("new"))
            assert len(read_rotated_keys(keys)) == 1


def test_the_authority_alone_renews_certificates(net):
    authority = net.rename("elsewhere") / "authority"
    assert run(["certs", "renew", "n0", "n2", "--authority", str(authority), "--out", "new", "--days", "90"]) == FINE
    assert read_credentials(Path("new/n2")).name == "n2"


def test_how_many_members_a_first_start_needs():
    assert "a quorum, plus one additional member in Raft groups of 3, 5, 7 and so on" in " ".join(
        text_of("docs/operate/production.md").split()
    )
    for fault_model, least in ((FaultModel.CRASH, 1), (FaultModel.BYZANTINE, 4)):
        for members in range(least, 32):
            quorum, more = (
                Quorum.of(fault_model, members),
                fault_model is FaultModel.CRASH and members in range(3, 32, 2),
            )
            assert quorum.witnesses() + 1 == quorum.quorum + more


@pytest.mark.processes
def test_a_read_only_directory_has_its_log_and_process_record_in_the_data_directory(net, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("os.access", lambda path, mode, **options: False)  # permissions would not bind root
        node = NodeProcess(net / "n0", detached=True)
    before = sorted((net / "n0").iterdir())
    node.start()
    try:
        assert read_record(net / "n0").pid == node.pid
    finally:
        assert stop_recorded(net) == ["n0"]
        assert node.wait(60)
    assert sorted((net / "n0").iterdir()) == before
    assert (net / "n0" / "data" / LOG_FILE).is_file()
