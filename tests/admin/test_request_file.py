"""A request that goes from operator to operator: what it says, who has signed, and when it is complete."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from bftkit.admin.request_file import RequestFile, describe_request, merged, read_request
from bftkit.core.epoch import Operators
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.errors import ConfigurationError, Rejected
from bftkit.host.storage.plain_file import write_json
from bftkit.protocol.reconfig.commands import control_claims, control_problem
from bftkit.protocol.wire.auth import SigningKey, verify
from tests.replication.replica.epochs.changes import change_of, governed, next_config

ANN, BOB, EVE = (SigningKey(letter * 32) for letter in (b"a", b"b", b"e"))
THREE = governed(operators=(ANN, BOB, SigningKey(b"c" * 32)))
GENESIS = replace(THREE, config=replace(THREE.config, operators=replace(THREE.config.operators, threshold=2)))
REQUEST = RequestFile(GENESIS, change_of(GENESIS))


def test_a_request_is_complete_once_enough_have_signed():
    assert REQUEST.missing == 2
    half = REQUEST.signed([ANN])
    assert half.signed([ANN]).missing == 1
    with pytest.raises(Rejected, match="not enough signatures: got 1 of 2; collect 1 more from") as refusal:
        half.command()
    assert BOB.public_key.hex()[:16] in refusal.value.reason
    assert ANN.public_key.hex()[:16] not in refusal.value.reason
    command = half.signed([BOB]).command()
    assert control_problem(GENESIS, command) is None
    assert all(verify(*claim) for claim in control_claims(GENESIS, command))


def test_only_operators_can_sign():
    with pytest.raises(Rejected, match="not an operator key"):
        REQUEST.signed([EVE])
    no_operators = replace(GENESIS, config=replace(GENESIS.config, operators=Operators()))
    with pytest.raises(Rejected, match="reconfiguration is disabled"):
        RequestFile(no_operators, change_of(no_operators)).command()


def test_signatures_of_several_copies_are_merged():
    assert merged([REQUEST.signed([ANN]), REQUEST.signed([BOB])]).missing == 0
    other = replace(REQUEST, change=replace(REQUEST.change, expires=7))
    with pytest.raises(Rejected, match="do not request the same"):
        merged([REQUEST, other])


def test_a_written_request_is_read_back(tmp_path):
    path, signed = tmp_path / "change.json", REQUEST.signed([ANN])
    write_json(path, signed)
    assert read_request(path) == signed
    assert list(msgspec.json.decode(path.read_bytes())) == ["genesis", "change", "cancels", "signatures", "format"]


def test_a_signature_is_valid_for_its_request_only(tmp_path):
    """Neither the change nor the past can be exchanged behind a signature."""
    signed, path = REQUEST.signed([ANN]), tmp_path / "change.json"
    others = (
        replace(signed, change=replace(signed.change, at=9)),
        replace(signed, genesis=replace(GENESIS, parent=b"p" * 32)),
    )
    for other in others:
        write_json(path, other)
        with pytest.raises(ConfigurationError, match="is not valid"):
            read_request(path)


@pytest.mark.parametrize(
    ("request_file", "reason"),
    [
        (replace(REQUEST, signatures={EVE.public_key.hex(): bytes(64)}), "is not an operator"),
        (replace(REQUEST, change=replace(REQUEST.change, config=GENESIS.config)), "the change is for epoch 0"),
    ],
)
def test_a_request_that_the_group_would_refuse_is_not_read(request_file, reason, tmp_path):
    write_json(tmp_path / "change.json", request_file)
    with pytest.raises(ConfigurationError, match=reason):
        read_request(tmp_path / "change.json")


def test_files_that_hold_no_request_are_refused(tmp_path):
    with pytest.raises(ConfigurationError, match="cannot read"):
        read_request(tmp_path / "nowhere")
    with pytest.raises(ConfigurationError, match="cannot write"):
        write_json(tmp_path / "nowhere" / "change.json", REQUEST)
    (tmp_path / "junk").write_bytes(b"{}")
    with pytest.raises(ConfigurationError, match="invalid change request"):
        read_request(tmp_path / "junk")


@pytest.mark.parametrize(
    "change",
    [
        replace(REQUEST.change, expires=1 << 80),
        replace(REQUEST.change, not_before_ms=1 << 62),
        replace(REQUEST.change, config=replace(REQUEST.change.config, options=b"\xc1")),
    ],
)
def test_a_request_that_cannot_be_shown_is_refused(change, tmp_path):
    write_json(tmp_path / "change.json", replace(REQUEST, change=change))
    with pytest.raises(ConfigurationError, match=r"change\.json"):
        read_request(tmp_path / "change.json")


def test_every_difference_is_listed():
    old = GENESIS.config.members
    members = (replace(old[0], leader_share=3), *old[1:3], replace(old[3], name="n9"))
    config = next_config(GENESIS, members=members, operators=Operators((ANN.public_key,)))
    change = change_of(GENESIS, config, at=40, allow_missing=True, allow_downgrade=True, not_before_ms=1_000)
    text = "\n".join(describe_request(RequestFile(GENESIS, change)))
    for said in (
        "engine: scripted -> other",
        "n3 leaves",
        f"n9 joins: name n9, public_key {old[3].public_key.hex()}, leader_share 1",
        "n0: name n0",
        "leader_share 3",
        f"keys [{ANN.public_key.hex()}], threshold 1",
        "with height 40",
        "not before 1970-01-01T00:00:01+00:00",
        "lapses with height 1000",
        "may be faulty",
        "need not tolerate Byzantine faults",
    ):
        assert said in text


def test_control_characters_in_names_are_escaped():
    eraser = Member("n9\x1b[1A\x1b[2K\r", b"9" * 32)
    config = next_config(GENESIS, operators=Operators((EVE.public_key,)), learners=(eraser,))
    request = RequestFile(GENESIS, change_of(GENESIS, config))
    assert all(line.isprintable() for line in describe_request(request))


def test_an_option_that_returns_to_its_default_is_listed():
    """It is the engine's default then, which may be another value than before."""
    genesis = replace(GENESIS, config=replace(GENESIS.config, options=canonical({"rules": "two", "timeout_ms": 5})))
    config = replace(genesis.config, epoch=1, options=canonical({"timeout_ms": 7, "window": 9}))
    said = describe_request(RequestFile(genesis, change_of(genesis, config)))
    assert said[1:4] == ["option rules: two -> the engine's default", "option timeout_ms: 5 -> 7", "option window = 9"]


def test_a_change_of_any_configuration_field_is_listed():
    """Every field of a configuration, also a future one, is shown before signing."""
    known = {"epoch"}
    for field in msgspec.structs.fields(type(GENESIS.config)):
        if field.name in known:
            continue
        value = getattr(GENESIS.config, field.name)
        other = {int: 7, str: "x"}.get(type(value))
        if other is None:
            continue
        change = change_of(GENESIS, replace(GENESIS.config, **{field.name: other}))
        assert f"{field.name}: {value} -> {other}" in describe_request(RequestFile(GENESIS, change))


def test_cancellations_of_similar_requests_can_be_told_apart():
    config = REQUEST.change.config
    twin = replace(REQUEST, change=replace(REQUEST.change, config=replace(config, members=config.members[::-1])))
    assert describe_request(replace(REQUEST, cancels=True)) != describe_request(replace(twin, cancels=True))
