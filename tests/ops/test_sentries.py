"""The commands set up sentries, and never make a hidden validator show its address."""

import json

from bftkit import SigningKey
from bftkit.ops import Home, homes_at
from bftkit.ops.doctor import machine
from bftkit.ops.identity import Identity
from bftkit.ops.peers import read_peers
from bftkit.ops.rotation import prepare
from tests.ops.commands import bftkit
from tests.ops.networks import CLASS, FACTORY
from tests.ops.test_deploy import settings_of

SENTRIES = ("a.example.org:26656", "b.example.org:26656")


def hidden(path) -> Home:
    bftkit("init", path, *FACTORY, *(f"--sentry={each}" for each in SENTRIES))
    return Home(path)


def test_a_testnet_gives_each_validator_its_own_sentries_also_on_kubernetes(tmp_path):
    bftkit("testnet", "new", net := tmp_path / "net", *CLASS, "--validators=2", "--sentries=2")
    n0, n1, s0, s1, s2, s3 = homes_at(net)
    config = n1.config()
    assert (config.listen, config.sentries) == (None, (s2.config().listen, s3.config().listen))
    assert config.seeds == (s0.config().listen, s1.config().listen)
    assert [each.config().sentry_for for each in (s0, s3)] == [(n0.public_key(),), (n1.public_key(),)]
    assert bftkit("config", "check", net) == {"ok": True, "problems": []}
    bftkit("config", "deploy", out := tmp_path / "out", net)
    settings = settings_of(out)["n1"]
    assert settings["sentries"] == ["bftkit-s2:26656", "bftkit-s3:26656"]
    assert not {"listen", "advertise"} & settings.keys()
    nodes = json.loads((out / "kubernetes/nodes.json").read_text())["nodes"]
    assert nodes["s0"]["ward"] == nodes["s1"]["ward"] != nodes["s2"]["ward"]
    assert "no pod can reach" in bftkit("config", "deploy", out, n1.path, code=2)["error"]

    bftkit("config", "allow", s3.path, n1.public_file, "--as-sentry", "--remove")
    [problem] = bftkit("config", "check", net, code=1)["problems"]
    assert (problem["node"], problem["text"]) == (
        "s3",
        f"n1 names it as a sentry, but sentry_for lacks {n1.public_key().hex()}",
    )


def test_founders_may_share_sentries_and_publish_only_those(tmp_path):
    acme, bank = hidden(tmp_path / "acme"), hidden(tmp_path / "bank")
    bftkit("init", city := Home(tmp_path / "city").path, *FACTORY, "--address=city.example.org:26656")
    bftkit("genesis", "new", city, acme.path, bank.path, city)
    config = Home(city).config()
    assert (config.seeds, config.listen) == (SENTRIES, "*:26656")
    assert read_peers(Home(city))[0] == Identity.verified(acme.path)
    assert (prepare(acme).address, prepare(acme).sentries) == ("", SENTRIES)
    acme.public_file.write_text(acme.public_file.read_text().replace("b.example", "c.example"))
    assert "edited or forged" in bftkit("config", "peer", city, acme.public_file, code=2)["error"]


def test_no_edit_lets_a_hidden_node_listen_and_its_doctor_dials_only_its_sentries(tmp_path, monkeypatch):
    home, dialled = hidden(tmp_path / "acme"), []
    bftkit("genesis", "new", home.path, home.public_file)
    bftkit("config", "set", home.path, 'seeds=["192.0.2.1:26656"]')
    assert "remove listen" in bftkit("config", "set", home.path, "listen=127.0.0.1:1", code=2)["error"]
    monkeypatch.setattr(machine, "dial", lambda address: dialled.append(address) or "")
    bftkit("doctor", home.path, code=None)
    assert sorted(dialled) == list(SENTRIES)


def test_init_refuses_what_cannot_be_a_sentry(tmp_path):
    key = SigningKey.generate().public_key.hex()
    for words, problem in (
        (["--sentry=0.0.0.0:1"], "cannot dial"),
        (["--sentry=a.example.org:1", f"--sentry-for={key}"], "accepts no connections"),
        ([f"--sentry-for={'0' * 64}"], "invalid key"),
        ([f"--sentry=a.example.org:{port}" for port in range(1, 10)], "at most 8"),
    ):
        assert problem in bftkit("init", tmp_path / "new", *FACTORY, *words, code=2)["error"]
        assert not (tmp_path / "new").exists()


def test_a_node_that_begins_to_hide_publishes_its_address_no_more_and_rotates_in_two_steps(tmp_path):
    bftkit("init", (home := Home(tmp_path / "acme")).path, *CLASS, "--address=192.0.2.1:26656")
    bftkit("genesis", "new", home.path, home.public_file)
    home.edit(sentries=[SENTRIES[0]], listen=None, advertise=None)
    assert "still has the address" in bftkit("config", "check", home.path)["problems"][0]["text"]
    assert bftkit("keys", "rotate", home.path)["state"] == "prepared"  # it has asked no node to approve
    assert "192.0.2.1" not in (home.path / "next.toml").read_text()
    for sentries in SENTRIES, SENTRIES[1:]:
        bftkit("config", "set", home.path, f"sentries={json.dumps(sentries)}")
        assert (Identity.verified(home.path).address, Identity.verified(home.path).sentries) == ("", sentries)
    bftkit("config", "set", home.path, "listen=192.0.2.2:26656", "--unset=sentries")
    assert Identity.verified(home.path).seeds == ("192.0.2.2:26656",)
