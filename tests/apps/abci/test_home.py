"""CometBFT's files, and the commands that create them."""

import json
import os
import stat

import pytest

from bftkit import ConfigurationError
from bftkit.apps.abci.genesis import GenesisDocument, Rules
from bftkit.apps.abci.home import Home
from bftkit.apps.abci.state import Parameters
from bftkit.cli.main import run


@pytest.fixture
def home(tmp_path):
    assert run(["abci", "init", "--home", str(tmp_path), "--engine", "raft"]) == 0
    return Home(tmp_path)


def test_init_syncs_the_files_and_directories_that_it_creates(tmp_path, monkeypatch):
    synced = set()
    for name, find in (("sync_file", os.fstat), ("sync_directory", os.stat)):
        monkeypatch.setattr(
            f"bftkit.cli.abci.{name}", lambda file, find=find, **_: synced.add(find(file).st_ino), raising=False
        )
    assert run(["abci", "init", "--home", str(tmp_path / "new/node")]) == 0
    assert synced == {path.stat().st_ino for path in (tmp_path, *tmp_path.rglob("*"))}


def test_init_keeps_the_files_that_exist(home):
    before = home.key_file.read_bytes(), home.genesis_file.read_bytes()
    home.config_file.unlink()
    assert run(["abci", "init", "--home", str(home.path), "--chain-id", "other"]) == 2
    assert run(["abci", "init", "--home", str(home.path), "--abci-version", "0.34"]) == 0
    assert 'engine = "raft"' in home.config_file.read_text()
    assert (home.key_file.read_bytes(), home.genesis_file.read_bytes()) == before
    assert (home.settings().abci_version, home.settings().rpc) == ("0.34", "127.0.0.1:26657")
    assert stat.S_IMODE(home.key_file.stat().st_mode) == 0o600


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"consensus_params": {"abci": {"vote_extensions_enable_height": "1"}}}, "vote extensions are not supported"),
        ({"consensus_params": {"validator": {"pub_key_types": ["secp256k1"]}}}, "key types other than ed25519"),
        ({"consensus_params": {"block": {"max_bytes": "many"}}}, "block.max_bytes must be an integer"),
        ({"consensus_params": {"block": {"max_bytes": "9" * 30}}}, "genesis.json"),
        ({"validators": [{"pub_key": {"type": "tendermint/PubKeySecp256k1", "value": ""}, "power": "1"}]}, "key types"),
        ({"genesis_time": "yesterday"}, "genesis_time must have the form"),
        ({"chain_id": ""}, "chain_id must have"),
        ({"initial_height": "-1"}, "initial_height"),
        ({"bftkit": {"empty": True}}, "unknown field `empty`"),
    ],
)
def test_an_invalid_genesis_is_refused(home, changes, problem):
    home.genesis_file.write_text(json.dumps(json.loads(home.genesis_file.read_text()) | changes))
    with pytest.raises(ConfigurationError, match=problem):
        home.genesis()


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("tcp://", "grpc://", "gRPC is not supported"),
        (":26658", "", "is not an address"),
        ('"0.38"', '"1.0"', "abci_version"),
        ("rpc =", "rcp =", "unknown field `rcp`"),
        ("seeds", "sees", 'unknown key "sees"'),
        ("seeds", 'data_dir = "."\nseeds', "data_dir cannot be set"),
        ('"raft"', '"paxos"', "paxos"),
    ],
)
def test_an_invalid_configuration_is_refused_before_the_application_is_awaited(home, capsys, old, new, problem):
    home.config_file.write_text(home.config_file.read_text().replace(old, new))
    assert run(["abci", "start", "--home", str(home.path)]) == 2
    assert problem in capsys.readouterr().err


def test_a_genesis_in_the_form_of_tendermint_0_34(home):
    parameters = {
        "block": {"max_bytes": "22020096", "max_gas": "-1", "time_iota_ms": "1000"},
        "evidence": {"max_age_num_blocks": "100000", "max_age_duration": "172800000000000", "max_bytes": "1048576"},
        "validator": {"pub_key_types": ["ed25519"]},
        "version": {},
    }
    document = {"genesis_time": "2024-05-01T09:30:00.5Z", "chain_id": "c", "initial_height": "0", "app_hash": "AB"}
    home.genesis_file.write_text(json.dumps(document | {"consensus_params": parameters, "abci_genesis": {}}))
    assert home.genesis() == GenesisDocument(
        "c", 1_714_555_800_500_000_000, 1, Parameters(), None, b"\xab", b"", Rules()
    )


def test_a_key_must_be_whole(home):
    file = json.loads(home.key_file.read_text())
    home.key_file.write_text(json.dumps(file | {"priv_key": file["priv_key"] | {"value": "A" * 86 + "=="}}))
    with pytest.raises(ConfigurationError, match="does not belong to the private key"):
        home.key()


@pytest.mark.parametrize("verb", ["start", "rollback", "unsafe-reset-all"])
def test_a_directory_without_a_node_is_left_alone(tmp_path, capsys, verb):
    assert run(["abci", verb, "--home", str(tmp_path)]) == 2
    assert "`bftkit abci init` creates it" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())
