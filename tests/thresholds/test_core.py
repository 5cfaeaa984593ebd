"""The thresholds of the core, at their boundaries."""

from fractions import Fraction

from bftkit.core import certificate, chained_block
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.core.statement import Statement
from bftkit.core.votes import VoteTally
from tests.plugins.pbft.parts import context_of
from tests.thresholds.boundary import (
    CRASH_POWERS,
    DIGEST,
    GROUP,
    LIGHTEST_QUORUM,
    POWERS,
    Members,
    certificate_of,
    holds,
    needs_correct,
    needs_majority,
    needs_quorum,
    only_if_tolerated,
)

STATEMENT = Statement("vote", 1, 0, DIGEST)


def byzantine() -> Quorum:
    return Quorum.of(FaultModel.BYZANTINE, POWERS)


def tally_of(voters: Members) -> VoteTally:
    tally = VoteTally(GROUP)
    for voter in voters:
        tally.add(voter, STATEMENT, bytes(64))
    return tally


@needs_quorum
def test_a_quorum(members):
    return byzantine().is_quorum(members)


def test_a_supermajority():
    quorum = Quorum.of(FaultModel.CRASH, (1, 1, 4, 3))
    assert quorum.is_supermajority([2, 3])
    assert not quorum.is_supermajority([0, 1, 2]), "exactly two thirds"


@needs_majority
def test_a_majority(members):
    return Quorum.of(FaultModel.CRASH, CRASH_POWERS).is_quorum(members)


@needs_correct
def test_a_set_with_a_correct_member(members):
    return byzantine().includes_correct(members)


@only_if_tolerated
def test_tolerated_byzantine_members(members):
    return byzantine().tolerates(members)


@holds(for_=(1, 2, 3), not_for=(4,))
def test_tolerated_crashes(members):
    return Quorum.of(FaultModel.CRASH, CRASH_POWERS).tolerates(members)


@needs_quorum
def test_the_value_that_a_quorum_has_reached(members):
    return GROUP.reached_by_quorum([int(member in members) for member in range(7)])


@needs_correct
def test_the_value_that_a_correct_member_has_reached(members):
    return GROUP.reached_by_correct([int(member in members) for member in range(7)])


@holds(for_=4, not_for=5)
def test_the_lightest_members_may_be_faulty_together(count):
    return count <= byzantine().max_faulty


@holds(for_=6, not_for=5)
def test_the_lightest_members_need_the_most_signatures(count):
    return count >= byzantine().max_signers


@needs_quorum
def test_a_tally_builds_a_certificate(members):
    return tally_of(members).certificate(DIGEST)


def test_a_tally_leaves_out_only_signatures_that_no_quorum_needs():
    assert tally_of(tuple(range(7))).certificate(DIGEST).signers == LIGHTEST_QUORUM


@needs_correct
def test_a_tally_includes_a_correct_voter(members):
    return tally_of(members).includes_correct(DIGEST)


@needs_quorum
def test_the_signers_of_a_certificate(members):
    return certificate.signers_problem(certificate_of(STATEMENT, members), GROUP) is None


@needs_quorum
def test_a_certificate(members):
    return certificate.certificate_problem(certificate_of(STATEMENT, members), GROUP) is None


@needs_quorum
def test_the_certificate_of_a_block(members):
    return chained_block.quorum_problem(context_of(0, 7, powers=POWERS), certificate_of(STATEMENT, members)) is None


def test_the_correct_members_outweigh_the_faulty_ones():
    quorum = Quorum.of(FaultModel.BYZANTINE, (10, 10, 10, 1))
    assert (quorum.faults, quorum.outweighing) == (10, 21)


def test_the_thresholds_of_a_lower_bound():
    quorum = Quorum.of(FaultModel.BYZANTINE, [1, 2, 3, 4, 10], Fraction(1, 5))
    assert (quorum.faults, quorum.weak, quorum.quorum) == (3, 4, 17)
    assert quorum.requiring(6).max_signers == 3
