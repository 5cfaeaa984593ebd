"""`bftkit certs renew`."""

import json
import shutil
from pathlib import Path

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli.main import FINE, USAGE, run
from bftkit.host.network.credentials import client_context, read_credentials


@pytest.fixture
def net(tmp_path: Path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    return tmp_path / "net"


def digests(net: Path) -> dict[str, bytes]:
    return {keys.parent.name: read_credentials(keys).digest for keys in net.glob("*/keys")}


def changed(net: Path, before: dict[str, bytes]) -> list[str]:
    return sorted(name for name, digest in digests(net).items() if digest != before[name])


def renew(capsys, *arguments: str) -> list[tuple[str, str, bool]]:
    assert run(["certs", "renew", *arguments, "--json"]) == FINE
    renewed = json.loads(capsys.readouterr().out)["renewed"]
    for one in renewed:
        files = read_credentials(Path(one["directory"]))
        client_context(files, ())
        assert (files.role, files.name) == (one["role"], one["name"])
    return [(one["role"], one["name"], one["in_place"]) for one in renewed]


def test_all_are_renewed_also_a_member_whose_directory_has_left(net, capsys):
    shutil.rmtree(net / "n1")
    before = digests(net)
    for _ in range(2):
        assert renew(capsys)[-3:] == [("node", "n3", True), ("admin", "operator", True), ("node", "n1", False)]
    assert changed(net, before) == ["client", "n0", "n2", "n3"]


def test_names_choose_and_out_changes_no_file_in_use(net, capsys):
    before = digests(net)
    assert renew(capsys, "n0", "--out", "new") == [("node", "n0", False)]
    assert renew(capsys, "shop", "--role", "client") == [("client", "shop", False)]
    assert renew(capsys, "n2") == [("node", "n2", True)]
    assert changed(net, before) == ["n2"]


def test_a_read_only_key_directory_is_left_alone(net, capsys, monkeypatch):
    monkeypatch.setattr("os.access", lambda path, mode, **options: "n1" not in Path(path).parts)  # for root as well
    assert renew(capsys, "n0", "n1") == [("node", "n0", True), ("node", "n1", False)]


def test_the_authority_alone_is_enough(net, capsys):
    (net / "authority").rename("ca")
    shutil.rmtree(net)
    renewed = renew(capsys, "n1", "client", "--authority", "ca", "--out", "new")
    assert renewed == [("node", "n1", False), ("client", "client", False)]


def test_a_renewal_mends_an_interrupted_one(net, capsys):
    shutil.copy(net / "n0" / "keys" / "certificate.key", net / "n1" / "keys")
    assert renew(capsys, "--cluster", "net/n1", "--authority", "net/authority") == [("node", "n1", True)]


@pytest.mark.full
@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["n0", "n9"], "unknown node or client n9"),
        (["--authority", "other/authority"], "unknown authority"),
        (["--cluster", "net/n0"], "--authority"),
        (["../n0", "--role", "node"], "letters, digits"),
    ],
)
def test_a_mistake_changes_nothing(net, capsys, arguments, problem):
    write_testnet(Path("other"), NewCluster(base_port=0))
    before = digests(net)
    assert run(["certs", "renew", *arguments]) == USAGE
    assert problem in capsys.readouterr().err
    assert not changed(net, before)
