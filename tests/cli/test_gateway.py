"""`bftkit gateway`: what its options become, and its tokens. `tests/outside` runs it as a process."""

import json

import pytest

from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.cli import gateway
from bftkit.cli.main import FINE, USAGE, run
from bftkit.web import GatewaySettings, Tokens


@pytest.fixture
def net(tmp_path, monkeypatch):
    write_testnet(tmp_path / "net", NewCluster(replicas=1, engine="raft", base_port=0))
    monkeypatch.setenv("BFTKIT_CLUSTER", str(tmp_path / "net"))
    return tmp_path / "net"


def test_it_listens_on_loopback_and_elsewhere_needs_tokens_and_warns_without_tls(net, monkeypatch, capsys):
    served = []

    async def serve(cluster, tokens, settings, listen, options):
        served.append((listen, settings, options["tls"]))

    monkeypatch.setattr(gateway, "_serve", serve)
    monkeypatch.setattr(gateway, "OPEN_FILES", 0)
    assert run(["gateway"]) == FINE
    assert capsys.readouterr().err == ""
    assert run(["gateway", "--listen", "db1.example:80", "--rate", "5", "--origin", "https://shop.example"]) == FINE
    assert "plain text" in capsys.readouterr().err
    assert run(["gateway", "--certificate", "chain.pem"]) == USAGE
    public = GatewaySettings(require_token=True, hosts=("db1.example",), origins=("https://shop.example",), rate=5)
    assert served == [
        ("127.0.0.1:8080", GatewaySettings(hosts=("127.0.0.1",)), None),
        ("db1.example:80", public, None),
    ]


def test_a_token_is_shown_once_and_listed_with_its_rights_until_it_is_withdrawn(net, capsys):
    def token(*words):
        assert run(["gateway", "token", *words, "--json"]) == FINE
        return json.loads(capsys.readouterr().out)

    shop, audit = token("add", "shop"), token("add", "audit", "--right", "blocks")
    assert (sorted(shop["rights"]), audit["rights"]) == (["events", "read", "write"], ["blocks"])
    assert Tokens.of_client(net).find(audit.pop("token")).public_key.hex() == audit["caller"] != shop["caller"]
    token("withdraw", "shop")
    assert token("list") == {"tokens": [audit]}
