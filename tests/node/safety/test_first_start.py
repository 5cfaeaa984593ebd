"""The first start in a data directory creates the log; a directory that has lost only its log is refused."""

import shutil
from pathlib import Path

import anyio
import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.errors import ConfigurationError, DiskRolledBack, StorageError
from bftkit.node.node import Node
from bftkit.node.safety.first_start import STARTED_FILE, FirstStart
from tests.machines import KeyValue


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="solo", base_port=0))
    return tmp_path / "net" / "n0"


def node_of(directory: Path) -> Node:
    return Node.open(str(directory / "bftkit.toml"), KeyValue())


def marker_of(directory: Path) -> Path:
    return directory / "data" / STARTED_FILE


def outside_data(directory: Path) -> dict[Path, bytes]:
    files = [path for path in directory.rglob("*") if path.is_file() and directory / "data" not in path.parents]
    return {path: path.read_bytes() for path in files}


@pytest.mark.anyio
async def test_the_first_start_creates_a_log_and_changes_nothing_outside_the_data_directory(directory):
    before = outside_data(directory)
    async with node_of(directory):
        assert marker_of(directory).is_file()
        assert list((directory / "data" / "log").iterdir())
    assert outside_data(directory) == before


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("lost", "error"), [("log/*", ConfigurationError), ("log/[!ml]*", ConfigurationError), ("log/mark*", StorageError)]
)
async def test_a_missing_log_is_not_created_again(directory, lost, error):
    async with node_of(directory):
        pass
    gone = list((directory / "data").glob(lost))
    assert gone
    for path in gone:
        path.unlink()
    before = sorted((directory / "data").rglob("*"))
    with pytest.raises(error):
        async with node_of(directory):
            pytest.fail("it started")
    assert set(before) <= set((directory / "data").rglob("*"))


@pytest.mark.anyio
async def test_a_crash_before_the_first_start_is_recorded_is_harmless(directory, monkeypatch):
    def crash(self: FirstStart) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(FirstStart, "mark_started", crash)
        with pytest.raises(KeyboardInterrupt):
            await node_of(directory).__aenter__()
    assert not marker_of(directory).exists()
    assert list((directory / "data" / "log").iterdir())
    async with node_of(directory):
        assert marker_of(directory).is_file()


@pytest.mark.full
@pytest.mark.anyio
async def test_a_directory_that_is_copied_again_from_its_template_freezes_and_the_others_go_on(tmp_path):
    net = tmp_path / "net"
    write_testnet(net, NewCluster(replicas=3, engine="raft", base_port=0))
    template = shutil.copytree(net / "n2", tmp_path / "template")
    with anyio.fail_after(60):
        async with node_of(net / "n0") as first, node_of(net / "n1"):
            assert "first log" in str((await first.status()).waiting_for)
            async with node_of(net / "n2") as last:
                await last.ready()
            with pytest.raises(DiskRolledBack, match=r"has run before with another log.*bftkit cluster replace"):
                async with node_of(template) as copy:
                    await copy.runtime.freezer.begun.wait()
                    assert (await copy.status()).waiting_for == "an operator: its data directory was emptied"
            await first.ready()
