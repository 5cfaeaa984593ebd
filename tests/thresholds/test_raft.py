"""The thresholds of Raft, at their boundaries. Member 0 is under test."""

from bftkit_raft.messages import RequestVoteReply
from tests.plugins.raft.lone import Lone, commits
from tests.thresholds.boundary import CRASH_POWERS, needs_majority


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
            lone.hear(voter, RequestVoteReply(0 if pre else 1, 1, granted=True, pre=pre))
    return lone.state.leads


@needs_majority
def test_a_leader_commits(members):
    return commits(leader().accept(1, by=members[1:]))


@needs_majority
def test_a_leader_stays_in_office(members):
    lone = leader()
    lone.now += 2 * lone.state.options.election_timeout_ms
    lone.accept(1, by=members[1:])
    lone.fire("heartbeat")
    return lone.state.leads
