"""What a log says about epochs: a table of commands at their heights, and where the epoch ends."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import Phase, given, settings, strategies as st

from bftkit.client.reconfigure import cancel, prepare
from bftkit.core.certificate import QuorumCertificate
from bftkit.core.ids import canonical
from bftkit.core.membership import Member
from bftkit.protocol.reconfig.change import Change, cancel_statement
from bftkit.protocol.reconfig.commands import (
    MAX_CLOSED,
    AnyControl,
    CancelChange,
    ChangeState,
    ChangeStateMachine,
    CommitChange,
    ProposeChange,
    control_claims,
    control_problem,
    decode_control,
    encode_control,
    ready_statement,
)
from bftkit.protocol.wire.auth import verify
from tests.decoding import OUT_OF_BOUNDS, decoding_problem
from tests.replication.replica.epochs.changes import OPERATOR, change_of, governed, next_config, request_of, signed
from tests.replication.replica.parts import KEYS

GENESIS = governed()
A, B = change_of(GENESIS), change_of(GENESIS, expires=999)
SHORT = change_of(GENESIS, expires=6)
LATER = change_of(GENESIS, at=9, expires=7)
PAST = change_of(GENESIS, at=3)


def ask(change: Change, epoch: int = 0) -> ProposeChange:
    return ProposeChange(epoch, request_of(GENESIS, change))


def end(change: Change, prepared_at: int, epoch: int = 0) -> CommitChange:
    """The state machine checks no signatures: its caller has verified them."""
    statement = ready_statement(prepared_at, change.digest())
    return CommitChange(epoch, change, QuorumCertificate.of(statement, {}, 4))


def off(change: Change, epoch: int = 0) -> CancelChange:
    digest = change.digest()
    return CancelChange(epoch, digest, QuorumCertificate.of(cancel_statement(digest), {}, 1))


def ends(commands: dict[int, AnyControl], heights: int = 12) -> list[int]:
    """The heights with which an epoch ends."""
    log = ChangeStateMachine()
    return [height for height in range(1, heights + 1) if log.take(height, commands.get(height))]


TABLE: dict[str, tuple[dict[int, AnyControl], list[int]]] = {
    "nothing is asked for": ({}, []),
    "the end alone": ({2: end(A, 1)}, []),
    "asked for, and ended": ({2: ask(A), 5: end(A, 2)}, [5]),
    "the first request wins": ({2: ask(A), 3: ask(B), 4: end(B, 3), 6: end(A, 2)}, [6]),
    "the second one has no effect later either": ({2: ask(A), 3: ask(B), 4: off(A), 5: end(B, 3)}, []),
    "the second one is over permanently": (
        {2: ask(A), 3: ask(B), 4: off(A), 5: ask(B), 6: end(B, 5)},
        [],
    ),
    "the second one, asked for again behind one that lapsed": ({2: ask(SHORT), 3: ask(B), 7: ask(B), 8: end(B, 7)}, []),
    "taken back before it was asked for": ({2: off(A), 3: ask(A), 4: end(A, 3)}, []),
    "taken back while another one was under way": ({2: ask(SHORT), 3: off(B), 7: ask(B), 8: end(B, 7)}, []),
    "asked for twice, it is the same change": ({2: ask(A), 3: ask(A), 4: end(A, 2)}, [4]),
    "taken back": ({2: ask(A), 3: off(A), 4: end(A, 2)}, []),
    "another one is taken back": ({2: ask(A), 3: off(B), 4: end(A, 2)}, [4]),
    "taken back and asked for again": ({2: ask(A), 3: off(A), 4: ask(A), 5: end(A, 4)}, []),
    "taken back, and another one asked for": ({2: ask(A), 3: off(A), 4: ask(B), 5: end(B, 4)}, [5]),
    "ended with the height at which it would lapse": ({2: ask(SHORT), 6: end(SHORT, 2)}, [6]),
    "ended after it has lapsed": ({2: ask(SHORT), 7: end(SHORT, 2)}, []),
    "asked for after it has lapsed": ({6: ask(SHORT), 7: end(SHORT, 6)}, []),
    "lapsed, and another one asked for": ({2: ask(SHORT), 7: ask(A), 8: end(A, 7)}, [8]),
    "lapsed, and asked for again": ({2: ask(SHORT), 7: ask(SHORT), 8: end(SHORT, 7)}, []),
    "the end of an earlier attempt": ({3: ask(A), 5: end(A, 2)}, []),
    "with a height that is ahead": ({2: ask(LATER), 4: end(LATER, 2)}, [9]),
    "nothing else begins behind an end that is ordered": ({2: ask(LATER), 4: end(LATER, 2), 5: ask(A)}, [9]),
    "taken back after its end was ordered": (
        {2: ask(LATER), 4: end(LATER, 2), 5: off(LATER), 6: end(LATER, 2), 7: ask(LATER), 8: end(LATER, 7)},
        [],
    ),
    "then another one has its turn": (
        {2: ask(LATER), 4: end(LATER, 2), 5: off(LATER), 6: ask(A), 7: end(A, 6)},
        [7],
    ),
    "taken back with the last height": ({2: ask(LATER), 4: end(LATER, 2), 9: off(LATER)}, []),
    "taken back behind it": ({2: ask(LATER), 4: end(LATER, 2), 10: off(LATER)}, [9]),
    "a second end moves nothing": ({2: ask(LATER), 4: end(LATER, 2), 9: end(LATER, 2)}, [9]),
    "with a height that has passed": ({2: ask(PAST), 5: end(PAST, 2)}, [5]),
    "a late end": ({2: ask(A), 4: end(A, 2), 5: end(A, 2)}, [4]),
    "a request of another epoch": ({2: ask(A, 1), 4: end(A, 2)}, []),
    "an end of another epoch": ({2: ask(A), 4: end(A, 2, 1)}, []),
    "taken back in another epoch": ({2: ask(A), 3: off(A, 1), 4: end(A, 2)}, [4]),
    "what was asked for before does nothing in the next epoch": (
        {2: ask(A), 4: end(A, 2), 5: ask(B), 6: end(B, 5)},
        [4],
    ),
    "two epochs": ({2: ask(A), 4: end(A, 2), 5: ask(B, 1), 6: end(B, 5, 1)}, [4, 6]),
}


@pytest.mark.parametrize(("commands", "heights"), TABLE.values(), ids=TABLE.keys())
def test_the_log_alone_decides_where_an_epoch_ends(commands, heights):
    assert ends(commands) == heights


def test_nothing_of_an_ended_epoch_is_kept():
    log = ChangeStateMachine()
    for height, command in enumerate([ask(B), off(B), ask(A), end(A, 3)], 1):
        log.take(height, command)
    assert log.state == ChangeState(1, limits=A.config.limits, group=A.config.names())


def test_the_log_alone_decides_which_version_of_the_application_is_in_force():
    upgrade = change_of(GENESIS, next_config(GENESIS, application_version=2), at=5)
    log, versions = ChangeStateMachine(), []
    commands = {2: ask(upgrade), 3: end(upgrade, 2), 7: ask(upgrade), 8: off(upgrade, 1)}
    for height in range(1, 9):
        versions.append(log.state.application_version)  # each height is executed before its command takes effect
        log.take(height, commands.get(height))
    assert versions == [1, 1, 1, 1, 1, 2, 2, 2]


def test_a_change_that_has_just_lapsed_counts_as_over():
    log = ChangeStateMachine()
    for height, command in enumerate([ask(SHORT), None, None, None, None, None], 1):
        log.take(height, command)
    assert log.state == ChangeState(over=((SHORT.digest(), SHORT.expires),))


def test_the_number_of_changes_kept_as_over_is_bounded():
    log = ChangeStateMachine()
    for number in range(MAX_CLOSED + 5):
        change = change_of(GENESIS, expires=10_000 + number)
        log.take(2 * number + 1, ask(change))
        log.take(2 * number + 2, off(change))
    assert log.open is None
    assert len(log.state.over) == MAX_CLOSED


@settings(max_examples=10, deadline=None, phases=[Phase.generate])
@given(st.lists(st.sampled_from([(off,), (ask, off), (off, ask)]), min_size=MAX_CLOSED + 1, max_size=2 * MAX_CLOSED))
def test_no_cancelled_change_returns_however_many_were_cancelled(histories):
    log, changes = ChangeStateMachine(), [msgspec.structs.replace(A, at=1 + at) for at in range(len(histories))]
    for height, (change, history) in enumerate(zip(changes, histories, strict=True), 1):
        for command in history:
            log.take(height, command(change))
    log.restart(msgspec.msgpack.decode(canonical(log.state), type=ChangeState))
    for change in (*changes, B):
        log.take(500, ask(change))
    assert log.open is not None
    assert log.open.change == B


def test_a_change_that_is_ruled_out_repeatedly_is_kept_once():
    """Any member can repeat what operators have signed: that must not drive out what else is over."""
    log = ChangeStateMachine()
    for height, command in enumerate(
        [ask(A), off(A), ask(change_of(GENESIS, at=500)), *(MAX_CLOSED * [ask(B), off(B), off(A)])], 1
    ):
        log.take(height, command)
    assert [digest for digest, _ in log.state.over] == [A.digest(), B.digest()]


COMMANDS: list[AnyControl | None] = [None, None]
for _change in (A, B, SHORT, LATER):
    COMMANDS += [ask(_change), off(_change), ask(_change, 1), *(end(_change, height) for height in range(1, 7))]


@given(st.lists(st.sampled_from(COMMANDS), max_size=20), st.integers(0, 20))
def test_a_replica_that_continues_from_a_state_finds_the_same_ends(commands, joined):
    """The replica and the executor follow the log apart; after a restart one of them begins in its middle."""
    first, second = ChangeStateMachine(), ChangeStateMachine()
    for height, command in enumerate(commands, 1):
        if height == joined:
            second = ChangeStateMachine(msgspec.msgpack.decode(canonical(first.state), type=ChangeState))
        elif height < joined:
            first.take(height, command)
            continue
        assert first.take(height, command) == second.take(height, command)
        assert first.state == second.state


# --- In a batch ------------------------------------------------------------------------------------------------------


def sealed(change: Change, signers: range = range(4)) -> CommitChange:
    return CommitChange(0, change, signed(GENESIS, change.config, ready_statement(2, change.digest()), signers))


REAL = [prepare(GENESIS, A, [OPERATOR]), sealed(A), cancel(GENESIS, A.digest(), [OPERATOR])]


@pytest.mark.parametrize("command", REAL, ids=lambda command: type(command).__name__)
def test_a_command_is_decoded_from_its_batch_with_valid_signatures(command):
    assert decode_control(b"\x91" + encode_control(command)) == command
    assert decode_control(b"\x92" + 2 * encode_control(command)) is None
    assert control_problem(GENESIS, command) is None
    claims = list(control_claims(GENESIS, command))
    assert claims
    assert all(verify(*claim) for claim in claims)


@pytest.mark.parametrize("blob", [b"", b"\x90", b"\x91\xc0", b"\x91\x91\xa7prepare", b"\x91" * 2_000])
def test_malformed_control_batches_have_no_command(blob):
    assert decode_control(blob) is None


def test_an_epoch_ends_only_when_all_are_ready_unless_some_may_be_missing():
    patient, impatient = sealed(A, range(3)), sealed(change_of(GENESIS, allow_missing=True), range(3))
    assert control_problem(GENESIS, patient) == "the certificate has 3 signatures, but needs 4"
    assert control_problem(GENESIS, impatient) is None


NEW_KEYS = tuple(Member(f"n{index}", KEYS[index + 2].public_key) for index in (2, 3))
REKEYED = next_config(GENESIS, members=(*GENESIS.config.members[:2], *NEW_KEYS))

REFUSED = {
    "too many new keys": (prepare(GENESIS, change_of(GENESIS, REKEYED), [OPERATOR]), "at most 1 may"),
    "ready for another change": (msgspec.structs.replace(sealed(A), change=B), "for a different change"),
    "a member that was no learner": (CommitChange(0, change_of(governed(5)), sealed(A).ready), "join as a learner"),
    "no digest": (msgspec.structs.replace(cancel(GENESIS, A.digest(), [OPERATOR]), change=b"short"), OUT_OF_BOUNDS),
    "taking another one back": (
        msgspec.structs.replace(cancel(GENESIS, A.digest(), [OPERATOR]), change=B.digest()),
        "for a different request",
    ),
    "another request than was signed": (
        ProposeChange(0, msgspec.structs.replace(request_of(GENESIS, A), change=B)),
        "for a different request",
    ),
}


@pytest.mark.parametrize(("command", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_an_invalid_command_is_refused_with_the_reason(command, reason):
    assert reason in str(decoding_problem(command) or control_problem(GENESIS, command))


def test_a_member_that_gets_a_new_key_votes_with_its_old_key_and_only_for_itself():
    first, *others = GENESIS.config.members
    config = next_config(GENESIS, members=(msgspec.structs.replace(first, public_key=KEYS[4].public_key), *others))
    strict, lenient = (sealed(change_of(GENESIS, config, allow_missing=each), range(3)) for each in (False, True))
    assert control_problem(GENESIS, strict) == "2 members are ready, but 3 are required"
    assert control_problem(GENESIS, lenient) is None
    assert all(verify(*claim) for claim in control_claims(GENESIS, lenient))


@given(st.integers(0, 2 * GENESIS.config.limits.max_batch_bytes // 100))
def test_the_end_of_an_epoch_fits_into_a_batch_if_its_change_is_accepted(hundreds):
    change = change_of(GENESIS, next_config(GENESIS, options=bytes(100 * hundreds)))
    fits = len(encode_control(sealed(change))) < GENESIS.config.limits.max_batch_bytes
    assert fits or "max_batch_bytes" in str(control_problem(GENESIS, ask(change)))
