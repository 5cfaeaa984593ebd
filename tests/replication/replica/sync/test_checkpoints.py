"""Checkpoint votes, and what becomes stable (Castro & Liskov, OSDI'99 §4.3)."""

from __future__ import annotations

from itertools import permutations, product

import msgspec
import pytest

from bftkit.core.checkpoint import Checkpoint, CheckpointCertificate
from bftkit.core.outputs import ReportEquivocation
from bftkit.replication.replica.messages import CheckpointVote
from bftkit.replication.replica.sync.checkpoints import Checkpoints
from tests.replication.replica.parts import certified, checkpoint_at, genesis_of, settings_of


def fresh(members: int = 4) -> Checkpoints:
    return Checkpoints(settings_of(members=members), CheckpointCertificate(genesis_of(members).start, None))


def vote(signer: int, position: int = 4, root: bytes = b"r" * 32) -> CheckpointVote:
    return CheckpointVote(checkpoint_at(position, 9, root), bytes([signer]) * 64)


def test_a_quorum_of_equal_votes_makes_a_certificate_in_any_order():
    for order in permutations(range(4)):
        checkpoints = fresh()
        made = [checkpoints.on_vote(signer, vote(signer))[0] for signer in order]
        certificate = made[2]
        assert [made[0], made[1]] == [None, None]
        assert certificate is not None
        assert certificate.checkpoint == vote(0).checkpoint
        assert certificate.matches_checkpoint()
        assert certificate.certificate is not None
        assert set(certificate.certificate.signers) == set(order[:3])


def test_votes_for_different_states_are_counted_apart():
    checkpoints = fresh()
    answers = [
        checkpoints.on_vote(0, vote(0)),
        checkpoints.on_vote(1, vote(1)),
        checkpoints.on_vote(2, vote(2, root=b"x" * 32)),
    ]
    assert [certificate for certificate, _ in answers] == [None, None, None]
    assert checkpoints.on_vote(3, vote(3))[0] is not None


def test_every_field_of_a_checkpoint_matters():
    base = vote(0).checkpoint
    for field in ("height", "log_root", "state_root", "sessions_root"):
        other = msgspec.structs.replace(base, **{field: 8 if field == "height" else b"x" * 32})
        checkpoints = fresh()
        checkpoints.on_vote(0, vote(0))
        checkpoints.on_vote(1, vote(1))
        assert checkpoints.on_vote(2, CheckpointVote(other, bytes(64))) == (None, None), field


def test_the_same_vote_twice_counts_once():
    checkpoints = fresh()
    for _ in range(3):
        assert checkpoints.on_vote(1, vote(1)) == (None, None)
    assert checkpoints.on_vote(2, vote(2)) == (None, None)


def test_a_certificate_is_made_once():
    checkpoints = fresh()
    for signer in range(3):
        checkpoints.on_vote(signer, vote(signer))
    assert checkpoints.on_vote(2, vote(2)) == (None, None)


def test_two_votes_of_one_member_are_evidence_and_only_the_first_counts():
    checkpoints = fresh()
    checkpoints.on_vote(1, vote(1))
    certificate, accusation = checkpoints.on_vote(1, vote(1, root=b"x" * 32))
    assert certificate is None
    assert isinstance(accusation, ReportEquivocation)
    assert accusation.evidence.proves_equivocation
    checkpoints.on_vote(2, vote(2, root=b"x" * 32))
    assert checkpoints.on_vote(3, vote(3, root=b"x" * 32)) == (None, None)


def test_votes_beyond_the_window_or_below_the_stable_checkpoint_are_ignored():
    checkpoints = fresh()
    for signer in range(3):
        assert checkpoints.on_vote(signer, vote(signer, position=36)) == (None, None)
    assert checkpoints.on_vote(3, vote(3, position=36)) == (None, None)
    for signer in range(2):
        checkpoints.on_vote(signer, vote(signer, position=32))
    assert checkpoints.on_vote(2, vote(2, position=32))[0] is not None
    checkpoints.mark_stable(certified(checkpoint_at(4)))
    for signer in range(4):
        assert checkpoints.on_vote(signer, vote(signer, position=4)) == (None, None)
    assert checkpoints.on_vote(0, vote(0, position=36)) == (None, None)
    assert checkpoints.on_vote(1, vote(1, position=36)) == (None, None)
    assert checkpoints.on_vote(2, vote(2, position=36))[0] is not None


def test_own_votes_are_repeated_until_they_are_stable():
    checkpoints = fresh()
    for position in (4, 8):
        checkpoints.store_own_vote(vote(0, position))
    assert checkpoints.unstable_votes() == (vote(0, 4), vote(0, 8))
    checkpoints.mark_stable(certified(checkpoint_at(4)))
    assert checkpoints.unstable_votes() == (vote(0, 8),)
    assert checkpoints.own_checkpoint(8) == vote(0, 8).checkpoint
    checkpoints.mark_stable(certified(checkpoint_at(12)))
    assert checkpoints.own_checkpoint(8) is None


def test_the_oldest_and_the_newest_certificate_ahead_are_remembered_until_they_are_reached():
    checkpoints = fresh()
    four, eight, twelve, sixteen = (certified(checkpoint_at(position)) for position in (4, 8, 12, 16))
    for certificate in (eight, eight):
        checkpoints.note_ahead(certificate)
    assert checkpoints.ahead == (eight,)
    for certificate in (sixteen, four, twelve):
        checkpoints.note_ahead(certificate)
    assert checkpoints.ahead == (four, sixteen)
    checkpoints.mark_stable(eight)
    assert checkpoints.ahead == (sixteen,)
    checkpoints.mark_stable(sixteen)
    assert checkpoints.ahead == ()


def test_the_members_whose_votes_are_missing_are_reported():
    checkpoints = fresh()
    assert checkpoints.waiting_on() is None
    checkpoints.store_own_vote(vote(0))
    assert checkpoints.waiting_on() == (4, (0, 1, 2, 3))
    checkpoints.on_vote(0, vote(0))
    checkpoints.on_vote(2, vote(2, root=b"x" * 32))
    assert checkpoints.waiting_on() == (4, (1, 2, 3))
    checkpoints.mark_stable(certified(checkpoint_at(4)))
    assert checkpoints.waiting_on() is None


@pytest.mark.full
@pytest.mark.parametrize("members", range(1, 8))
def test_votes_prove_different_states_only_where_correct_members_differ(members):
    quorum = settings_of(members=members).membership.quorum
    for states in product(b"ab-", repeat=members):  # "-" has not voted
        checkpoints = fresh(members)
        stable = False
        for signer, state in enumerate(states):
            if state != ord("-"):
                certificate, _ = checkpoints.on_vote(signer, vote(signer, root=bytes([state]) * 32))
                stable |= certificate is not None
        others = min(states.count(b"a"[0]), states.count(b"b"[0]))
        if stable or others <= quorum.faults:
            assert checkpoints.may_become_stable(4), states
        elif ord("-") not in states:
            assert not checkpoints.may_become_stable(4), states


def test_an_earlier_checkpoint_does_not_end_a_divergence():
    checkpoints = fresh()
    for signer, state in enumerate((b"a", b"b", b"c")):
        checkpoints.on_vote(signer, vote(signer, 8, state * 32))
    checkpoints.divergence = "the states differ"
    checkpoints.mark_stable(certified(checkpoint_at(4)))
    assert checkpoints.divergence
    checkpoints.mark_stable(certified(checkpoint_at(12)))
    assert not checkpoints.divergence


def test_the_threshold_is_that_of_the_membership():
    for members, quorum in ((4, 3), (5, 4), (6, 4), (7, 5)):
        checkpoints = fresh(members)
        made = [checkpoints.on_vote(signer, vote(signer))[0] for signer in range(members)]
        assert next(index for index, each in enumerate(made) if each is not None) == quorum - 1


def test_checkpoints_differ_by_position():
    assert Checkpoint(4, 1, *[b"r" * 32] * 3).statement() != Checkpoint(8, 1, *[b"r" * 32] * 3).statement()
