"""A home keeps the public files of its peers, and a name that a node has chosen cannot pass for another's."""

import shutil
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from bftkit import SigningKey
from bftkit.cli.home.status import find_nodes
from bftkit.cli.main import run
from bftkit.cli.replicated import changes
from bftkit.ops import Home
from bftkit.ops.audit.stopped import record_command
from bftkit.ops.identity import Identity
from bftkit.ops.peers import keep_peers, names_of, read_peers, with_names
from tests.ops.commands import bftkit
from tests.ops.networks import CLASS, new_testnet


@pytest.fixture
def home(tmp_path):
    """The home n0, without its neighbour n1."""
    first, _ = new_testnet(tmp_path / "net", *CLASS, validators=2)
    (tmp_path / "alone").mkdir()
    return Home(shutil.move(first.path, tmp_path / "alone" / "n0"))


def stranger(name: str) -> Identity:
    return Identity.signed(name, "127.0.0.1:1", SigningKey.generate(), SigningKey.generate())


def test_a_founder_names_the_others_and_a_command_adds_refreshes_and_removes_a_peer(home, tmp_path, capsys):
    (other,), key, file = read_peers(home), SigningKey.generate(), tmp_path / "east.toml"
    assert find_nodes([str(home.path)])[1][other.key] == "n1"
    record_command(home, "key.moved", f"about {other.key[:12]}")
    assert run(["audit", "show", str(home.path)]) == 0
    assert f"about {other.key[:12]} (n1)" in capsys.readouterr().out
    for verb, name in (("allow", "east"), ("peer", "west")):
        file.write_text(Identity.signed(name, "127.0.0.1:1", key).text())
        bftkit("config", verb, home.path, file)
        assert names_of([home])[key.public_key.hex()] == name
    bftkit("config", "peer", home.path, file, "--remove")
    assert read_peers(home) == [other]
    (home.path / "peers.toml").write_text("damaged")
    assert [*names_of([home]).values()] == ["n0"]


def test_a_name_cannot_pass_for_another_name_or_for_a_key(home):
    (other,) = read_peers(home)
    keep_peers(home, impostors := [stranger("n0"), stranger("n1"), stranger(other.key[:12])])
    names = names_of([home])
    assert [names[each.key] for each in impostors] == [f"{each.name}@{each.key[:12]}" for each in impostors]
    alike = f"{other.key[:8]} {other.key[:12]}{'0' * 52}"
    assert with_names(alike, names) == alike


def test_an_approval_names_neither_a_new_key_nor_a_validator_with_the_name_of_another_account():
    member, newcomer, impostor = peers = [*map(stranger, ("acme", "east", "bank"))]
    status = SimpleNamespace(
        validators={member.public_key: 1, impostor.public_key: 1},
        accounts={"acme": [bytes.fromhex(member.call_key)], "bank": [bytes(32)]},
    )
    with TemporaryDirectory() as directory:
        keep_peers(home := Home(directory), peers)
        assert changes.names_in(status, [home], []) == {member.public_key: "acme"}
        assert changes.names_in(status, [home], [newcomer])[newcomer.public_key] == "east"


def test_an_edit_says_whether_a_running_node_needs_a_restart(home):
    def restarts(*words):
        return bftkit("config", "set", home.path, *words)["needs_restart"]

    assert restarts("seeds=[]") == []
    with home.claim():
        assert [restarts("engine=hotstuff"), restarts("--unset", "seeds"), restarts("workers=1")] == [[], [], ["n0"]]
