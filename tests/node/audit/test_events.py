"""Evidence in audit logs is verified, because an attacker with access to the disk may have written it."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from bftkit.core.batch import make_batch
from bftkit.node.audit.entry import Actor, AuditAction
from bftkit.node.audit.events import batch_invalid, log_followed, member_accused, start_anchor
from bftkit.node.audit.verify import History
from bftkit.protocol.reconfig.change import ChangeRequest, request_statement
from bftkit.protocol.reconfig.commands import ChangeStateMachine, CommitChange, Followed, ProposeChange, ready_statement
from tests.client.status.test_evidence import FORGERIES, SETTINGS, signed as equivocation
from tests.node.audit.audit_logs import entry
from tests.replication.replica.epochs.changes import change_of, governed, request_of, signed
from tests.replication.replica.parts import KEYS, genesis_of

GENESIS = genesis_of()
MEMBER = GENESIS.config.members[0]
ACCUSED = Actor("member", MEMBER.name, MEMBER.public_key.hex())


def accusation_problem(evidence, *, epoch=0, actor=None, **details):
    history, event = History(), member_accused(SETTINGS.genesis.config, evidence)
    history.add_chain(SETTINGS.genesis, ())
    anchor, actors = replace(start_anchor(SETTINGS.genesis), epoch=epoch), (actor,) if actor else event.actors
    written = entry(1, action=event.action, actors=actors, details={**event.details, **details}, anchor=anchor)
    return history.problem(written, "a log")


@pytest.mark.parametrize("forgery", [name for name in FORGERIES if name != "unknown signer"])
def test_an_audit_log_follows_the_same_rule_for_evidence_as_a_status(forgery):
    assert accusation_problem(equivocation(1)) is None
    assert "not valid" in accusation_problem(FORGERIES[forgery])


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"actor": Actor("member", "n9")}, "n9 is not a member of epoch 0"),
        ({"view": 1 << 80}, "cannot be read"),
        ({"kind": ["prepare"]}, "cannot be read"),
        ({"contents": ["aa", 7]}, "cannot be read"),
        ({"contents": ["61" * 32, "61" * 32, "62" * 32]}, "cannot be read"),
        ({"epoch": 1}, "without the keys of epoch 1"),
    ],
)
def test_one_genuine_vote_frames_no_member(changes, problem):
    assert problem in accusation_problem(FORGERIES["a retransmission"], **changes)


def invalid_batch(signer: int = 0, epoch: int = 0):
    body = make_batch(epoch, 0, [b"\xc0"], 1, number=3, signer=(GENESIS.domain(), KEYS[signer].sign))
    return batch_invalid(GENESIS.config, 7, body)


def problem_with(actors, details) -> str | None:
    history = History()
    history.add_chain(GENESIS, ())
    written = entry(1, action=AuditAction.BATCH_INVALID, actors=actors, details=details, anchor=start_anchor(GENESIS))
    return history.problem(written, "a log")


def test_the_entry_of_an_invalid_batch_has_the_signature_of_its_origin():
    event = invalid_batch()
    assert (event.action, event.actors, event.details["height"]) == (AuditAction.BATCH_INVALID, (ACCUSED,), 7)
    assert problem_with(event.actors, event.details) is None


@pytest.mark.parametrize(
    ("actors", "details", "problem"),
    [
        ((), {}, "names no member"),
        ((Actor("member", "n1", KEYS[1].public_key.hex()),), {}, "n1 has not signed"),
        ((ACCUSED,), invalid_batch(signer=1).details, "n0 has not signed"),
        ((ACCUSED,), {"blob": "00" * 32}, "n0 has not signed"),
        ((ACCUSED,), invalid_batch(epoch=1).details, "cannot be read"),
        ((ACCUSED,), {"header": "c1"}, "cannot be read"),
        ((ACCUSED,), {"blob": 7}, "cannot be read"),
    ],
)
def test_a_forged_entry_of_an_invalid_batch_is_rejected(actors, details, problem):
    assert problem in (problem_with(actors, {**invalid_batch().details, **details}) or "")


def test_an_invented_commit_at_the_height_of_an_expiry_is_not_recorded():
    genesis, machine = governed(), ChangeStateMachine()
    real, invented = change_of(genesis), change_of(genesis, allow_missing=True)
    machine.take(1, ProposeChange(0, request_of(genesis, real)))
    before = machine.state
    commit = CommitChange(0, invented, signed(genesis, invented.config, ready_statement(1, invented.digest())))
    machine.take(real.expires, commit)
    event = log_followed(genesis.config, Followed(real.expires, commit, before, machine.state))
    assert event is not None
    assert event.action is AuditAction.CHANGE_EXPIRED


def test_a_displaced_change_is_recorded():
    genesis, machine = governed(), ChangeStateMachine()
    first = change_of(genesis, allow_missing=True)
    votes = signed(genesis, genesis.config, request_statement(first.digest()))
    machine.take(1, ProposeChange(0, ChangeRequest(first, votes)))
    before, command = machine.state, ProposeChange(0, request_of(genesis, change_of(genesis)))
    machine.take(2, command)
    event = log_followed(genesis.config, Followed(2, command, before, machine.state))
    assert event is not None
    assert event.details["displaces"] == first.digest().hex()
