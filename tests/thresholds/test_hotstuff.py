"""The thresholds of HotStuff, at their boundaries. Member 0 is under test, and leads round 1."""

from collections.abc import Iterable
from typing import Any

from bftkit.core.block import VOTE_KIND
from bftkit.core.inputs import MembersAway
from bftkit.core.statement import Statement
from bftkit_hotstuff import engine, leader_reputation
from bftkit_hotstuff.messages import (
    GENESIS_QC,
    Certificates,
    LeaderRecord,
    Timeout,
    TimeoutCertificate,
    TimeoutVote,
    Vote,
)
from bftkit_hotstuff.slow_leaders import BUDGET_DIVISOR, PENALTY_FACTOR, UNEQUAL_ROTATIONS, SlowLeaderTracker
from tests.plugins.hotstuff.lone import Lone, sent
from tests.thresholds.boundary import (
    DIGEST,
    FAULTY,
    GROUP,
    LIGHTEST_QUORUM,
    POWERS,
    certificate_of,
    holds,
    needs_correct,
    needs_quorum,
    only_if_tolerated,
)

TIMEOUT = Timeout(1, GENESIS_QC, None)
TIMEOUT_MS = 1000
PENALTY_MS = PENALTY_FACTOR * len(FAULTY) * TIMEOUT_MS


def replica() -> Lone:
    return Lone(0, 7, powers=POWERS)


def after(message: Any, senders: Iterable[int]) -> Lone:
    lone = replica()
    for sender in senders:
        lone.hear(sender, message)
    return lone


def is_valid(message: Any) -> bool:
    return engine.SPEC.check(replica().context, 1, message) is None


def new_tracker() -> SlowLeaderTracker:
    return SlowLeaderTracker(0, GROUP, TIMEOUT_MS)


# --- Votes and timeouts -----------------------------------------------------------------------------------------------


@needs_quorum
def test_votes_form_a_qc(members):
    return after(Vote(1, DIGEST), members).state.round == 2


@needs_correct
def test_votes_reveal_a_missing_block(members):
    return DIGEST in after(Vote(1, DIGEST), members).state.wanted


@needs_correct
def test_a_replica_joins_a_timeout(members):
    return sent(after(TIMEOUT, members).outputs, Timeout)


@needs_quorum
def test_timeouts_form_a_tc(members):
    return after(TIMEOUT, members[1:]).state.round == 2


def test_a_tc_holds_enough_light_members():
    assert is_valid(Certificates(GENESIS_QC, after(TIMEOUT, LIGHTEST_QUORUM[1:]).state.tc))


@needs_quorum
def test_a_replica_stays_in_a_round_whose_voters_can_form_a_qc(members):
    away = tuple(GROUP.others((*members, 4)))
    return not sent(after(TIMEOUT, [4]).step(MembersAway(0, away, away)), Timeout)


@needs_quorum
def test_a_qc_is_valid(members):
    return is_valid(Certificates(certificate_of(Statement(VOTE_KIND, 1, 0, DIGEST), members), None))


@needs_quorum
def test_a_tc_is_valid(members):
    votes = tuple(TimeoutVote(member, 0, bytes(64)) for member in members)
    return is_valid(Certificates(GENESIS_QC, TimeoutCertificate(1, votes, GENESIS_QC)))


# --- Leaders ----------------------------------------------------------------------------------------------------------


@only_if_tolerated
def test_the_latest_authors_are_not_elected(members):
    authors = [5] * (7 - len(members)) + list(members)
    history = [LeaderRecord(height, author, b"\x7f") for height, author in enumerate(authors, 1)]
    state = replica().state
    return {leader_reputation._choose(state, history, number) for number in range(10, 60)}.isdisjoint(members)


def is_skipped(leader: int, round_number: int, failures: int) -> bool:
    """Return whether a leader is skipped, if member 5 is slow and member 6 is the slowest."""
    state = replica().state
    state.slow_leaders.on_costly(5, 0)
    state.slow_leaders.on_costly(6, 1)
    state.round, state.failures = round_number, failures
    return engine._should_skip(state, leader)


@holds(for_=1, not_for=2)
def test_any_slow_leader_is_skipped_while_faulty_leaders_explain_the_failures(failures):
    return is_skipped(5, 3, failures)  # the leaders of rounds 2 and 1 have the powers 4 and 1


@holds(for_=UNEQUAL_ROTATIONS * len(POWERS) - 1, not_for=UNEQUAL_ROTATIONS * len(POWERS))
def test_the_slowest_leader_is_skipped_until_several_rotations_have_failed(failures):
    return is_skipped(6, 100, failures)


@only_if_tolerated
def test_slow_leaders_count_as_the_slowest(members):
    tracker = new_tracker()
    for member in members:
        tracker.on_costly(member, 0)
    return set(members) <= set(tracker.slowest())


@only_if_tolerated
def test_a_leader_is_found_slow_without_measurements_of_some_members(members):
    tracker = new_tracker()
    for now, leader in enumerate(2 * GROUP.others(members)):
        tracker.on_proposal(leader, now)
    tracker.on_proposal(5, 500)
    return tracker.is_skipped(5, 500)


@holds(for_=PENALTY_MS - 1, not_for=PENALTY_MS)
def test_a_penalty_grows_with_the_number_of_members_that_may_be_faulty(now):
    tracker = new_tracker()
    tracker.on_timeout(1, TIMEOUT_MS, 0)
    return tracker.is_skipped(1, TIMEOUT_MS + now)


@holds(for_=PENALTY_FACTOR * TIMEOUT_MS - 1, not_for=PENALTY_FACTOR * TIMEOUT_MS)
def test_light_members_do_not_prolong_the_penalty_of_a_heavy_one(now):
    tracker = new_tracker()
    tracker.on_timeout(5, TIMEOUT_MS, 0)
    return tracker.is_skipped(5, TIMEOUT_MS + now)


@holds(for_=TIMEOUT_MS // BUDGET_DIVISOR, not_for=TIMEOUT_MS // BUDGET_DIVISOR + 1)
def test_a_leader_within_its_delay_budget_keeps_the_longer_grace_period(delay):
    tracker = new_tracker()
    now = tracker.grace_ms + delay
    tracker.on_timeout(5, now, 0)
    return tracker.grace_for(5, now, 1) > tracker.grace_ms
