"""`cluster add`, `remove`, `replace` and `keys`: what may be typed, and what is said where it does not go smoothly.

The changes themselves are tried in tests/integration.
"""

from __future__ import annotations

import json
import shutil

import anyio
import anyio.to_thread
import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.cluster.members import _Joining
from bftkit.cli.main import CHECK_FAILED, FINE, UNREACHABLE, USAGE, run
from bftkit.node.reconfig.rotated_keys import read_rotated_keys
from tests.host.network.loopback_net import loopback_net


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.mark.parametrize(
    "arguments",
    [
        ["cluster", "add"],
        ["cluster", "add", "n4", "--public-key", "what"],
        ["cluster", "add", "n4", "--public-key", "abcd"],
        ["cluster", "replace", "n1"],
        ["cluster", "remove", "n1", "--at", "7"],
        ["keys", "rotate", "n1", "--public-key", "00"],
        ["keys", "new", "nowhere"],
    ],
)
def test_invalid_arguments_are_refused(arguments, capsys):
    assert run(arguments) == USAGE
    assert capsys.readouterr().err


def test_no_directory_is_written_for_a_new_member_if_the_cluster_is_down(tmp_path, capsys):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    assert run(["cluster", "add", "n4", "--cluster", str(tmp_path / "net")]) == UNREACHABLE
    assert "cannot reach" in capsys.readouterr().err
    assert not (tmp_path / "net" / "n4").exists()


def test_keys_new_writes_the_key_to_the_nodes_directory(tmp_path, capsys):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    directory = tmp_path / "net" / "n1"
    for number in (1, 2):
        assert run(["keys", "new", str(directory), "--json"]) == FINE
        made = json.loads(capsys.readouterr().out)
        assert made["file"] == str(directory / "keys" / f"consensus-{number}.key")
        assert read_rotated_keys(directory / "keys")[-1].public_key.hex() == made["public_key"]


@pytest.mark.anyio
async def test_adding_a_learner_again_returns_at_once_and_says_to_start_it(tmp_path, capsys):
    async with loopback_net(tmp_path) as net:
        add = ["cluster", "add", "n4", "--cluster", str(net.directory)]
        assert await anyio.to_thread.run_sync(run, add) == FINE
        assert "it becomes a member as soon as it holds the state" in capsys.readouterr().out
        with anyio.fail_after(60):
            assert await anyio.to_thread.run_sync(run, add) == FINE
        first, following, _ = capsys.readouterr().out.splitlines()
        assert first == "n4 is already a learner, and a reconfiguration is in progress"
        assert following == f"next: bftkit node run {net.directory / 'n4'}"


@pytest.mark.anyio
async def test_a_member_on_another_host_of_a_cluster_on_loopback_gets_a_warning(tmp_path, capsys):
    async with loopback_net(tmp_path) as net:
        # A dry run dials no new member.
        add = ["cluster", "add", "n4", "--dry-run", "--cluster", str(net.directory), "--peer-address"]
        for host, is_warned in (("db4.test", True), ("127.0.0.4", False)):
            assert await anyio.to_thread.run_sync(run, [*add, host]) == FINE
            assert ("all members have loopback addresses" in capsys.readouterr().err) is is_warned


@pytest.mark.anyio
async def test_a_change_succeeds_although_the_directory_cannot_be_updated(tmp_path, capsys):
    async with loopback_net(tmp_path, replicas=5) as net:
        chain, where = net.directory / "client" / "chain.json", ["--cluster", str(net.directory), "--json"]
        chain.mkdir()
        for words in (["keys", "rotate", "n2"], ["cluster", "remove", "n4"]):
            assert await anyio.to_thread.run_sync(run, [*words, *where]) == FINE
            told = capsys.readouterr()
            assert json.loads(told.out)["live"]
            assert f"has changed, but its local directory could not be updated: cannot write {chain}" in told.err
        assert not (net.directory / "n4" / "bftkit.toml").exists(), "it is retired all the same"
        del net.nodes["n4"]

        add = ["cluster", "add", "n5", *where]
        assert await anyio.to_thread.run_sync(run, add) == USAGE
        assert json.loads(capsys.readouterr().out)["error"].startswith("n5 was added to the group")
        chain.rmdir()
        assert await anyio.to_thread.run_sync(run, add) == FINE
        assert json.loads(capsys.readouterr().out)["directory"] == str(net.directory / "n5")


@pytest.mark.parametrize(
    ("given", "completed"),
    [
        (("db5.test", ""), ("db5.test:27100", "")),
        (("[::1]", "front.test"), ("[::1]:27100", "front.test:27101")),
        (("db5.test:7000", "front.test"), ("db5.test:7000", "front.test:7001")),
        (("", ""), ("", "")),
    ],
)
def test_a_new_member_gets_the_default_ports(given, completed):
    assert _Joining("db5", "", given[0], given[1], b"").place[:2] == completed


@pytest.mark.anyio
async def test_a_member_that_has_left_gets_no_certificate_although_the_directory_does_not_know(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("bftkit.admin.certificates.ASK_S", 60)  # this machine may be slow
    async with loopback_net(tmp_path, replicas=5) as net:
        stale = shutil.copytree(net.directory, tmp_path / "stale", ignore=shutil.ignore_patterns("data"))
        assert await anyio.to_thread.run_sync(run, ["cluster", "remove", "n4", "--cluster", str(net.directory)]) == FINE
        del net.nodes["n4"]
        for _ in ("with its directory", "without it"):
            capsys.readouterr()
            assert await anyio.to_thread.run_sync(run, ["certs", "renew", "--cluster", str(stale), "--json"]) == FINE
            renewed = json.loads(capsys.readouterr().out)["renewed"]
            assert [one["name"] for one in renewed] == ["client", "n0", "n1", "n2", "n3", "operator"]
            shutil.rmtree(stale / "n4", ignore_errors=True)


@pytest.mark.anyio
async def test_a_running_member_is_not_given_a_key_that_it_lacks(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("bftkit.admin.member_changes.KEY_TRIES", 1)
    monkeypatch.setattr("bftkit.admin.operator.ANSWER_S", 60)
    async with loopback_net(tmp_path) as net:
        assert run(["keys", "new", str(net.directory / "n1")]) == FINE
        rotate = ["keys", "rotate", "--public-key", capsys.readouterr().out.strip(), "--cluster", str(net.directory)]
        for way in ([], ["--dry-run"], ["--out", str(tmp_path / "request")]):
            assert await anyio.to_thread.run_sync(run, [*rotate, "n2", *way]) == CHECK_FAILED
            assert "n2 does not have the key" in capsys.readouterr().err
        await net.stop("n1")
        assert await anyio.to_thread.run_sync(run, [*rotate, "n1", "--json"]) == FINE, "it is down, and is not asked"
        assert json.loads(capsys.readouterr().out)["epoch"] == 1


@pytest.mark.full
@pytest.mark.anyio
async def test_a_dry_run_fails_like_the_rotation_if_the_keys_are_elsewhere(tmp_path, capsys):
    async with loopback_net(tmp_path) as net:
        rotate = ["keys", "rotate", "n1", "--cluster", str(net.directory)]
        assert await anyio.to_thread.run_sync(run, [*rotate, "--dry-run"]) == FINE
        (net.directory / "n1/bftkit.toml").unlink()
        for way in ([], ["--dry-run"]):
            assert await anyio.to_thread.run_sync(run, [*rotate, *way]) == USAGE
            assert "--public-key" in capsys.readouterr().err


@pytest.mark.full
@pytest.mark.parametrize("in_token", [False, True])
@pytest.mark.parametrize(
    ("words", "earlier"), [(["s0"], "s0/keys/consensus.key"), (["n1", "--out", "operator"], "operator/signing.key")]
)
def test_keys_new_warns_if_an_earlier_key_is_in_a_token(tmp_path, capsys, monkeypatch, words, earlier, in_token):
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    monkeypatch.chdir(tmp_path / "net")
    assert run(["signer", "init", "s0", "--node", "n0", "--address", "127.0.0.1:1"]) == FINE
    if in_token:
        (tmp_path / "net" / earlier).write_text("pkcs11:token=ops;object=first?module-path=/missing.so\n")
    capsys.readouterr()
    assert run(["keys", "new", *words]) == FINE
    printed = capsys.readouterr()
    assert ("--pkcs11" in printed.err) == in_token
    assert len(bytes.fromhex(printed.out)) == 32
