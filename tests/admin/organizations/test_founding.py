"""Founding a cluster from public files, which may be hostile."""

import json
import shutil
import tomllib
from hashlib import sha256

import pytest
from msgspec.structs import replace

from bftkit import Replicated, Table, command
from bftkit.admin.certificates import renew
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.observers import new_observer
from bftkit.admin.organizations import founding
from bftkit.admin.organizations.public_file import MAX_PUBLIC_BYTES, read_public_file, write_public_file
from bftkit.admin.testnet import NewCluster, OwnKeys, write_testnet
from bftkit.cli.main import FINE, run
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import Genesis
from bftkit.errors import ConfigurationError
from bftkit.host.config.chain_file import write_chain
from bftkit.host.network.credentials import create_authority
from bftkit.protocol.wire.auth import SigningKey
from tests.admin.organizations.parties import NAMES, assemble, contents, found, publish


def hostile_file(root, member="evil-1", address="evil.example:1", operators=1, **changes):
    """Write a file that its author has signed correctly with all of its own keys."""
    keys = OwnKeys(
        create_authority("trade", "evil"),
        [SigningKey.generate() for _ in range(operators)],
        {member: SigningKey.generate()},
    )
    organization = replace(keys.published({member: address}), **changes)
    write_public_file(root / "evil.json", organization, [keys.authority.key, *keys.operators, keys.members[member]])
    return root / "evil.json"


def test_the_order_of_files_and_arguments_does_not_change_the_genesis(tmp_path):
    files, arguments = publish(tmp_path), [("a", 1), ("b", 2)]
    for name, step in (("one", 1), ("two", -1)):
        cluster = NewCluster(application="absent:App", genesis_arguments=dict(arguments[::step]))
        founded = founding.assemble_genesis(files[::step], tmp_path / name, cluster)
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()
    assert founded.config.operators.threshold == 3


def test_each_directory_is_complete_and_has_only_its_own_keys(tmp_path):
    config = found(tmp_path).config
    assert run(["config", "check", *(str(tmp_path / name) for name in NAMES)]) == FINE
    assert {each.name for each in renew(tmp_path / "bolt")} == {"bolt-1", "client", "operator"}
    holders = {path.relative_to(tmp_path).parts[1] for path in tmp_path.glob("bolt/**/*.key")}
    assert holders == {"authority", "operator", "client", "bolt-1"}
    assert ClusterDirectory(tmp_path / "bolt").new_member(config, "next", "next.example:1").authority == "bolt"


@pytest.mark.parametrize(("founders", "expected"), [(4, "all"), (1, "all"), (0, 0)])
def test_members_and_observers_of_organizations_keep_all_blocks(tmp_path, founders, expected):
    own, genesis = tmp_path / "acme", tmp_path / "genesis.toml"
    if founders:
        founded = founding.assemble_genesis(publish(tmp_path, NAMES[:founders]), genesis, NewCluster(engine="raft"))
        founding.join_cluster(own, genesis, founded.fingerprint)
    else:
        write_testnet(own, NewCluster(engine="raft", replicas=1, base_port=0))
    new_observer(own / "o1", own, ["127.0.0.1:1"])
    files = [*own.glob("*/bftkit.toml"), own / "o1/observer.toml"]
    assert [tomllib.loads(each.read_text())["history"]["max_bytes"] for each in files] == [expected] * 2


def test_repeating_a_step_changes_nothing(tmp_path):
    fingerprint, before = assemble(tmp_path).fingerprint, contents(tmp_path)
    publish(tmp_path)
    assert contents(tmp_path) == before
    founding.join_cluster(tmp_path / "acme", tmp_path / "genesis.toml", fingerprint)
    with (tmp_path / "acme/acme-1/bftkit.toml").open("a") as file:
        file.write("# edited\n")
    before = contents(tmp_path)
    founding.join_cluster(tmp_path / "acme", tmp_path / "genesis.toml", fingerprint)
    with pytest.raises(ConfigurationError, match="acme-1 has already joined"):
        publish(tmp_path)
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"name": "acme"}, "duplicate organization name acme"),
        ({"member": "acme-1"}, "duplicate member name acme-1"),
        ({"address": "ACME.example.:27101"}, "duplicate address"),
        ({"cluster": "other"}, "cluster mismatch"),
        ({"operators": 2}, "length <= 1"),
        ({"operators": 0}, "length >= 1"),
        ({"name": "acme/x"}, "invalid organization name"),
        ({"name": "\x1b[2J"}, "invalid organization name"),
        ({"member": "../acme"}, "invalid member"),
        ({"member": "authority"}, "reserved"),
        ({"address": ""}, "host:port"),
        ({"address": "a\x1b[2J:1"}, "host:port"),
        ({"address": "0.0.0.0:1"}, "all interfaces"),
    ],
)
def test_a_signed_but_hostile_file_is_refused(tmp_path, changes, message):
    files = [*publish(tmp_path), hostile_file(tmp_path, **changes)]
    before = contents(tmp_path)
    with pytest.raises(ConfigurationError, match=message) as caught:
        founding.assemble_genesis(files, tmp_path / "genesis.toml", NewCluster())
    assert str(caught.value).isprintable()
    assert contents(tmp_path) == before


def test_a_key_cannot_be_claimed_without_its_private_key(tmp_path):
    victim = read_public_file(publish(tmp_path, ["acme"])[0])
    assert read_public_file(hostile_file(tmp_path)).name == "evil"
    for field in ("authority_key", "operator_keys", "members"):
        with pytest.raises(ConfigurationError, match="signature"):
            read_public_file(hostile_file(tmp_path, **{field: getattr(victim, field)}))


def test_an_altered_file_is_refused(tmp_path):
    (file,) = publish(tmp_path, ["acme"])
    text = file.read_text()
    for altered, message in (
        (text.replace('"trade"', '"other"'), "signature"),
        (text.replace("acme.example", "evil.example"), "signature"),
        (json.dumps(json.loads(text) | {"signatures": []}), "expected 3 signatures"),
        (text.replace('"peer_address"', '"leader_share": 9, "peer_address"'), "unknown field"),
        ('{"\\u001b[2J": 1}', "unknown field"),
        (text + " " * MAX_PUBLIC_BYTES, "too large"),
        ("[" * 100_000, "invalid public file"),
    ):
        file.write_text(altered)
        with pytest.raises(ConfigurationError, match=message) as caught:
            read_public_file(file)
        assert str(caught.value).isprintable()


def test_the_fingerprint_covers_the_addresses_of_others(tmp_path):
    fingerprint, genesis = assemble(tmp_path).fingerprint, tmp_path / "genesis.toml"
    genesis.write_text(genesis.read_text().replace("bolt.example", "evil.example"))
    with pytest.raises(ConfigurationError, match="fingerprint mismatch"):
        founding.join_cluster(tmp_path / "acme", genesis, fingerprint)


def test_a_genesis_must_list_exactly_the_published_keys(tmp_path):
    assemble(tmp_path)
    genesis, own = tmp_path / "genesis.toml", read_public_file(tmp_path / "acme/public.json")
    text, foreign, before = genesis.read_text(), SigningKey.generate().public_key.hex(), contents(tmp_path / "acme")
    for old, new, message in (
        *((key, foreign, "does not list the key") for key in own.public_keys()),
        (own.authority_key, f'{own.authority_key}", "{foreign}', "foreign key for the authority"),
        ('authority = "dune"', 'authority = "acme"', "foreign key for dune-1"),
        ("acme.example", "evil.example", "another address"),
        ('"trade"', '"other"', "for the cluster trade"),
        ('"acme"', '"evil"', "does not list it"),
    ):
        genesis.write_text(text.replace(old, new))
        with pytest.raises(ConfigurationError, match=message):
            founding.join_cluster(tmp_path / "acme", genesis, founding.fingerprint_of(genesis.read_bytes()))
        assert contents(tmp_path / "acme") == before


def test_a_directory_joins_only_once_and_only_as_itself(tmp_path):
    fingerprint, other = found(tmp_path).fingerprint, tmp_path / "other.toml"
    second = founding.assemble_genesis([*tmp_path.glob("*/public.json")], other, NewCluster(engine="hotstuff"))
    with pytest.raises(ConfigurationError, match="already joined with another genesis"):
        founding.join_cluster(tmp_path / "acme", other, second.fingerprint)
    shutil.copy(tmp_path / "dune/public.json", tmp_path / "acme")
    with pytest.raises(ConfigurationError, match="not signed by this organization"):
        founding.join_cluster(tmp_path / "acme", tmp_path / "genesis.toml", fingerprint)


class Bank(Replicated):
    accounts: Table[str, int]

    @command
    def deposit(self, name: str) -> None:
        self.accounts[name] += 1


def test_each_organization_verifies_the_initial_state(tmp_path):
    agreed, forged, genesis = tmp_path / "agreed.jsonl", tmp_path / "forged.jsonl", tmp_path / "genesis.toml"
    for file, value in ((agreed, 1), (forged, 9)):
        lines = ({"format": "bftkit export 2"}, {"table": "accounts", "key": "dune", "value": value}, {"end": True})
        file.write_text("".join(json.dumps(line) + "\n" for line in lines))
    fingerprint = assemble(tmp_path, application=f"{__name__}:Bank", initial_state=forged).fingerprint
    founding.join_cluster(tmp_path / "dune", genesis, fingerprint, initial_state=forged)
    assert [*tmp_path.rglob("start.backup")] == [tmp_path / "dune/dune-1/start.backup"]

    # The assembler claims that the forged state came from the agreed export.
    genesis.write_text(
        genesis.read_text().replace(*(sha256(file.read_bytes()).hexdigest() for file in (forged, agreed)))
    )
    fingerprint, before = founding.fingerprint_of(genesis.read_bytes()), contents(tmp_path)
    for file, message in ((None, "pass the same --initial-state"), (agreed, "initial state mismatch")):
        with pytest.raises(ConfigurationError, match=message):
            founding.join_cluster(tmp_path / "acme", genesis, fingerprint, initial_state=file)
    assert contents(tmp_path) == before


def test_a_chain_must_start_from_the_genesis(tmp_path):
    founded, chain = assemble(tmp_path), tmp_path / "chain.json"
    write_chain(chain, Genesis(assemble(tmp_path / "other").config, EMPTY_CHECKPOINT), ())
    with pytest.raises(ConfigurationError, match="genesis that differs"):
        founding.join_cluster(tmp_path / "acme", tmp_path / "genesis.toml", founded.fingerprint, chain=chain)


def test_a_member_on_another_machine_is_not_created_again(tmp_path):
    fingerprint = found(tmp_path).fingerprint
    shutil.rmtree(tmp_path / "acme/acme-1")
    before = contents(tmp_path)
    with pytest.raises(ConfigurationError, match="acme-1 has already joined"):
        publish(tmp_path, ["acme"])
    with pytest.raises(ConfigurationError, match="cluster replace"):
        founding.join_cluster(tmp_path / "acme", tmp_path / "genesis.toml", fingerprint)
    assert contents(tmp_path) == before


@pytest.mark.parametrize("words", ["up", "doctor", "clients add shop --cluster"])
def test_commands_name_the_missing_step_before_an_organization_has_joined(tmp_path, capsys, words):
    publish(tmp_path, ["acme"])
    assert run([*words.split(), str(tmp_path / "acme")]) != FINE
    assert "bftkit org join" in capsys.readouterr().err
