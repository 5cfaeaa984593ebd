"""`bftkit config deploy`, and the program that keeps a pod from starting on an empty volume."""

import json
import shutil
import subprocess
import tomllib
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bftkit.ops import Home
from bftkit.ops.deploy import pod
from tests.ops.commands import bftkit
from tests.ops.networks import ABCI, CLASS, FACTORY, new_testnet


def settings_of(out: Path) -> dict[str, dict]:
    nodes = json.loads((out / "kubernetes/nodes.json").read_text())["nodes"]
    return {name: tomllib.loads(node["files"]["node.toml"]) for name, node in nodes.items()}


@pytest.mark.parametrize("kind", [CLASS, FACTORY, ABCI], ids=["class", "factory", "abci"])
def test_the_values_have_no_secret_and_nothing_of_this_machine(tmp_path, kind):
    homes = new_testnet(tmp_path / "net", *kind, validators=1, full_nodes=1)
    assert bftkit("config", "deploy", tmp_path / "out", tmp_path / "net")["warnings"] == []
    written = "".join(file.read_text() for file in (tmp_path / "out").rglob("*") if file.is_file())
    for file in [file for home in homes for pattern in ("*.key", "*.secret") for file in home.path.glob(pattern)]:
        assert file.read_text().strip()[-32:] not in written
    settings = settings_of(tmp_path / "out")["n1"]
    assert (settings["advertise"], settings["seeds"]) == ("bftkit-n1:26656", ["bftkit-n0:26656"])
    assert not {"python_path", "command"} & settings["application"].keys()


def test_a_public_address_and_the_seeds_of_others_stay_and_no_key_is_needed(tmp_path):
    first, _ = new_testnet(tmp_path / "net", *CLASS, validators=2)
    first.edit(advertise="a.example.com:443", seeds=["b.example.com:26656"], data_dir="/mnt/data")
    first.key_file.unlink()
    bftkit("config", "deploy", tmp_path / "out", tmp_path / "net")
    settings = settings_of(tmp_path / "out")
    assert settings["n0"]["advertise"] == "a.example.com:443" and "data_dir" not in settings["n0"]
    assert settings["n0"]["seeds"] == ["b.example.com:26656", "bftkit-n1:26656"]
    assert settings["n1"]["seeds"] == ["bftkit-n0:443"]


def test_an_edited_file_is_kept_but_the_values_follow_the_homes(tmp_path):
    (home,) = new_testnet(tmp_path / "net", *FACTORY, validators=1)
    bftkit("config", "deploy", out := tmp_path / "out", home.path)
    (out / "nginx.conf").write_text("mine")
    home.edit(engine="raft")
    assert bftkit("config", "deploy", out, home.path)["kept"] == ["nginx.conf"]
    assert (out / "nginx.conf").read_text() == "mine" and settings_of(out)["n0"]["engine"] == "raft"
    assert bftkit("config", "deploy", out, "--force")["kept"] == []
    assert (out / "nginx.conf").read_text() != "mine"


def test_a_key_twice_and_two_chains_are_refused_and_a_used_key_is_reported(tmp_path):
    (one,), (other,) = (new_testnet(tmp_path / name, *FACTORY, validators=1) for name in "ab")
    for second, reason in ((one, "the name or the key"), (other, "different geneses")):
        assert reason in str(bftkit("config", "deploy", tmp_path / "out", one.path, second.path, code=2))
    assert not (tmp_path / "out").exists()
    add_data(one)
    assert "could sign twice" in bftkit("config", "deploy", tmp_path / "out", one.path)["warnings"][0]


def test_the_script_names_the_existing_secrets_of_a_home_with_any_path(tmp_path):
    (home,) = new_testnet(tmp_path / "it's $here", *CLASS, validators=1)
    bftkit("config", "deploy", tmp_path / "out", home.path)
    script = 'kubectl() { printf "%s\\n" "$@"; }; . "$0"'
    words = subprocess.check_output(["sh", "-c", script, tmp_path / "out/kubernetes/create-secrets.sh", "-n=x"])
    files = [f"--from-file={name}={home.path / name}" for name in ("node.key", "call.key", "tokens.json")]
    assert words.decode().splitlines() == ["create", "secret", "generic", "bftkit-n0", *files, "-n=x"]


def add_data(home: Home, directory: str = "chain") -> None:
    (home.data_dir / directory).mkdir(parents=True)
    (home.data_dir / directory / "blocks.db").touch()


def test_a_node_without_data_starts_only_once_for_each_permission():
    with TemporaryDirectory() as directory:
        home = Home(directory)
        add_data(home, "unfinished-restore/chain")
        assert "has no data" in (pod.obstacle(home, home.path) or "")
        (home.path / pod.FIRST_START_FILE).touch()
        assert pod.obstacle(home, home.path) is None
        add_data(home)
        assert pod.obstacle(home, home.path) is None
        shutil.rmtree(home.data_dir)
        assert "has no data" in (pod.obstacle(home, home.path) or "")


def test_a_node_waits_for_a_restore_and_while_it_is_paused():
    with TemporaryDirectory() as directory:
        add_data(home := Home(directory))
        with home.claim():
            assert "restore" in (pod.obstacle(home, home.path) or "")
        (home.path / pod.PAUSED_FILE).touch()
        assert "paused" in (pod.obstacle(home, home.path) or "")


def test_a_rotated_key_and_a_restarted_genesis_survive_the_next_start(tmp_path, capsys):
    for name in ("config/node.toml", "config/genesis.toml", "config/public.toml", "secret/node.key", "secret/a__b"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("# first")
    pod.prepare(home := Home(tmp_path / "home"), tmp_path / "config", tmp_path / "secret")
    assert all(file.is_symlink() for file in (home.key_file, home.config_file, home.path / "a/b"))
    home.key_file.unlink()
    for file in (home.key_file, home.genesis_file):
        file.write_text("# second")
    pod.prepare(home, tmp_path / "config", tmp_path / "secret")
    assert home.key_file.read_text() == home.genesis_file.read_text() == "# second"
    assert "genesis.toml on the volume differs" in capsys.readouterr().err
