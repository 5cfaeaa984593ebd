"""Minimmit's thresholds, for every set of members. Of the power 21, f + 1 is 5, 2f + 1 is 9, and n - f is 17."""

from itertools import combinations

from bftkit.core.chained_block import links_of
from bftkit.core.log import Commit, CommitProof
from bftkit_minimmit.messages import Certified, Nullify, Reached
from bftkit_minimmit.views import MAX_LEAD
from tests.plugins.minimmit.lone import Lone, block, certificate, notarization, vote_for

POWERS = [2, 3, 4, 5, 6, 1]
"""The member under test is the last."""

A = block(1)


def cases():
    """Yield a new member, some of the others, and their power."""
    for size in range(1, 6):
        for others in combinations(range(5), size):
            yield Lone(powers=POWERS), others, sum(POWERS[each] for each in others)


def test_votes_notarize_and_finalize():
    for member, voters, power in cases():
        member.hear(vote_for(A), *voters)
        state = member.engine.state
        assert (state.view == 2, state.finalized_view == 1) == (power >= 9, power >= 17), voters


def test_a_certificate_notarizes_and_finalizes():
    for member, signers, power in cases():
        message = Certified(notarization(A, signers))
        assert (member.spec.check(member.context, 0, message) is None) is (power >= 9), signers
        if power >= 9:
            member.hear(message, 0)
            assert (member.engine.state.finalized_view == 1) is (power >= 17), signers


def test_a_commit_proof_is_valid():
    for member, signers, power in cases():
        commit = Commit(1, A.payload, CommitProof(notarization(A, signers), links_of([A.header()])))
        assert (member.spec.commit_problem(member.context, commit) is None) is (power >= 17), signers


def test_a_member_joins_a_timeout():
    for member, others, power in cases():
        member.hear(Nullify(1), *others)
        assert (bool(member.sent(Nullify)) or member.engine.view == 2) is (power >= 5), others


def test_a_vote_is_contradicted():
    for member, others, power in cases():
        if 0 not in others:  # the leader
            member.see(A)
            for other in others:
                member.hear(vote_for(block(1, f"rival {other}")), other)
            assert bool(member.sent(Nullify)) is (power >= 9), others


def test_a_quorum_has_come_near():
    for member, others, power in cases():
        member.learn(certificate(Nullify(MAX_LEAD), (2, 3)))
        member.hear(Reached(1), *others)
        assert (member.engine.leader is not None) is (power + 1 >= 17), others
