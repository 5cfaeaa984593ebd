"""What operators may ask for, and with whose signatures."""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import replace

from bftkit.core.authority import Authority
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.epoch import Limits, Operators
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.protocol.reconfig.change import (
    authorization_problem,
    cancel_statement,
    change_problem,
)
from bftkit.protocol.reconfig.commands import unready_problem
from bftkit.protocol.wire.auth import SigningKey
from tests.replication.replica.epochs.changes import (
    OPERATOR,
    change_of,
    governed,
    next_config,
    request_of,
)
from tests.replication.replica.parts import KEYS

GENESIS = governed()
MEMBERS = GENESIS.config.members
KEY = OPERATOR.public_key


def test_engine_members_and_shares_can_be_changed():
    heavier = tuple(replace(member, leader_share=2) for member in MEMBERS)
    more = (Member("n4", KEYS[4].public_key),)
    for fields in (
        {},
        {"members": heavier},
        {"learners": more},
        {"operators": Operators((KEY, KEYS[4].public_key), 2)},
    ):
        assert change_problem(GENESIS, change_of(GENESIS, next_config(GENESIS, **fields))) is None


REFUSED = {
    "the same epoch": ({"epoch": 0}, "the next epoch is 1"),
    "an epoch left out": ({"epoch": 2}, "the next epoch is 1"),
    "another cluster": ({"cluster": "another"}, "another cluster"),
    "other limits": ({"limits": Limits(checkpoint_interval=7)}, "checkpoint_interval cannot change"),
    "another application": ({"application": "Bank"}, "the application of a running group cannot be changed"),
    "nothing": ({"engine": "scripted"}, "nothing would change"),
    "no members": ({"members": ()}, "at least one member"),
    "a member twice": ({"members": (*MEMBERS, MEMBERS[0])}, "duplicate member name"),
    "a key that is none": ({"members": (*MEMBERS[:3], Member("n3", b"short"))}, "the minimum is 32"),
    "a name that no node can have": (
        {"learners": (Member("n4\x1b[2K", KEYS[4].public_key),)},
        "a name must have 1 to 63",
    ),
    "an operator twice": ({"operators": Operators((KEY, KEY))}, "listed twice"),
    "an operator without a key": ({"operators": Operators((b"short",))}, "the minimum is 32"),
    "an operator whose signatures bind nothing": ({"operators": Operators((bytes(32),))}, "small order"),
    "more operators than there are": ({"operators": Operators((KEY,), 2)}, "2 operators must agree"),
    "no operator is enough": ({"operators": Operators((KEY,), 0)}, "0 operators must agree"),
    "an upgrade with another key": (
        {"application_version": 2, "members": (*MEMBERS[:3], Member("n3", KEYS[4].public_key))},
        "an upgrade cannot also change the members",
    ),
    "too few members": ({"members": MEMBERS[:3]}, "at least 4"),
    "an engine that tolerates crashes only": ({"fault_model": FaultModel.CRASH}, "allow_downgrade"),
}


@pytest.mark.parametrize(("fields", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_an_invalid_change_is_refused_with_the_reason(fields, reason):
    problem = change_problem(GENESIS, change_of(GENESIS, next_config(GENESIS, **fields)))
    assert problem is not None
    assert reason in problem


def test_the_version_of_the_application_can_only_rise():
    upgraded = replace(GENESIS, config=replace(GENESIS.config, application_version=2))
    for version, reason in ((1, "the group runs version 2 of its application"), (2, None), (3, None)):
        problem = change_problem(upgraded, change_of(upgraded, next_config(upgraded, application_version=version)))
        assert problem is None if reason is None else reason in (problem or "")


def test_the_members_that_are_ready_for_an_upgrade_can_certify_its_handoff():
    replicas = tuple(Member(f"n{index}", SigningKey(bytes([index + 1]) * 32).public_key) for index in range(8))
    sizes, models, allowed = range(1, len(replicas) + 1), list(FaultModel), 0
    for before, after, old_model, new_model, allow_missing in product(sizes, sizes, models, models, (False, True)):
        old = replace(GENESIS.config, members=replicas[:before], learners=replicas[before:], fault_model=old_model)
        genesis = replace(GENESIS, config=old)
        new = next_config(genesis, members=replicas[:after], learners=(), fault_model=new_model, application_version=2)
        change = change_of(genesis, new, allow_missing=allow_missing, allow_downgrade=True)
        if change_problem(genesis, change) is None:
            allowed += 1
            for count in range(after + 1):
                ready = range(after - count, after)  # as few current members as possible
                if unready_problem(old, change, ready) is None:
                    assert sum(index < before for index in ready) >= old.quorum.quorum, (before, after, count)
    assert allowed > 50


@pytest.mark.parametrize("time_ms", [-1, 1 << 48, 1 << 63])
def test_a_time_without_a_date_is_refused(time_ms):
    """Every member tells what it waits for, as a date."""
    assert "not_before_ms must be" in (change_problem(GENESIS, change_of(GENESIS, not_before_ms=time_ms)) or "")


def test_a_group_becomes_crash_tolerant_only_if_the_request_allows_it():
    config = next_config(GENESIS, fault_model=FaultModel.CRASH)
    assert change_problem(GENESIS, change_of(GENESIS, config, allow_downgrade=True)) is None


def test_a_change_that_leaves_no_fault_tolerance_is_refused():
    genesis = governed(3, FaultModel.CRASH)
    config = next_config(genesis, fault_model=FaultModel.BYZANTINE)
    problem = change_problem(genesis, change_of(genesis, config, allow_downgrade=True))
    assert problem == "3 members cannot tolerate a byzantine fault; at least 4 are required"


def test_the_digest_of_a_change_covers_all_fields():
    changes = [change_of(GENESIS), change_of(GENESIS, expires=7), change_of(GENESIS, at=7)]
    changes += [change_of(GENESIS, allow_missing=True), change_of(GENESIS, allow_downgrade=True)]
    assert len({change.digest() for change in changes}) == len(changes)
    assert cancel_statement(changes[0].digest()) != changes[0].statement()


def test_a_request_needs_as_many_signatures_as_the_threshold():
    second = SigningKey(b"p" * 32)
    genesis = governed(operators=(OPERATOR, second))
    change = change_of(genesis)
    both = request_of(genesis, change, (second, OPERATOR)).authorization
    assert authorization_problem(genesis.config, change.statement(), both) is None
    one = request_of(genesis, change, (OPERATOR,)).authorization
    assert (
        authorization_problem(genesis.config, change.statement(), one)
        == "the certificate has 1 signatures, but needs 2"
    )
    problem = authorization_problem(genesis.config, cancel_statement(change.digest()), both)
    assert problem == "the operators' signatures are for a different request"


def test_a_group_without_operators_cannot_be_changed():
    config, statement = governed(operators=()).config, change_of(GENESIS).statement()
    assert "no operators" in str(authorization_problem(config, statement, QuorumCertificate.of(statement, {}, 0)))


def test_a_change_whose_transition_fits_into_no_message_is_refused():
    roomy = replace(
        GENESIS, config=replace(GENESIS.config, limits=replace(GENESIS.config.limits, max_batch_bytes=1 << 19))
    )
    assert change_problem(roomy, change_of(roomy, next_config(roomy, options=bytes(40_000)))) is None
    assert "limit is 49,152" in str(
        change_problem(GENESIS, change_of(GENESIS, next_config(GENESIS, options=bytes(50_000))))
    )


ACME, BOLT = Authority("acme", (b"a" * 32,), (KEY,)), Authority("bolt", (b"b" * 32,))
OWNED = tuple(replace(member, authority="acme") for member in MEMBERS)
SHARED = replace(GENESIS, config=replace(GENESIS.config, members=OWNED, authorities=(ACME, BOLT)))


def problem_with(**fields):
    return change_problem(SHARED, change_of(SHARED, next_config(SHARED, **fields))) or ""


def test_authorities_can_be_removed_and_rekeyed_and_listed_in_any_order():
    assert not problem_with(authorities=(ACME,))
    assert not problem_with(authorities=(replace(ACME, keys=(*ACME.keys, b"c" * 32)), BOLT))
    assert replace(SHARED.config, authorities=(BOLT, ACME)).digest() == SHARED.config.digest()


def test_authorities_are_distinct_and_own_every_replica_and_operator():
    for fields, problem in (
        ({"name": "acme"}, "name is listed twice"),
        ({"name": "acme/shop"}, "a name must have"),
        ({"keys": ACME.keys}, "key is listed twice"),
        ({"keys": (bytes(32),)}, "small order"),
        ({"operators": (KEY,)}, "exactly one authority, not 2"),
        ({"operators": (b"o" * 32,)}, "unknown operator"),
    ):
        assert problem in problem_with(authorities=(ACME, replace(BOLT, **fields)))
    assert "exactly one authority, not 0" in problem_with(authorities=(replace(ACME, operators=()),))
    assert "unknown authority 'acme' for n0" in problem_with(authorities=(BOLT,))
    # The text can become a result, and Python versions disagree about which characters `repr` escapes.
    assert "authority '\\xe4'" in problem_with(learners=(Member("n4", KEYS[4].public_key, authority="\xe4"),))
    assert "unknown authority '' for n4" in problem_with(learners=(Member("n4", KEYS[4].public_key),))


def test_a_change_cannot_turn_off_authorities_or_move_a_key_between_them():
    assert "last authority" in problem_with(authorities=(), members=MEMBERS)
    assert "needs a new key" in problem_with(members=(replace(OWNED[0], authority="bolt"), *OWNED[1:]))
