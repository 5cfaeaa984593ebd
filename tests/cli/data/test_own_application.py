"""The commands for blocks, proofs, backups and the log, with an application of the operator's own."""

import shutil
import stat
from hashlib import sha256
from types import SimpleNamespace

import msgspec
import pytest

from bftkit.chain import write_genesis
from bftkit.cli.main import run
from bftkit.ops import Home
from bftkit.ops.blocks import ProofFile
from tests.chain.parts import SignedChain, certify
from tests.ops.commands import bftkit
from tests.ops.in_process import node_in
from tests.ops.networks import new_testnet
from tests.ops.test_control import JOURNAL


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A stopped node, and what the commands have returned while it ran."""
    root = tmp_path_factory.mktemp("own")
    [home] = new_testnet(root / "net", *JOURNAL, validators=1)
    with node_in(home) as wait:
        wait(5)
        return SimpleNamespace(
            home=home,
            file=root / "backup",
            summary=bftkit("backup", "save", home.path, root / "backup"),
            again=bftkit("backup", "save", home.path, root / "backup", code=2),
            blocks=bftkit("blocks", root / "net", "--from=2", "--count=3"),
            proof=bftkit("prove", "--home", home.path, root / "proof", "--height=4") and root / "proof",
        )


@pytest.fixture
def emptied(saved, tmp_path):
    return Home(shutil.copytree(saved.home.path, tmp_path / "home", ignore=shutil.ignore_patterns("data")))


def test_an_interrupted_listing_is_no_success(saved, monkeypatch):
    def interrupted(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("bftkit.cli.data.blocks.read_blocks", interrupted)
    assert run(["blocks", str(saved.home.path)]) != 0


def test_a_stopped_node_shows_the_same_blocks(saved, tmp_path, capsys):
    path = saved.home.path
    assert [each["height"] for each in saved.blocks] == [2, 3, 4]
    assert bftkit("blocks", path, "--from=2", "--count=3") == saved.blocks
    assert bftkit("blocks", path, "--height=3", "--payload", tmp_path / "payload") == saved.blocks[1]
    assert (tmp_path / "payload").read_bytes() == b"       3"
    assert "this node has blocks 1 to" in bftkit("blocks", path, "--height=99999", code=1)["error"]
    assert "not running" in bftkit("blocks", path, "--follow", code=3)["error"]
    assert "not running" in bftkit("backup", "save", path, tmp_path / "backup", code=3)["error"]
    assert [each.name for each in tmp_path.iterdir()] == ["payload"]
    for words in (["blocks"], ["blocks", "--height=1"], ["wal", "--records=5"]):
        assert run([*words, str(path)]) == 0
    assert "All durable records are intact." in capsys.readouterr().out


def test_a_block_is_proved_from_the_genesis_or_from_an_earlier_proof(saved, tmp_path):
    home, trusted, payload = saved.home, tmp_path / "trusted", tmp_path / "payload"
    payload.write_bytes(b"       4")
    proved = bftkit("verify", saved.proof, "--genesis", home.genesis_file, "--save", trusted, "--payload", payload)
    assert proved.items() <= saved.blocks[2].items()
    for height, code in ((5, 0), (4, 0), (3, 1)):
        bftkit("prove", "--home", home.path, file := tmp_path / str(height), f"--height={height}", "--since=4")
        bftkit("verify", file, "--trusted", trusted, code=code)
    bftkit("verify", tmp_path / "5", "--trusted", trusted, "--payload", payload, code=1)
    assert "trust period" in bftkit("verify", tmp_path / "5", "--trusted", trusted, "--trust-days=0", code=1)["error"]


def test_a_forged_proof_is_refused(saved, tmp_path):
    chain, file, genesis = SignedChain(), tmp_path / "proof", tmp_path / "genesis.toml"
    chain.append(next_powers={5: 1})
    chain.append()
    write_genesis(chain.genesis, genesis)
    change, (header, certificate) = chain.headers()
    for headers, code in (([change, (header, certificate)], 0), ([(header, certificate)], 1), ([], 1)):
        file.write_bytes(msgspec.msgpack.encode(ProofFile(headers)))
        bftkit("verify", file, "--genesis", genesis, code=code)
    file.write_bytes(msgspec.msgpack.encode(ProofFile([change, (header, certify(certificate.result, [1]))])))
    bftkit("verify", file, "--genesis", genesis, code=1)
    assert "another genesis" in bftkit("verify", saved.proof, "--genesis", genesis, code=1)["error"]


def test_a_backup_is_private_and_has_no_key(saved):
    assert stat.S_IMODE(saved.file.stat().st_mode) == 0o600
    assert "already exists" in saved.again["error"]
    assert saved.home.key_file.read_bytes().strip() not in saved.file.read_bytes()
    verified = bftkit("backup", "verify", saved.file, "--genesis", saved.home.path)
    assert verified.items() >= saved.summary.items()
    assert any("snapshot's content" in each for each in verified["not_proved"])


def test_a_refused_backup_loses_nothing_and_the_genuine_one_then_restores(saved, emptied, tmp_path):
    assert "not empty" in bftkit("backup", "restore", saved.home.path, saved.file, code=2)["error"]
    data, file = saved.file.read_bytes(), tmp_path / "forged"
    front = data[:-37].replace(b"       1       2", b"       1       9")
    for content, text in ((data[:-40], "truncated"), (front + data[-37:-32] + sha256(front).digest(), "app hash")):
        file.write_bytes(content)
        assert text in bftkit("backup", "restore", emptied.path, file, code=1)["error"]
        assert [each.name for each in emptied.data_dir.iterdir()] == ["restoring"]  # which keeps the node from starting
    assert bftkit("backup", "restore", emptied.path, saved.file, "--trusted-hash", saved.summary["hash"])
    restored = bftkit("audit", "show", emptied.path, "--action", "backup.restored")["entries"]
    assert [each["position"]["height"] for each in restored] == [saved.summary["height"]]
    journal = (saved.home.data_dir / "journal").read_bytes()[: 8 * saved.summary["height"]]
    assert (emptied.data_dir / "journal").read_bytes() == journal
    assert bftkit("wal", emptied.path)["counts"]["lost log"] == 1


def test_a_program_that_starts_itself_restores_at_its_next_start(saved, emptied):
    application = emptied.application()
    emptied.edit(application=None)
    assert not bftkit("backup", "restore", emptied.path, saved.file)["is_state_proved"]
    emptied.edit(application=application)
    with node_in(emptied) as wait:
        wait(saved.summary["height"])


def test_a_damaged_log_is_reported(saved, tmp_path):
    home = Home(shutil.copytree(saved.home.path, tmp_path / "home"))
    [segment] = home.data_dir.glob("*/log/*/*.log")
    data = segment.read_bytes()
    segment.write_bytes(data[: len(data) // 2] + b"damage" + data[len(data) // 2 + 6 :])
    report = bftkit("wal", home.path, code=4)
    assert (report["damage"][0]["is_fatal"], bool(report["counts"])) == (True, True)
    assert bftkit("blocks", home.path, "--height=2") == saved.blocks[0]
