"""Each kind of application is restored from a backup: one node of a running chain, and a chain that is lost."""

import shutil

import pytest

from bftkit.errors import ConfigurationError
from bftkit.ops import fetch_status
from bftkit.ops.blocks import block_heights
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import ABCI, CLASS, eventually
from tests.ops.test_control import JOURNAL

pytestmark = pytest.mark.processes

_CLASS = (*CLASS, "--empty-block-interval-ms=100", "--set", "limits.snapshot_interval_ms=2000")


def lose_the_disk(network, home):
    network.kill(home)
    shutil.rmtree(home.data_dir)
    shutil.rmtree(home.path / "application", ignore_errors=True)


def saved_with_a_snapshot(home, directory):
    def save():
        (file := directory / "backup").unlink(missing_ok=True)
        return bftkit("backup", "save", home.path, file)["snapshot_height"] and file

    eventually(lambda: 12 in block_heights(home))
    return eventually(save)


def test_an_abci_chain_is_restored_and_restarted_but_its_application_is_not_overwritten(networks, tmp_path):
    [home] = (network := networks(*ABCI, validators=1)).homes
    file = saved_with_a_snapshot(home, tmp_path)
    height = bftkit("backup", "verify", file, "--genesis", home.path)["height"]
    network.stop()
    shutil.rmtree(home.data_dir)
    assert "still has a state" in bftkit("backup", "restore", home.path, file, "--with-application", code=1)["error"]
    with pytest.raises(ConfigurationError, match="has not succeeded"), node_in(home):
        pass
    assert [each.name for each in home.data_dir.iterdir()] == ["restoring"]
    shutil.rmtree(home.path / "application")
    bftkit("backup", "restore", home.path, file, "--with-application")
    bftkit("genesis", "restart", home.path)
    network.start()
    eventually(lambda: height + 3 in block_heights(home))


@pytest.mark.slow
@pytest.mark.parametrize("options", [JOURNAL, ABCI, _CLASS], ids=["own", "abci", "class"])
def test_one_node_and_then_all_nodes_are_restored(networks, tmp_path, options):
    first, second, _, lost = (network := networks(*options, "--term-ms=500")).homes
    file = saved_with_a_snapshot(first, tmp_path)
    lose_the_disk(network, lost)
    bftkit("backup", "restore", lost.path, file, "--with-application")
    network.start(lost)
    eventually(lambda: bftkit("wal", lost.path)["last_vote"])
    eventually(lambda: fetch_status(lost).crash_margin == 1)  # its engine joins later than its first vote
    network.kill(second)
    height = fetch_status(first).height
    eventually(lambda: height + 5 in block_heights(first))  # this needs the restored validator
    for home in network.homes:
        lose_the_disk(network, home)
    for home in network.homes:
        height = bftkit("backup", "restore", home.path, file, "--with-application")["height"]
    bftkit("genesis", "restart", first.path.parent)
    network.start()
    eventually(lambda: height + 3 in block_heights(lost))
