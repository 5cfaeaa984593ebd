"""The log collects approvals, and no party below the threshold can cause or block a change."""

import pytest
from msgspec.structs import replace

from bftkit.client.reconfigure import approve, cancel, prepare
from bftkit.client.status.approvals import approved_changes
from bftkit.core.checkpoint import EMPTY_CHECKPOINT
from bftkit.core.epoch import EpochConfig, Genesis, Operators
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.core.quorum import FaultModel
from bftkit.node.audit.entry import AuditAction
from bftkit.node.audit.events import log_events
from bftkit.protocol.reconfig import commands
from bftkit.protocol.reconfig.approvals import MAX_APPROVALS, Approval
from bftkit.protocol.reconfig.change import Change
from bftkit.protocol.reconfig.commands import AnyControl, ChangeStateMachine, ProposeChange
from bftkit.protocol.wire.auth import SigningKey, verify

A, B, C, D = KEYS = [SigningKey.generate() for _ in range(4)]
MEMBERS = tuple(Member(name, key.public_key) for name, key in zip("abcd", KEYS, strict=True))
OPERATORS = Operators(tuple(key.public_key for key in KEYS), 3)
CONFIG = EpochConfig("c", 0, "pbft", "1", FaultModel.BYZANTINE, b"\x80", MEMBERS, operators=OPERATORS)
GENESIS = Genesis(CONFIG, EMPTY_CHECKPOINT)
SWAP = Change(replace(CONFIG, epoch=1, engine="hotstuff"), 1_000)
UPGRADE = Change(replace(CONFIG, epoch=1, application_version=2), 1_000)


def is_valid(command: AnyControl, genesis: Genesis = GENESIS) -> bool:
    claims = commands.control_claims(genesis, command)
    return commands.control_problem(genesis, command) is None and all(verify(*claim) for claim in claims)


def lodge(log: ChangeStateMachine, change: Change | None, *keys: SigningKey) -> Change | None:
    """Order one approval for each key, and return the pending change."""
    for key in keys:
        command = approve(GENESIS, change, key, log.state.approvals)
        assert is_valid(command)
        log.take(1, command)
    return log.open and log.open.change


def test_a_change_opens_when_enough_different_operators_approve_it():
    log = ChangeStateMachine()
    assert lodge(log, SWAP, A, A, A, B) is None
    assert lodge(log, UPGRADE, D) is None
    assert lodge(log, SWAP, C) == SWAP
    assert len(log.state.approvals) == 4


def test_a_replaced_or_withdrawn_approval_cannot_be_replayed():
    for later in (None, UPGRADE):
        for was_ordered in (True, False):
            log, kept = ChangeStateMachine(), approve(GENESIS, SWAP, A, ())
            if was_ordered:
                log.take(1, kept)
            lodge(log, later, A)
            log.take(1, kept)
            assert lodge(log, SWAP, B, C) is None


def test_lodged_signatures_do_not_authorize_a_proposal():
    lodge(log := ChangeStateMachine(), SWAP, A, B, C)
    assert log.open is not None
    request = log.open.request
    assert not is_valid(ProposeChange(0, request))
    relabelled = replace(request.authorization, statement=SWAP.statement())
    assert not is_valid(ProposeChange(0, replace(request, authorization=relabelled)))


def test_a_change_is_pending_exactly_while_enough_operators_approve_it():
    log = ChangeStateMachine()
    assert lodge(log, SWAP, A, B, D) == SWAP
    assert lodge(log, None, D) is None
    assert lodge(log, SWAP, C) == SWAP
    for hostile in (SWAP, None, UPGRADE):
        assert lodge(log, hostile, D) == SWAP


def test_approvals_neither_displace_a_proposal_nor_revive_a_cancelled_change():
    log = ChangeStateMachine()
    log.take(1, prepare(GENESIS, UPGRADE, KEYS))
    assert lodge(log, SWAP, A, B, C) == UPGRADE
    log.take(1, cancel(GENESIS, UPGRADE.digest(), KEYS))
    assert lodge(log, None) == SWAP
    log.take(1, cancel(GENESIS, SWAP.digest(), KEYS))
    assert lodge(log, SWAP, D) is None


def test_a_signed_request_suspends_an_approved_change():
    log, request = ChangeStateMachine(), replace(UPGRADE, expires=5)
    assert lodge(log, SWAP, A, B, D) == SWAP
    log.take(1, prepare(GENESIS, request, [A, B, C]))
    for hostile in (None, SWAP):
        assert lodge(log, hostile, D) == request
    before = log.state
    log.take(5, None)
    assert log.open is not None
    assert (log.open.change, log.open.prepared_at) == (SWAP, 5)
    events = log_events(CONFIG, commands.Followed(5, None, before, log.state))
    assert [each.action for each in events] == [AuditAction.CHANGE_EXPIRED, AuditAction.CHANGE_ORDERED]


def test_a_waiting_change_opens_only_if_it_is_still_wanted():
    for is_cancelled in (False, True):
        log = ChangeStateMachine()
        log.take(1, prepare(GENESIS, UPGRADE, KEYS))
        lodge(log, SWAP, A, B, C)
        withdrawal = approve(GENESIS, None, A, log.state.approvals)
        log.take(2, cancel(GENESIS, SWAP.digest(), KEYS) if is_cancelled else withdrawal)
        log.take(3, cancel(GENESIS, UPGRADE.digest(), KEYS))
        assert log.open is None


def test_no_field_of_an_approval_can_be_altered():
    command = approve(GENESIS, SWAP, A, ())
    for name, value in (
        ("operator", 1),
        ("operator", 4),
        ("number", 2),
        ("change", None),
        ("change", UPGRADE),
        ("threshold", 1),
        ("operators", 1),
        ("change_signature", bytes(64)),
    ):
        assert not is_valid(replace(command, **{name: value})), name
    assert not is_valid(approve(GENESIS, replace(SWAP, config=CONFIG), A, ()))
    assert not is_valid(replace(approve(GENESIS, None, A, ()), epoch=1), replace(GENESIS, config=SWAP.config))


@pytest.mark.parametrize(
    ("extra", "change", "expected"), [(-1, SWAP, True), (0, SWAP, False), (0, None, True), (1, None, False)]
)
def test_an_operator_has_a_bounded_number_of_commands_and_can_withdraw_the_last(extra, change, expected):
    assert is_valid(approve(GENESIS, change, A, (Approval(0, MAX_APPROVALS + extra),))) == expected


@pytest.mark.parametrize(
    ("fields", "conditions", "expected"),
    [
        ({"members": MEMBERS[::-1]}, {}, "hotstuff"),
        ({"operators": replace(OPERATORS, threshold=1)}, {}, "hotstuff and a change of operators or their threshold"),
        (
            {"members": MEMBERS[1:], "learners": MEMBERS[:1]},
            {},
            "hotstuff and a change of members and a change of learners",
        ),
        ({"limits": replace(CONFIG.limits, max_batch_bytes=1 << 22)}, {}, "hotstuff and a change of limits"),
        ({}, {"at": 7, "not_before_ms": 9_000}, "hotstuff at height 7 not before Unix time 9"),
        ({"engine": "x: approved by a\n\x1b"}, {}, "x??approved?by?a??"),
        ({"engine": "pbft", "options": canonical({"a: b": "c\nd"})}, {}, "options a??b=c?d"),
        ({"engine": "pbft", "options": canonical({"a": "b" * 600})}, {}, "options"),
    ],
)
def test_an_operator_cannot_disguise_its_approval_in_the_status(fields, conditions, expected):
    change = replace(SWAP, config=replace(SWAP.config, **fields), **conditions)
    (shown,) = approved_changes(CONFIG, (approve(GENESIS, change, D, ()).approval(),))
    assert shown.what == f"engine {expected}"
