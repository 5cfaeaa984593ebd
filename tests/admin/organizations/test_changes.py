"""Admitting and expelling organizations, replacing an authority's key, and the warnings about the result."""

import pytest
from msgspec.structs import replace

from bftkit.admin.certificates import renew
from bftkit.admin.clients import add_client
from bftkit.admin.cluster_dir import ClusterDirectory
from bftkit.admin.member_changes import with_key, with_operators, without_member
from bftkit.admin.organizations import changes
from bftkit.admin.organizations.founding import create_organization
from bftkit.admin.organizations.public_file import read_public_file
from bftkit.admin.organizations.risks import trust_risks
from bftkit.admin.request_file import RequestFile, describe_request
from bftkit.cli.main import FINE, run
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import Genesis
from bftkit.core.quorum import FaultModel
from bftkit.errors import ConfigurationError, Rejected
from bftkit.host.config.revoked_file import add_revoked
from bftkit.host.network.credentials import read_grant
from bftkit.host.storage.plain_file import write_json
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.wire.auth import SigningKey
from tests.admin.organizations.parties import assemble, contents, found, publish


def shown(old, new) -> str:
    """Check that the group accepts a change, and return what its signers see."""
    request = RequestFile(Genesis(old, EMPTY_CHECKPOINT), Change(new, 100))
    assert request.problem() is None
    return "\n".join(describe_request(request))


def test_the_threshold_follows_the_number_of_organizations(tmp_path):
    config, thresholds = assemble(tmp_path).config, []
    for new in map(read_public_file, publish(tmp_path, ["echo", "fern", "gale"])):
        learning = changes.with_organization(config, new)
        assert (learning.operators, learning.members) == (config.operators, config.members)
        voting = changes.with_organization(learning, new)
        text = shown(config, learning) + shown(learning, voting)
        assert all(key in text for key in new.public_keys())
        with pytest.raises(Rejected, match="nothing to add"):
            changes.with_organization(config := voting, new)
        thresholds.append(config.operators.threshold)
    for name in ("acme", "fern", "dune"):
        before, config = config, changes.without_organization(config, name)
        assert f"the organization {name} leaves" in shown(before, config)
        assert (len(config.operators.keys), trust_risks(config)) == (len(config.members), [])
        thresholds.append(config.operators.threshold)
    assert thresholds == [4, 5, 5, 5, 4, 3]


def test_expelling_a_candidate_keeps_the_threshold(tmp_path):
    config = assemble(tmp_path, threshold=4).config
    learning = changes.with_organization(config, read_public_file(publish(tmp_path, ["echo"])[0]))
    assert changes.without_organization(learning, "echo") == replace(config, epoch=2)


def test_a_further_member_brings_no_second_operator(tmp_path):
    config = found(tmp_path).config
    (tmp_path / "dune/operator/signing.key").unlink()
    new = read_public_file(create_organization(tmp_path / "dune", "trade", {"dune-2": "two.example:1"}))
    learning = changes.with_organization(config, new)
    voting = changes.with_organization(learning, new)
    assert voting.operators == config.operators
    assert "warning: dune runs 2 of 5 members" in shown(learning, voting)


def test_a_candidate_cannot_take_what_belongs_to_another(tmp_path):
    config, new = assemble(tmp_path).config, read_public_file(publish(tmp_path, ["echo"])[0])
    for fields, message in (
        ({"name": "acme"}, "organization name acme is taken"),
        ({"members": (replace(new.members[0], name="acme-1"),)}, "member name acme-1 is taken"),
        ({"operator_keys": (config.authorities[3].keys[0].hex(),)}, "already belongs to dune"),
        ({"cluster": "other"}, "cluster mismatch"),
    ):
        with pytest.raises(Rejected, match=message):
            changes.with_organization(config, replace(new, **fields))


def test_a_new_operator_key_needs_an_organization(tmp_path):
    config, key = assemble(tmp_path).config, SigningKey.generate().public_key
    kept = [("", each) for each in config.operators.keys[1:]]
    with pytest.raises(Rejected, match="write NAME=KEY"):
        with_operators(config, [*kept, ("", key)])
    text = shown(config, with_operators(config, [*kept, ("dune", key)]))
    for line in ("acme loses the operator key", f"dune gains the operator key {key.hex()}", "dune can block"):
        assert line in text


def test_warnings_apply_only_to_several_organizations(tmp_path):
    config = assemble(tmp_path).config
    assert trust_risks(config) == []
    for fields, message in (
        ({"fault_model": FaultModel.CRASH}, "does not tolerate Byzantine faults"),
        ({"operators": replace(config.operators, threshold=1)}, "acme can change the group alone"),
        ({"operators": replace(config.operators, threshold=4)}, "acme can block every change"),
    ):
        assert message in trust_risks(replace(config, **fields))[0]
        assert trust_risks(replace(config, **fields, authorities=config.authorities[:1])) == []


def test_the_next_key_issues_certificates_only_once_the_group_lists_it(tmp_path):
    config, acme = found(tmp_path).config, tmp_path / "acme"
    place, certificate = (ClusterDirectory(acme), acme / "authority"), acme / "acme-1/keys/certificate.pem"
    before = contents(acme)
    changes.adding_next_key(*place, is_dry_run=True)(config)
    assert contents(acme) == before
    both = changes.adding_next_key(*place)(config)
    assert changes.adding_next_key(*place)(config) == both
    old, new = both.authorities[0].keys
    renew(acme, epochs=[config])
    assert read_grant(certificate).issuer == old
    with pytest.raises(ConfigurationError, match="issued no certificates yet"):
        changes.dropping_old_key(*place)
    (acme / "authority/authority.key").unlink()
    renew(acme, ["operator"], epochs=[both])
    with pytest.raises(ConfigurationError, match="acme-1 still depend on the old key"):
        changes.dropping_old_key(*place)
    with pytest.raises(Rejected, match="already has two keys"):
        changes.adding_next_key(*place)(both)
    renew(acme, epochs=[both])
    assert read_grant(certificate).issuer == new
    assert changes.dropping_old_key(*place)(both).authorities[0].keys == (new,)


def test_another_organization_cannot_block_an_address(tmp_path):
    config, claimed = found(tmp_path).config, ("two.example:1", "two.example:2")
    directory = ClusterDirectory(tmp_path / "acme")
    directory.new_member(config, "acme-2", claimed[0], others={"dune-1": claimed})
    assert directory.planned["acme-2"] == claimed
    with pytest.raises(Rejected, match="already in use"):
        directory.new_member(config, "acme-2", claimed[0], others={"acme-1": claimed})


def test_an_organization_signs_first_for_a_new_key_under_its_name(tmp_path):
    def signs(name: str, *options: str) -> bool:
        return run(["engine", "sign", str(file), "--yes", "--cluster", str(tmp_path / name), *options]) == FINE

    config, key, file = found(tmp_path).config, SigningKey.generate().public_key, tmp_path / "request.json"
    acme, *others = config.authorities
    for forged in (
        with_key(config, "acme-1", key),
        with_operators(config, [("acme", key), *(("", each.operators[0]) for each in others)]),
        replace(config, epoch=1, authorities=(replace(acme, keys=(*acme.keys, key)), *others)),
    ):
        write_json(file, RequestFile(Genesis(config, EMPTY_CHECKPOINT), Change(forged, 100)))
        assert signs("dune", "--on-behalf-of", "acme")
        assert [signs(name) for name in ("bolt", "acme", "bolt")] == [False, True, True]


def test_a_renewal_covers_remote_clients_unless_they_are_revoked(tmp_path):
    found(tmp_path)
    acme = tmp_path / "acme"
    for name in ("shop", "thief"):
        add_revoked(acme / "authority", [bytes.fromhex(add_client(acme, name, out=tmp_path / name).certificate)])
    add_client(acme, "shop", out=tmp_path / "second-shop", is_reader=True)
    assert [(each.role, each.name) for each in renew(acme) if not each.in_place] == [("client", "shop")]
    assert read_grant(acme / "renewed/shop/certificate.pem").is_reader


def test_an_old_public_file_cannot_bring_back_a_removed_key(tmp_path):
    config, dune = assemble(tmp_path).config, read_public_file(tmp_path / "dune/public.json")
    changes.require_current_file([config, without_member(config, "acme-1")], dune)
    with pytest.raises(Rejected, match="key of dune-1 was removed"):
        changes.require_current_file([config, without_member(config, "dune-1")], dune)
    others = [("", key) for key in config.operators.keys if key.hex() not in dune.operator_keys]
    with pytest.raises(Rejected, match="operator key was removed"):
        changes.require_current_file([config, with_operators(config, others)], dune)
    with pytest.raises(Rejected, match="key of its authority was removed"):
        changes.require_current_file([config, changes.without_organization(config, "dune")], dune)
