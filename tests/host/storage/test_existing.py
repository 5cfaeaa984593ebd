"""Data directories that a node has written: they are opened for reading, or refused."""

import pytest

from bftkit import Node
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import USAGE, run
from bftkit.errors import UnsupportedFormat
from bftkit.host.storage.existing import open_existing
from bftkit.host.storage.files import FileStorage
from bftkit.host.storage.wal.log import Log
from bftkit.testing.sim.workload import Sum
from tests.host.storage.dir_tree import tree


def test_only_a_directory_with_a_log_is_opened(tmp_path):
    assert open_existing(tmp_path / "data") is None
    assert not (tmp_path / "data").exists()
    Log.open(FileStorage(tmp_path / "data"), "log", bytes(32)).close()
    storage = open_existing(tmp_path / "data")
    assert storage is not None
    assert storage.list("log")


@pytest.mark.parametrize("with_old_key", [True, False])
@pytest.mark.parametrize("database", ["LMDB", "SQLite"])
def test_a_directory_with_its_log_in_a_database_is_refused_and_untouched(tmp_path, database, with_old_key, capsys):
    """A new log beside it would be one without the votes that the node has cast."""
    write_testnet(tmp_path, NewCluster(replicas=1, engine="solo", base_port=0))
    node, kind = tmp_path / "n0", database.lower()
    (node / "data").mkdir(exist_ok=True)
    (node / "data" / f"storage.{kind}").touch()
    if with_old_key:
        settings = node / "bftkit.toml"
        settings.write_text(settings.read_text().replace("\n[storage]\n", f'\n[storage]\nkind = "{kind}"\n'))
    before, sentence = tree(tmp_path), f"uses {database}; use the release that wrote it"
    with pytest.raises(UnsupportedFormat, match=sentence):
        Node.open(node, Sum())
    with pytest.raises(UnsupportedFormat, match=sentence):
        open_existing(node / "data")
    assert run(["config", "check", str(node)]) == USAGE
    assert sentence in " ".join("".join(capsys.readouterr()).split())
    assert tree(tmp_path) == before
