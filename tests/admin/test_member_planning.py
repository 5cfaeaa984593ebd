"""Configurations with other members: what follows from the present one, and which requests are refused."""

from __future__ import annotations

import pytest

from bftkit.admin.cluster_dir import ClusterDirectory, check_addresses
from bftkit.admin.member_changes import with_key, with_learner, with_member, with_member_for, without_member
from bftkit.admin.node_dir import write_node
from bftkit.admin.retirement import retire
from bftkit.admin.testnet import NewCluster, write_testnet
from bftkit.core.membership import Member
from bftkit.errors import ConfigurationError, Rejected
from bftkit.protocol.reconfig.change import Change, change_problem
from tests.client.client_world import make_genesis

GENESIS = make_genesis(4)
CONFIG = GENESIS.config
NEW = Member("n4", b"n" * 32)


def names(config) -> list[str]:
    return [member.name for member in config.members]


def test_each_change_makes_the_next_epoch_and_keeps_all_other_fields():
    assert names(with_member(CONFIG, NEW)) == ["n0", "n1", "n2", "n3", "n4"]
    assert names(without_member(CONFIG, "n2")) == ["n0", "n1", "n3"]
    assert names(with_member_for(CONFIG, "n1", NEW)) == ["n0", "n2", "n3", "n4"]
    rotated = with_key(CONFIG, "n1", b"k" * 32)
    assert [member.public_key for member in rotated.members if member not in CONFIG.members] == [b"k" * 32]
    assert names(rotated) == names(CONFIG)
    assert {with_member(CONFIG, NEW).epoch, rotated.epoch} == {CONFIG.epoch + 1}
    for config in (with_learner(CONFIG, NEW), rotated):
        assert change_problem(GENESIS, Change(config, 1)) is None


def test_unknown_and_duplicate_members_are_refused():
    for refused, reason in (
        (lambda: with_member(CONFIG, CONFIG.members[1]), "n1 is already a member"),
        (lambda: with_member_for(CONFIG, "n1", CONFIG.members[1]), "another name for the replacement"),
        (lambda: without_member(CONFIG, "n9"), "n9 is not a member of epoch 0; the members are n0, n1, n2, n3"),
        (lambda: with_member_for(CONFIG, "n9", NEW), "n9 is not a member"),
        (lambda: with_key(CONFIG, "n9", b"k" * 32), "n9 is not a member"),
    ):
        with pytest.raises(Rejected, match=reason):
            refused()


def test_a_removal_below_the_required_fault_tolerance_is_refused():
    seven = make_genesis(7).config
    assert len(without_member(seven, "n0", 1).members) == 6
    with pytest.raises(Rejected, match=r"at least 7 to tolerate 2 byzantine faults.*only 6"):
        without_member(seven, "n0", 2)


def test_a_member_has_two_addresses_of_its_own():
    check_addresses("n4", "127.0.0.1:7", "127.0.0.1:8", ())
    with pytest.raises(Rejected, match=r"address 127\.0\.0\.1:8\d* is already in use"):
        check_addresses("n4", "127.0.0.1:7", "127.0.0.1:8", ("127.0.0.1:8",))
    with pytest.raises(Rejected, match="must differ"):
        check_addresses("n4", "h:1", "h:1", ())
    with pytest.raises(Rejected, match="host:port"):
        check_addresses("n4", "h", "h:1", ())


@pytest.fixture
def directory(tmp_path) -> ClusterDirectory:
    write_testnet(tmp_path / "net", NewCluster(base_port=0))
    return ClusterDirectory(tmp_path / "net")


def test_a_new_member_has_one_key_however_often_it_is_prepared(directory):
    member = directory.new_member(CONFIG, "n4")
    assert not (directory.where / "n4").exists()
    directory.prepare("n4")
    assert directory.node_dir("n4") is None, "it cannot start before the group knows it"
    again = ClusterDirectory(directory.where)
    assert again.new_member(CONFIG, "n4").public_key == member.public_key
    again.prepare("n4")
    joined = with_member(CONFIG, member)
    assert again.new_member(joined, "n4") == member, "what was cut short is completed"


def test_a_learner_with_a_directory_keeps_its_addresses(directory):
    learning = with_learner(CONFIG, directory.new_member(CONFIG, "n4", "wrong:1"))
    assert directory.planned["n4"] == ("wrong:1", "wrong:2")
    directory.prepare("n4")
    (directory.where / "n4" / "chain.json").touch()
    write_node(
        directory.where / "n4",
        "n4",
        (directory.where / "genesis.toml").read_text(),
        chain="chain.json",
        address="wrong:1",
    )
    directory.new_member(learning, "n4", "wrong:1")
    with pytest.raises(Rejected, match=r"n4 is configured with peer address wrong:1 .*change `address` in"):
        directory.new_member(learning, "n4", "right:1")
    with pytest.raises(Rejected, match="address wrong:2 is already in use"):
        directory.new_member(learning, "n5", "wrong:2")


def test_a_directory_that_has_run_is_not_given_to_a_new_member(directory):
    with pytest.raises(ConfigurationError, match="belongs to another node"):
        directory.prepare("n1")
    retire(directory.where / "n1")
    (directory.where / "n1" / "data" / "started").touch()
    with pytest.raises(ConfigurationError, match="has run before"):
        directory.prepare("n1")


def test_without_the_authority_a_new_member_needs_a_public_key(directory):
    (directory.where / "authority" / "authority.key").unlink()
    with pytest.raises(ConfigurationError, match="--public-key"):
        directory.prepare("n4")
    member = directory.new_member(CONFIG, "n4", "h:1", "h:2", b"k" * 32)
    assert (member.public_key, directory.has_key_of(member)) == (b"k" * 32, False)
