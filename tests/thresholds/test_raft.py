"""The thresholds of Raft, at their boundaries. Member 0 is under test."""

from tests.plugins.raft.lone import Lone, commits, entry
from tests.thresholds.boundary import CRASH_POWERS, holds, needs_majority


def leader() -> Lone:
    lone = Lone(0, 5, powers=CRASH_POWERS)
    lone.win(voters=(1, 2, 3, 4))
    return lone


@needs_majority
def test_a_candidate_wins(members):
    lone = Lone(0, 5, powers=CRASH_POWERS)
    lone.fire("election", 2 * lone.state.options.election_timeout_ms)
    for pre in (True, False):
        for voter in members[1:]:
            lone.grant(voter, pre=pre)
    return lone.state.leads


@needs_majority
def test_a_new_leader_keeps_an_entry(members):
    lone = Lone(0, 5, powers=CRASH_POWERS)
    lone.append(0, 0, entry(1))
    lone.win(voters=(1, 2, 3, 4), ends={voter: (0, 0) for voter in range(5) if voter not in members})
    return lone.state.log.holds(1, 1)


@needs_majority
def test_a_leader_commits(members):
    return commits(leader().accept(1, by=members[1:]))


@holds(for_=3, not_for=1)
def test_a_follower_commits(leader):
    return commits(Lone(0, 4, powers=(2, 2, 1, 3), first=leader).append(0, 0, entry(1), leader=leader))


@needs_majority
def test_a_leader_stays_in_office(members):
    lone = leader()
    lone.now += 2 * lone.state.options.election_timeout_ms
    lone.accept(1, by=members[1:])
    lone.fire("heartbeat")
    return lone.state.leads
