"""The changes that `bftkit cluster` builds, refuses and shows."""

import pytest
from msgspec.structs import replace

from bftkit import Rejected, SigningKey
from bftkit.apps.replicated import Change, GovernanceStatus, Limits
from bftkit.cli.replicated import changes
from bftkit.ops.identity import Identity


def member(name, seed):
    return Identity.signed(name, "127.0.0.1:1", SigningKey(bytes([seed]) * 32), SigningKey(bytes([100 + seed]) * 32))


ACME, BANK, CITY, DOCK, EAST = map(member, ("acme", "bank", "city", "dock", "east"), range(1, 6), strict=True)
FOUNDERS = ACME, BANK, CITY, DOCK


def call_key(node):
    return bytes.fromhex(node.call_key)


STATUS = GovernanceStatus(
    validators={each.public_key: 2 for each in FOUNDERS},
    accounts={each.name: [call_key(each)] for each in FOUNDERS},
    threshold=3,
    application_governs=False,
    limits=Limits(),
    version=1,
    has_failed_migration=False,
    approvals={},
    pending=None,
    ready={},
    waiting_for=[],
)


def node_without(*silent, **values):
    nodes = [{"key": each.key, "power": 2, "is_heard": each not in silent} for each in FOUNDERS]
    return {"power": 2, "nodes": nodes, "trusts_validators": False, "engine": "pbft", "engine_options": "{}"} | values


def test_a_change_that_the_engine_would_refuse_is_rejected():
    with pytest.raises(Rejected, match=r"minimmit cannot run with these 4 validators.*--engine"):
        changes.require_quorum(Change(engine="minimmit"), STATUS, node_without())


def test_a_replacement_moves_the_power_and_only_the_old_nodes_call_key():
    moved = {DOCK.public_key: 0, EAST.public_key: 2}
    assert changes.replacement(STATUS, DOCK, EAST) == Change(
        validators=moved, accounts={"dock": [], "east": [call_key(EAST)]}
    )
    shared = replace(STATUS, accounts=STATUS.accounts | {"dock": [call_key(DOCK), b"k" * 32]})
    assert changes.replacement(shared, DOCK, EAST, is_local=True).accounts["dock"] == [b"k" * 32]
    assert changes.replacement(STATUS, DOCK, member("dock", 5)).accounts == {"dock": [call_key(EAST)]}
    for old, new in (DOCK, DOCK), (DOCK, ACME), (member("west", 6), EAST):
        with pytest.raises(Rejected, match="a validator"):
            changes.replacement(STATUS, old, new)


def test_a_new_node_cannot_take_over_an_account_by_its_name():
    with pytest.raises(Rejected, match="account with other keys"):
        changes.replacement(STATUS, DOCK, member("acme", 5))


def test_a_replacement_gives_no_organization_a_second_account():
    with_spare_key = replace(STATUS, accounts=STATUS.accounts | {"dock": [call_key(DOCK), b"k" * 32]})
    without_call_key = Identity.signed("dock", "127.0.0.1:1", SigningKey(bytes([4]) * 32))
    for status, old in (with_spare_key, DOCK), (STATUS, without_call_key):
        with pytest.raises(Rejected, match="a further account"):
            changes.replacement(status, old, EAST)
    prepared = replace(STATUS, accounts=STATUS.accounts | {"dock": [call_key(DOCK), call_key(EAST)]})
    assert changes.replacement(prepared, DOCK, EAST).accounts == {"dock": [call_key(EAST)]}


def test_an_operator_is_warned_if_an_account_outlasts_its_node_or_claims_a_new_one():
    assert not changes.surprises(STATUS, [DOCK], [EAST]) + changes.surprises(STATUS, [DOCK], [member("dock", 5)])
    for keys in [call_key(DOCK), b"k" * 32], [b"k" * 32]:
        for joining in [], [EAST]:
            [warning] = changes.surprises(replace(STATUS, accounts=STATUS.accounts | {"dock": keys}), [DOCK], joining)
            assert "no account is removed with dock" in warning
    prepared = replace(STATUS, accounts=STATUS.accounts | {"dock": [call_key(DOCK), call_key(EAST)]})
    assert not changes.surprises(prepared, [DOCK], [EAST])
    claiming = replace(STATUS, accounts=STATUS.accounts | {"acme": [call_key(ACME), call_key(EAST)]})
    for leaving in [], [DOCK]:
        [warning] = changes.surprises(claiming, leaving, [EAST])
        assert "east gets no account" in warning and "acme" in warning


def test_a_change_must_leave_a_quorum_of_validators_that_are_heard():
    without_city = Change(validators={CITY.public_key: 0})
    for change in (without_city, Change(validators={DOCK.public_key: 3})):
        with pytest.raises(Rejected, match=f"no quorum.*{DOCK.key}"):
            changes.require_quorum(change, STATUS, node_without(DOCK))
    changes.require_quorum(without_city, STATUS, node_without())
    changes.require_quorum(without_city, STATUS, node_without(DOCK, trusts_validators=True))
    changes.require_quorum(without_city, STATUS, node_without(DOCK, power=0))
    changes.require_quorum(changes.replacement(STATUS, DOCK, EAST), STATUS, node_without(DOCK))
    with pytest.raises(Rejected, match="invalid"):
        changes.require_quorum(Change(validators=dict.fromkeys(STATUS.validators, 0)), STATUS, node_without())


def test_each_part_of_a_change_is_shown_and_named():
    parts = {
        "validators": {EAST.public_key: 1},
        "accounts": {"acme": [call_key(EAST)]},
        "threshold": 0,
        "application_governs": False,
        "limits": {"max_command_bytes": 1},
        "engine": "raft",
        "engine_options": {"\x1b[1A": "\n\x9b"},
        "version": 2,
        "without": [DOCK.public_key],
    }
    assert tuple(parts) == Change.__struct_fields__
    whole = Change(**parts)
    assert all(map(str.isprintable, lines := changes.described(whole, STATUS, {})))
    for name in parts:
        other = Change(**{key: value for key, value in parts.items() if key != name})
        assert changes.described(other, STATUS, {}) != lines
        assert changes.id_of(other) != changes.id_of(whole)


def test_a_public_file_from_before_a_rotation_is_called_stale():
    stale = Identity.signed("dock", "127.0.0.1:1", SigningKey(bytes([9]) * 32), SigningKey(bytes([104]) * 32))
    with pytest.raises(Rejected, match="is stale"):
        changes.replacement(STATUS, stale, EAST)
    [warning] = changes.surprises(STATUS, [stale], [])  # which would remove the account, and leave the validator
    assert "is stale" in warning
