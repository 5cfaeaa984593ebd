"""How the commands name a refused member, and how `up` treats retired directories, with real processes."""

import json
import shutil
from pathlib import Path

import pytest

from bftkit.admin.processes import joining
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, UNREACHABLE, USAGE, run

# `up --detach` leaves its children running on purpose.
pytestmark = pytest.mark.filterwarnings("ignore:subprocess .* is still running:ResourceWarning")


@pytest.fixture
def net(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("BFTKIT_CLUSTER", raising=False)
    monkeypatch.setattr(joining, "START_TIMEOUT_S", 60.0)
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    yield tmp_path / "net"
    run(["down", "net"])


def test_members_are_compared_before_their_first_start(net):
    assert run(["config", "check", "net"]) == run(["config", "check", "net/n0", "net/n1"]) == FINE


def test_a_directory_that_stands_alone_is_checked_and_says_how_to_start_it(net, capsys):
    alone = Path(shutil.copytree(net / "n0", net.parent / "machine" / "n0"))
    assert run(["config", "check", str(alone)]) == run(["down", str(alone)]) == FINE
    assert run(["up", str(alone)]) == USAGE
    assert f"bftkit node run {alone}" in capsys.readouterr().err


@pytest.mark.slow
def test_a_refused_member_is_named_everywhere(net, capsys):
    genesis = net / "n3" / "genesis.toml"
    genesis.write_text(genesis.read_text().replace("checkpoint_interval = 128", "checkpoint_interval = 256"))
    both = "limits.checkpoint_interval: n3 has 256, n0 has 128"
    for command, code, first_words in (
        ("up net --detach", UNREACHABLE, "3 of 4 joined; n3: "),
        ("cluster status", FINE, "n3 is refused"),
        ("cluster explain", FINE, "n3 is refused"),
    ):
        assert run(command.split()) == code
        printed = capsys.readouterr().out
        assert printed.startswith(first_words)
        assert both in printed
    assert all(both in (net / name / "node.log").read_text() for name in ("n0", "n3"))
    assert run(["down", "net/n2"]) == FINE
    capsys.readouterr()
    assert run(["cluster", "status"]) == UNREACHABLE
    assert capsys.readouterr().out.startswith("n3 is refused")


@pytest.mark.slow
def test_up_retires_a_member_that_was_replaced_from_another_copy_of_the_directory(net, capsys):
    shutil.copytree(net, "copy")
    assert run(["up", "net", "--detach"]) == FINE
    try:
        assert run(["cluster", "replace", "n2", "n5", "--cluster", "copy"]) == FINE
        assert run(["up", "copy/n5", "--detach"]) == FINE
        assert run(["down", "net"]) == FINE
        for _ in range(2):
            capsys.readouterr()
            assert run(["up", "net", "--detach", "--json"]) == FINE
            document = json.loads(capsys.readouterr().out)
            assert ([each["id"] for each in document["replicas"]], document["retired"]) == (["n0", "n1", "n3"], ["n2"])
            assert run(["down", "net"]) == FINE
    finally:
        run(["down", "copy"])
    assert run(["up", "net/n2"]) == run(["node", "run", "net/n2"]) == USAGE
    assert capsys.readouterr().err.count("is retired: its member has left the cluster") == 2


@pytest.mark.slow
def test_up_after_a_replacement_that_was_signed_offline(net, capsys):
    for command in (
        "up net --detach",
        "cluster replace n2 n5 --out learner.json",
        "engine submit learner.json",
        "cluster replace n2 n5 --out member.json",
        "up net/n5 --detach",
        "engine submit member.json",
        "down net",
        "up net --detach",
    ):
        capsys.readouterr()
        assert run(command.split()) == FINE, command
    assert capsys.readouterr().out == "4 of 4 nodes are ready\nn2 is retired: it has left the cluster\n"
