"""`cluster new`: a directory for each machine, and the files that bring it there."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from bftkit.admin.deploy import UNIT_FILE
from bftkit.cli.main import FINE, USAGE, run
from bftkit.host.config.loader import load_node_config
from bftkit.plugins import load_engines

MEMBERS = ["db1=db1.example.org", "db2=192.0.2.7:7000", "db3=[2001:db8::3]", "db4=127.0.0.1:7000"]


def new(directory: Path, members: list[str], *more: str) -> int:
    return run(["cluster", "new", str(directory), *(word for one in members for word in ("--member", one)), *more])


@pytest.fixture
def prod(tmp_path, capsys):
    assert new(tmp_path / "prod", MEMBERS, "--json") == FINE
    assert [list(replica.values()) for replica in json.loads(capsys.readouterr().out)["replicas"]] == [
        ["db1", "db1.example.org:27100", "db1.example.org:27101"],
        ["db2", "192.0.2.7:7000", "192.0.2.7:7001"],
        ["db3", "[2001:db8::3]:27100", "[2001:db8::3]:27101"],
        ["db4", "127.0.0.1:7000", "127.0.0.1:7001"],
    ]
    return tmp_path / "prod"


def test_the_directory_of_a_machine_needs_no_other(prod, tmp_path):
    alone = shutil.move(prod / "db2", tmp_path / "elsewhere")
    shutil.rmtree(prod)
    assert run(["config", "check", str(alone)]) == FINE
    assert load_node_config(alone, load_engines()).genesis.cluster.id == "prod"


def test_no_private_key_is_in_two_directories(prod):
    keys = [path.read_bytes() for path in prod.rglob("*.key")]
    assert len(set(keys)) == len(keys) == 2 * len(MEMBERS) + 5
    assert not list((prod / "container").rglob("*.key"))


def test_nodes_listen_on_all_interfaces_unless_their_address_is_loopback(prod):
    """The address at which a machine is reached may belong to a router or a container's host."""
    listen = [load_node_config(prod / f"db{number}", load_engines()).node.listen for number in (1, 2, 3, 4)]
    assert listen == ["0.0.0.0:27100", "0.0.0.0:7000", "[::]:27100", ""]


def test_the_page_names_each_directory_with_its_machine_and_ports(prod):
    page = (prod / "README.md").read_text(encoding="utf-8")
    assert "| `db2` | 192.0.2.7 | 7000 | 7001 |" in page
    for name in re.findall(r"^\| `([\w.]+)` \|", page, re.MULTILINE):
        assert (prod / name).exists()


@pytest.mark.parametrize(
    ("last", "problem"),
    [
        ("db4", "NAME=HOST[:PORT]"),
        ("db4=", "NAME=HOST[:PORT]"),
        ("db4=2001:db8::4", "in brackets"),
        ("db4=host:65535", "the next port"),
        ("db4=http://host", "host:port"),
        ("db4=0.0.0.0", "0.0.0.0"),
        ("db1=host", "twice"),
        ("../db4=host", "a name must have"),
        ("client=host", "another directory"),
        ("operator-2=host", "another directory"),
        ("renewed=host", "another directory"),
        ("db4=db1.example.org:27101", "db1.example.org:27101"),
    ],
)
def test_a_wrong_member_is_named_and_nothing_is_written(last, problem, tmp_path, capsys):
    assert new(tmp_path / "prod", [*MEMBERS[:3], last]) == USAGE
    assert problem in capsys.readouterr().err
    assert not (tmp_path / "prod").exists()


def test_too_few_members_are_refused(tmp_path, capsys):
    assert new(tmp_path / "prod", MEMBERS[:3]) == USAGE
    assert "at least 4" in capsys.readouterr().err


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_accepts_the_unit(prod, tmp_path):
    unit = (prod / "db1" / UNIT_FILE).read_text(encoding="utf-8")
    # systemd looks for the program.
    (tmp_path / "bftkit@db1.service").write_text(unit.replace("/opt/bftkit/bin", str(Path(sys.executable).parent)))
    command = ["systemd-analyze", "verify", "--man=no", str(tmp_path / "bftkit@db1.service")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "bftkit@db1.service" not in done.stdout + done.stderr
