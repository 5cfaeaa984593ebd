"""A home whose `data` was emptied or put back from a copy does not sign twice."""

import shutil

import pytest

from bftkit import Genesis, SigningKey, read_config
from bftkit.cli.main import UNSAFE
from bftkit.errors import ConfigurationError, LogLost, StorageError
from bftkit.ops import LocalNetwork, fetch_status, operate
from bftkit.ops.audit.stopped import last_run
from bftkit.ops.doctor.files import data_owner
from bftkit.ops.doctor.node import ExaminedNode
from bftkit.ops.local_network import NodeFailed
from bftkit.ops.lost_data import watermark_from_audit_log
from bftkit.ops.restarting import restart
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import CLASS, eventually, new_testnet, running


@pytest.fixture
def home(tmp_path):
    """Return the home of a lone validator that has added 5, with a copy of its data from before that."""
    [home] = new_testnet(tmp_path / "net", *CLASS, validators=1)
    with node_in(home, tools=operate):
        pass
    shutil.copytree(home.data_dir, tmp_path / "copy")
    with node_in(home, tools=operate):
        bftkit("call", "--home", home.path, "add", 5)
        bftkit("backup", "save", home.path, tmp_path / "saved.backup")
    home.data_dir.rename(tmp_path / "right")
    return home


def added(home, amount: int):
    with node_in(home, tools=operate):
        return bftkit("call", "--home", home.path, "add", amount)["result"]


@pytest.mark.network
@pytest.mark.full
def test_a_lone_validator_starts_only_on_the_right_directory(home, tmp_path):
    with pytest.raises(LogLost, match=r"empty or not mounted.*bftkit backup restore"):
        added(home, 1)
    (tmp_path / "copy").rename(home.data_dir)
    with pytest.raises(LogLost, match="like a copy that was put back"):
        added(home, 1)
    shutil.rmtree(home.data_dir)
    (tmp_path / "right").rename(home.data_dir)
    assert added(home, 1) == 6


@pytest.mark.network
@pytest.mark.full
def test_a_restore_and_a_restart_follow_a_refusal(home, tmp_path):
    with pytest.raises(LogLost):
        added(home, 1)
    bftkit("backup", "restore", home.path, tmp_path / "saved.backup")
    bftkit("genesis", "restart", home.path)
    assert added(home, 1) == 6


@pytest.mark.network
@pytest.mark.full
def test_an_old_copy_fails_the_doctor_and_is_no_basis_for_a_restart(home, tmp_path):
    (tmp_path / "right").rename(home.data_dir)
    assert [added(home, 1), added(home, 1)] == [6, 7]
    shutil.rmtree(home.data_dir)
    (tmp_path / "copy").rename(home.data_dir)
    [finding] = data_owner(ExaminedNode(home))
    assert finding.severity == "FAIL" and "has signed up to" in finding.text
    with pytest.raises(StorageError, match="a restart would drop final blocks"):
        restart([home])
    bftkit("node", "accept-risk", home.path)
    restart([home])


@pytest.mark.network
@pytest.mark.full
def test_the_operator_can_accept_the_risk(home):
    bftkit("node", "accept-risk", home.path)
    assert last_run(home, ("key.risk-accepted",)) is not None
    assert [added(home, 1), added(home, 1)] == [1, 2]


@pytest.mark.network
@pytest.mark.full
def test_the_audit_log_stands_in_for_a_missing_watermark(home, tmp_path):
    def start():
        shutil.rmtree(home.path / "watermarks")
        watermark_from_audit_log(home)
        return added(home, 1)

    with pytest.raises(LogLost, match="empty or not mounted"):
        start()
    (tmp_path / "copy").rename(home.data_dir)
    with pytest.raises(LogLost, match="like a copy that was put back"):
        start()
    shutil.rmtree(home.data_dir)
    (tmp_path / "right").rename(home.data_dir)
    assert start() == 6


@pytest.mark.processes
def test_a_refusal_has_an_exit_code_that_supervisors_do_not_restart(home):
    with LocalNetwork([home]) as network, pytest.raises(NodeFailed, match=rf"(?s)code {UNSAFE}:.*backup restore"):
        network.start()


@pytest.mark.processes
def test_one_of_four_comes_back_by_itself_and_says_so(tmp_path):
    with running(tmp_path, *CLASS, "--term-ms=500") as network:
        first, *_, last = network.homes
        bftkit("call", "--home", last.path, "add", 5, "--timeout", 120)
        network.kill(last)
        shutil.rmtree(last.data_dir)
        network.start(last)
        eventually(lambda: fetch_status(last).leader)
        network.kill(first)
        assert bftkit("call", "--home", last.path, "add", 1, "--timeout", 120)["result"] == 6
    assert "its data directory is empty or not mounted" in last.log_file.read_text()
    assert last_run(last, ("key.log-lost",)) is not None


def test_only_a_home_has_a_watermark_by_default(tmp_path):
    genesis, file = Genesis("one", {SigningKey.generate().public_key: 1}), tmp_path / "node.toml"
    file.touch()
    assert read_config(file, genesis=genesis).watermark_dir is None
    (tmp_path / "node.key").touch()
    assert read_config(file, genesis=genesis).watermark_dir == tmp_path / "watermarks"
    file.write_text('data_dir = "."')
    assert read_config(file, genesis=genesis).watermark_dir is None
    file.write_text('watermark_dir = "elsewhere"')
    assert read_config(file, genesis=genesis).watermark_dir == tmp_path / "elsewhere"
    file.write_text('watermark_dir = "data/marks"')
    with pytest.raises(ConfigurationError, match="must be outside data_dir"):
        read_config(file, genesis=genesis)


@pytest.mark.network
def test_a_home_that_cannot_be_written_names_the_setting(tmp_path):
    [home] = new_testnet(tmp_path, *CLASS, validators=1)
    home.edit(watermark_dir="node.toml/watermarks")
    with pytest.raises(ConfigurationError, match="set watermark_dir to a writable directory"), node_in(home):
        pass
