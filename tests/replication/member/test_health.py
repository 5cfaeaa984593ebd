"""What a member tells its clients and its operator about its health."""

import pytest

from bftkit.replication.member.effects import Announce, AnnounceLead, Sampled
from bftkit.replication.member.health import (
    BEHIND_CHECKS,
    CATCHING_UP,
    CHECK_MS,
    HEARS_TOO_FEW,
    IN_STEP_CHECKS,
    STALL_MS,
    CatchingUp,
    QuorumLostReport,
)
from tests.replication.member.parts import Driven, Group, only


def available(engine: str) -> Driven:
    group = Group(engine, 4)
    group.open_session(group.members[0], bytes(16))
    group.wait(2_000)
    assert only(Announce, group.members[0].turn(Sampled())) == [Announce("")]
    return group.members[0]


def checks(driven: Driven, count: int) -> list:
    produced = []
    for _ in range(count):
        driven.now += CHECK_MS
        produced += driven.turn(Sampled())
    return produced


@pytest.mark.parametrize(("ahead", "lags"), [((1,), False), ((1, 2), True)])
def test_a_member_that_lags_tells_its_clients_and_votes_late_but_one_liar_cannot_cause_that(ahead, lags):
    driven = available("hotstuff")
    for peer in ahead:
        driven.replica.peers.expect(peer, 1_000)
    assert only(Announce, checks(driven, BEHIND_CHECKS + 1)) == [Announce(CATCHING_UP)] * lags
    assert driven.member.egress._delays_votes == lags


def test_clients_are_told_of_a_stall_once_and_of_its_end():
    driven = available("pbft")
    produced = driven.turn(Sampled("stalled for 2 s"), Sampled("stalled for 3 s"), Sampled())
    assert only(Announce, produced) == [Announce("stalled for 2 s"), Announce("")]


def test_a_lost_quorum_is_announced_at_once_and_reported_once_if_it_lasts():
    driven = available("pbft")
    for peer in ("n1", "n2"):
        driven.member.link(peer, is_up=False)
    produced = checks(driven, STALL_MS // CHECK_MS)
    assert (only(Announce, produced), only(QuorumLostReport, produced)) == ([Announce(HEARS_TOO_FEW)], [])
    assert len(only(QuorumLostReport, checks(driven, 50))) == 1


@pytest.mark.parametrize(("engine", "says_so"), [("raft", True), ("pbft", True), ("hotstuff", False)])
def test_members_announce_the_leader_unless_leaders_take_turns(engine, says_so):
    group = Group(engine, 4)
    for driven in group.members:
        driven.turn(Sampled(), Sampled())
        leader, own = driven.member.leadership.leader, driven.member.replica.settings.name
        assert leader is not None
        assert driven.of(AnnounceLead) == [AnnounceLead(leader, leader == own)] * says_so


@pytest.mark.parametrize("epoch_is_over", [False, True])
def test_a_leader_without_followers_reports_it_unless_its_epoch_is_over(epoch_is_over):
    leader = Group("raft", 3).leader
    leader.turn(Sampled())
    if epoch_is_over:
        leader.replica.epoch_end.position = leader.replica.commits.position
    reports = only(QuorumLostReport, checks(leader, 30))
    assert leader.replica.engine.status().leader is None
    assert any("stepped down" in report.detail for report in reports) != epoch_is_over


def test_a_replica_that_has_missed_nothing_is_in_step_at_once():
    lag = CatchingUp()
    assert not lag.is_known
    lag.check(7, 7, 7)
    assert (lag.is_known, lag.is_behind) == (True, False)


def test_a_returning_replica_must_follow_a_busy_group_for_a_while():
    lag = CatchingUp()
    lag.check(1_000, 1_000, 100)
    # It has all decisions, but executes them late. Then it is level for a moment only, after each fetch.
    for target in range(1_010, 1_400, 10):
        lag.check(target, target, target if target > 1_200 and target % 30 == 0 else target - 50)
        assert lag.is_behind
    verdicts = []
    for target in range(1_400, 1_400 + 10 * IN_STEP_CHECKS, 10):
        lag.check(target, target - 2, target - 8)
        verdicts.append(lag.is_behind)
    assert verdicts == [True] * (IN_STEP_CHECKS - 1) + [False]


def test_missing_decisions_make_a_replica_lag_again_and_slow_execution_does_not():
    lag = CatchingUp()
    for target in range(100):
        lag.check(target, target, 0)
    assert not lag.is_behind
    for target in range(100, 100 + BEHIND_CHECKS):
        lag.check(target, 99, 0)
    assert not lag.is_behind
    lag.check(200, 99, 0)
    assert lag.is_behind
