"""`config check` finds in the files each reason for which members or clients would refuse each other."""

import json
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from bftkit import Node
from bftkit.admin.config_check import check_cluster_files
from bftkit.admin.testnet import AUTHORITY_DIR, NewCluster, write_testnet
from bftkit.batteries.counter import Counter
from bftkit.cli.main import run
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import read_chain
from bftkit.host.network.credentials import create_authority, issue, read_authority
from bftkit.plugins import load_engines


@pytest.fixture
def net(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(base_port=30_000))
    return tmp_path / "net"


def only_problem(*paths):
    (problem,) = check_cluster_files(paths, load_engines())
    return problem


def edit(file, old, new):
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))


def install(directory, credentials):
    (directory / "keys" / "certificate.key").write_bytes(credentials.key_pem)
    (directory / "keys" / "certificate.pem").write_bytes(credentials.certificate_pem)


def test_a_new_cluster_and_each_of_its_directories_is_fine(net):
    for path in (net, net / "n0", net / "client", net / "client" / "client.toml"):
        assert check_cluster_files([path], load_engines()) == []


@pytest.mark.full
@pytest.mark.parametrize(
    ("file", "old", "new", "message"),
    [
        (
            "n2/bftkit.toml",
            "insecure = false",
            "insecure = true",
            "runtime.insecure: n2 has true, and n0, n1, n3 false",
        ),
        ("n2/bftkit.toml", 'skip = ""', 'skip = "7/0"', 'node.skip: n2 has "7/0", and n0, n1, n3 ""'),
        ("n2/bftkit.toml", 'name = "n2"', 'name = "n1"', "also configures n1"),
        ("client/client.toml", "insecure = false", "insecure = true", "has true, and n0, n1, n2, n3 false"),
        ("client/genesis.toml", 'id = "testnet"', 'id = "other"', 'has "other", and n0, n1, n2, n3 "testnet"'),
    ],
)
def test_a_setting_that_differs(net, file, old, new, message):
    edit(net / file, old, new)
    problem = only_problem(net)
    assert (problem.file, message in problem.message) == (str(net / file), True)


def test_an_error_in_the_genesis_of_a_relative_directory_is_reported_once(net, monkeypatch):
    edit(net / "n0" / "genesis.toml", "leader_share = 1", 'leader_share = "one"')
    monkeypatch.chdir(net)
    assert only_problem(Path("n0")).file == str(Path("n0", "genesis.toml"))


def test_a_limit_that_no_member_reads_gets_a_warning(net, monkeypatch, capsys):
    edit(net / "genesis.toml", "replay_s = 3600", "replay_s = 86400")
    problem = only_problem(net)
    assert (problem.severity, problem.key) == ("warning", "limits.replay_s")
    monkeypatch.setattr("bftkit.cli.up._run", lambda *_, **__: 0)
    assert run(["up", str(net)]) == 0
    assert problem.message in capsys.readouterr().err
    for copy in net.glob("*/genesis.toml"):
        shutil.copy(net / "genesis.toml", copy)
    assert check_cluster_files([net], load_engines()) == []


def test_directories_that_are_named_one_by_one_are_compared(net):
    edit(net / "n1" / "genesis.toml", "checkpoint_interval = 128", "checkpoint_interval = 256")
    assert "n1 has 256, and n0 128" in only_problem(net / "n0", net / "n1").message


@pytest.mark.parametrize(("directory", "role"), [("n0", "node"), ("n3", "node"), ("client", "client")])
def test_another_authority(net, directory, role):
    other = create_authority(read_authority(net / AUTHORITY_DIR).cluster_id)
    install(net / directory, issue(other, role, directory))
    problem = only_problem(net)
    assert problem.file.startswith(str(net / directory))
    assert problem.message.startswith("unknown authority")


def test_an_expired_certificate_and_that_of_another_member(net):
    authority = read_authority(net / AUTHORITY_DIR)
    install(net / "n1", issue(authority, "node", "n1", now=datetime.now(UTC) - timedelta(days=2), valid_days=1))
    assert "expired on" in only_problem(net).message
    install(net / "n1", issue(authority, "node", "n2"))
    assert "is for node n2" in only_problem(net).message


def test_the_key_of_another_member(net):
    shutil.copy(net / "n0" / "keys" / "consensus.key", net / "n1" / "keys" / "consensus.key")
    assert "key mismatch for n1" in only_problem(net).message


@pytest.mark.anyio
async def test_a_setting_that_was_edited_after_the_first_start(tmp_path):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="solo", base_port=0))
    async with Node.open(tmp_path / "net" / "n0", Counter()):
        pass
    edit(tmp_path / "net" / "n0" / "genesis.toml", "checkpoint_interval = 128", "checkpoint_interval = 256")
    assert "was 128 when n0 first started" in only_problem(tmp_path / "net").message


@pytest.mark.full
@pytest.mark.parametrize("file", ["n1/bftkit.toml", "n1/genesis.toml", "client/client.toml"])
@pytest.mark.parametrize(("version", "age"), [(0, "older"), (2, "newer")])
def test_the_version_of_a_file_comes_before_its_unknown_keys(net, file, version, age):
    edit(net / file, "format = 1", f"format = {version}\nof_that_version = true")
    assert f"has format {version} of the configuration, {age} than the 1 that" in only_problem(net).message


def test_the_version_of_a_chain_comes_before_its_unknown_keys(tmp_path):
    (tmp_path / "chain.json").write_text(json.dumps({"of_that_version": True, "format": "bftkit chain 2"}))
    with pytest.raises(ConfigurationError, match="has format 2 of a bftkit chain, newer than the 1 that"):
        read_chain(tmp_path / "chain.json")


@pytest.mark.parametrize("name", ["", "signer.toml"])
def test_the_file_of_a_signer_is_checked(tmp_path, name):
    file = tmp_path / "signer.toml"
    file.write_text('[service]\nmember = "n0"\nlisten = "db:1"\n')
    assert check_cluster_files([tmp_path / name], {}) == []
    file.write_text(file.read_text().replace("db:1", "db"))
    assert [problem.key for problem in check_cluster_files([tmp_path / name], {})] == ["service.listen"]
