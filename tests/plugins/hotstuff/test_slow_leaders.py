"""Slow leaders are skipped for a while, and no others for long."""

from itertools import pairwise

import pytest

from bftkit.core.outputs import Broadcast, ForwardBatches, Send
from bftkit.core.quorum import FaultModel, Quorum
from bftkit.testing.engines.group import EngineGroup
from bftkit_hotstuff.messages import Proposal
from bftkit_hotstuff.request_timers import RETRANSMIT, ROUND as ROUND_TIMER
from bftkit_hotstuff.slow_leaders import PENALTY_FACTOR, SlowLeaderTracker
from bftkit_hotstuff.voting import send_vote
from tests.mutants.hotstuff.slow_leaders import (
    beside_a_late_collector,
    beside_a_leader_that_blames_its_successor,
    beside_a_silent_leader,
    committed_under_load,
    with_late_messages,
    with_offers_to_a_silent_leader,
)
from tests.plugins.hotstuff.lone import Lone
from tests.plugins.hotstuff.parts import batch, block_on, group_of
from tests.portions import one_in

TIMEOUT = 1_000
ROUND = 6
"""A round in which a leader that keeps failing gets no chance."""


def patience(members: int = 4, own: int = 0) -> SlowLeaderTracker:
    """Of a replica that has seen all members lead once, each for 10 ms."""
    made = SlowLeaderTracker(own, Quorum.of(FaultModel.BYZANTINE, members), TIMEOUT)
    for turn in range(members + 1):
        made.on_proposal(turn % members, 10 * turn)
    return made


def test_a_slow_leader_is_passed_over_for_many_times_as_long():
    made = patience()
    made.on_proposal(1, 40 + 300)
    assert made.is_skipped(1, 340)
    assert made.is_skipped(1, 340 + PENALTY_FACTOR * 300 - 1)
    assert not made.is_skipped(1, 340 + PENALTY_FACTOR * 300)
    assert not any(made.is_skipped(other, 340) for other in (0, 2, 3))
    assert made.until == 340 + PENALTY_FACTOR * 300


def test_a_leader_that_says_nothing_is_passed_over():
    made = patience()
    assert made.grace_ms == 2 * 10
    made.on_timeout(2, 40 + 1_250, None)
    assert made.is_skipped(2, 1_290)
    made.on_timeout(None, 9_000, None)
    assert [who for who in range(4) if made.is_skipped(who, 9_000)] == [2]


def test_a_leader_whose_proposals_cost_too_much_is_not_waited_for():
    made = patience()
    made.on_costly(2, 40)
    assert [who for who in range(4) if made.is_skipped(who, 40 + 1_000)] == [2]
    assert made.grace_for(2, 40, 6) == 0


def test_no_leader_is_slow_for_a_short_or_a_usual_delay():
    made = patience()
    made.on_proposal(1, 40 + 31)
    assert not made.until
    now = 71
    for turn in range(2, 20):
        now += 200
        made.on_proposal(turn % 4, now)
    assert made.grace_ms == pytest.approx(400, abs=40)
    before = made.until
    made.on_proposal(0, now + 300)
    assert made.until == before


def test_a_byzantine_member_cannot_raise_the_usual_delay():
    """Member 2 is a little later each time, and makes member 3 twice as late."""
    made, now, late = patience(), 40, 31
    while late < 500:
        for leader, took in ((1, 10), (2, late), (3, 2 * late), (0, 10)):
            now += took
            made.on_proposal(leader, now, (leader - 1) % 4)
        late *= 2
    assert made.is_skipped(2, now)
    assert made.grace_ms == 20


def test_who_votes_for_nothing_is_not_waited_for_and_says_nothing_about_what_is_usual():
    made = patience(7)
    made.on_missed_votes(3, 80)
    made.on_missed_votes(4, 80)
    assert [who for who in range(7) if made.is_skipped(who, 80)] == [3, 4]
    now = 80
    for turn in range(40):
        now += 150  # the two were near, and those that are needed in their place are not
        made.on_proposal((0, 1, 2, 5, 6)[turn % 5], now)
    assert made.grace_ms == pytest.approx(300, abs=8)


def test_without_enough_measurements_no_leader_is_slow():
    made = SlowLeaderTracker(0, Quorum.of(FaultModel.BYZANTINE, 4), TIMEOUT)
    made.on_proposal(1, 0)
    made.on_proposal(2, 300)
    assert not made.until
    assert made.grace_ms == 2 * 300


def test_idle_time_counts_for_no_leader():
    made = patience()
    made.rest()
    made.on_proposal(1, 100_000)
    made.rest()
    made.on_timeout(2, 200_000, None)
    assert not made.until


def test_a_replica_does_not_judge_itself():
    made = patience(own=1)
    made.on_proposal(1, 40 + 900)
    assert not made.until


def test_an_outage_skips_a_leader_no_longer_than_a_timeout_does():
    made = patience()
    made.on_proposal(1, 3_600_000)
    assert made.until == 3_600_000 + PENALTY_FACTOR * TIMEOUT
    made.on_proposal(1, 3_600_000 + 200)
    assert made.until == 3_600_000 + PENALTY_FACTOR * TIMEOUT, "and a later judgement makes it no shorter"


def test_the_leader_before_may_be_at_fault():
    made = patience()
    made.on_proposal(2, 40 + 300, 1)
    assert [who for who in range(4) if made.is_skipped(who, 340)] == [1, 2]


def test_a_leader_gets_little_time_only_while_its_delays_exceed_the_budget():
    made = patience()
    made.on_proposal(2, 40 + 420, 1)
    made.on_missed_votes(3, 460)
    assert [made.grace_for(who, 460, ROUND) for who in (1, 2, 3)] == [125, 125, 125]
    made.on_proposal(2, 460 + 420, 1)
    assert [made.grace_for(who, 880, ROUND) for who in (1, 2, 3)] == [20, 20, 125]
    assert made.grace_for(2, 880 + PENALTY_FACTOR * 300, ROUND) == 125


def test_delays_of_less_than_a_sixteenth_of_the_time_never_add_up():
    made = patience()
    for second in range(1, 100):
        made.rest()
        made.on_proposal(0, second * 1_000)
        made.on_proposal(1, second * 1_000 + 80)
        assert made.grace_for(1, second * 1_000 + 80, ROUND) == 125


def test_rounds_that_fail_for_little_time_do_not_keep_a_leader_over_the_budget():
    made, now = patience(), 40 + 620
    made.on_proposal(1, now)
    assert made.grace_for(1, now, ROUND) == 20
    for later in range(now, now + 1_000, 100):
        made.on_timeout(1, later + 90, None, was_skipped=True)
        made.on_proposal(1, later + 100)
    assert made.grace_for(1, now + PENALTY_FACTOR * 100, ROUND) == 125


def test_a_leader_that_keeps_failing_gets_no_time_until_it_proposes():
    made = patience()
    made.on_timeout(2, 1_040, None)
    assert made.grace_for(2, 1_040, ROUND) == 20
    until = made.until
    made.on_timeout(2, 2_040, None, was_skipped=True)
    assert made.grace_for(2, 2_040, ROUND) == 0
    assert [made.grace_for(2, 2_040, number) for number in range(2, 66, 4)].count(20) == 2
    assert made.until == until, "a skip does not prolong itself"
    made.on_proposal(2, 2_050)
    assert made.grace_for(2, 2_050, ROUND) == 20


# --- In the engine ----------------------------------------------------------------------------------------------------


MEMBERS = 10
"""So many that nine lead, one after the other, before it is the replica's turn."""


def led(*, late_ms: int = 0, body_late_ms: int = 0) -> Lone:
    """A replica to which all have proposed promptly, until the last one was late, or what his block names."""
    replica = Lone(0, MEMBERS, interval=64, leaders="round_robin")
    parent = None
    for number in range(1, MEMBERS):
        is_last = number == MEMBERS - 1
        replica.now += 10 + (late_ms if is_last else 0)
        block = block_on(parent, number, [batch(f"b{number}")], members=MEMBERS)
        if not is_last:
            replica.have(*block.refs)
        replica.see(block)
        parent = block
    replica.now += body_late_ms
    replica.have(*parent.refs)
    assert replica.state.voted_round == MEMBERS - 1
    return replica


def judged(replica: Lone) -> list[int]:
    """Whom a replica passes over."""
    return [who for who in range(MEMBERS) if replica.state.slow_leaders.is_skipped(who, replica.now)]


def test_a_proposal_is_there_once_what_it_names_is():
    assert judged(led()) == []
    assert judged(led(late_ms=300)) == [8, 9], "the leader before may have caused the delay"
    assert judged(led(body_late_ms=300)) == [8, 9]


@pytest.mark.parametrize("has_failed", [False, True])
def test_a_vote_is_broadcast_around_a_leader_that_has_failed_but_not_around_a_late_one(has_failed):
    replica = led(late_ms=300)
    if has_failed:
        replica.state.slow_leaders.on_timeout(9, replica.now, None, was_skipped=True)
    out = []
    send_vote(replica.state, replica.state.proposal, out)
    assert [type(output) for output in out] == [Broadcast if has_failed else Send]


def loaded(group: EngineGroup, duration: int) -> list[int]:
    """Give a group a batch every 25 ms; return how long it took from each decision to the next."""
    at = [group.now]
    group.on_commit = lambda instance, entry: at.append(group.now) if instance.number == 0 else None
    committed_under_load(group, duration, pause_ms=25)
    return [later - earlier for earlier, later in pairwise([*at, group.now])]


@pytest.mark.parametrize(
    ("rules", "leaders"),
    [("jolteon", "reputation"), pytest.param("three_chain", "round_robin", marks=pytest.mark.slow)],
)
@pytest.mark.slow
def test_a_member_that_votes_and_never_proposes_costs_a_small_part_of_the_time(rules, leaders):
    group = group_of(4, 1, interval=64, rules=rules, leaders=leaders)
    group.deliverable = lambda sender, receiver, what: sender != 2 or not isinstance(what, Proposal)
    gaps = loaded(group, 20_000)
    assert sum(gap for gap in gaps if gap > 100) <= 2 * 1_600
    assert max(gaps) <= 1_600


@pytest.mark.full
def test_who_was_passed_over_leads_again():
    group = group_of(4, 1, interval=64, leaders="round_robin")
    group.deliverable = lambda sender, receiver, what: sender != 2 or not isinstance(what, Proposal)
    loaded(group, 2_000)
    patience = group.instances[0].engine.state.slow_leaders
    assert patience.is_skipped(2, group.now)
    group.deliverable = None
    failures = group.instances[0].engine.state.failures
    before = group.instances[0].engine.state.round, group.instances[0].engine.state.committed
    loaded(group, 1_000)
    after = group.instances[0].engine.state.round, group.instances[0].engine.state.committed
    assert failures <= 1
    assert after[0] - before[0] == pytest.approx(after[1] - before[1], abs=4), "a prompt leader needs no patience"


@pytest.mark.slow
@pytest.mark.parametrize("leaders", one_in(2, ["reputation", "round_robin"]))
def test_who_is_dead_for_long_costs_nothing_when_another_round_fails(leaders):
    """After a failed round leaders go in turn, be they dead or not."""
    group = group_of(4, 1, interval=64, leaders=leaders)
    group.crash(2)
    loaded(group, 18_000)
    group.deliverable = lambda sender, receiver, what: sender != 1 or not isinstance(what, Proposal)
    loaded(group, 1_500)
    group.deliverable = None
    assert max(loaded(group, 4_000)) <= 250


@pytest.mark.full
def test_a_member_that_never_proposes_costs_little_more_than_its_own_rounds():
    assert beside_a_silent_leader(group_of(4, 1, interval=64)) is None


@pytest.mark.full
def test_correct_leaders_keep_their_rounds_when_messages_are_late_and_a_member_is_dead():
    assert with_late_messages(group_of(4, 1, interval=64)) is None


@pytest.mark.full
def test_a_leader_gains_no_time_by_making_its_successor_look_slow():
    assert beside_a_leader_that_blames_its_successor(group_of(4, 1, interval=64)) is None


@pytest.mark.full
def test_a_leader_that_collects_votes_late_costs_little_more_than_its_own_rounds():
    assert beside_a_late_collector(group_of(4, 1, interval=64)) is None


@pytest.mark.full
def test_a_skipped_leader_is_not_offered_the_batches_in_each_turn():
    assert with_offers_to_a_silent_leader(group_of(4, 1, interval=64)) is None


def test_a_skipped_leader_is_offered_the_batches_if_the_timeout_does_not_end_its_round():
    def offered_to(outputs):
        return [output.to for output in outputs if isinstance(output, ForwardBatches)]

    replica = Lone(0, leaders="round_robin")
    replica.state.slow_leaders.on_costly(1, replica.now)
    replica.have(batch("a"))
    assert offered_to(replica.fire(ROUND_TIMER, after=replica.state.grace_ms)) == [2, 3]
    assert offered_to(replica.fire(RETRANSMIT, after=replica.state.options.retransmit_delay_ms)) == [1, 2, 3]
