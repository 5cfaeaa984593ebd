"""Who leads: in turn, by power, and by reputation."""

from functools import partial

import msgspec
import pytest

from bftkit.core.block import ChainedBlock
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.membership import Membership
from bftkit.testing.engines.group import EngineGroup, GroupSettings
from bftkit.testing.engines.scenario import all_decided
from bftkit_hotstuff.config import HotStuffOptions
from bftkit_hotstuff.engine import SPEC, build
from bftkit_hotstuff.leader_reputation import leader, may_lead, next_leader
from bftkit_hotstuff.messages import GENESIS_QC, Blocks, Certificates, LeaderRecord, Proposal, Timeout, Vote
from tests.plugins.hotstuff.lone import Lone, sent
from tests.plugins.hotstuff.parts import START, batch, block_on, checkpoint_at, context_of, genesis_of, qc_for


def grown(own: int, rounds: int, voters=(0, 1, 3), **options) -> tuple[Lone, list]:
    """A replica that has seen so many rounds whose certificates these members signed; led by whom it expects."""
    replica = Lone(own, leaders="reputation", interval=64, **options)
    blocks: list = []
    for number in range(1, rounds + 1):
        parent = blocks[-1] if blocks else None
        justify = qc_for(parent, voters) if parent is not None else GENESIS_QC
        who = leader(replica.state)
        block = block_on(parent, number, author=who, justify=justify)
        replica.state.tree.add(block)
        blocks.append(block)
        replica.hear((own + 1) % 4, _shown(block, voters))
    return replica, blocks


def _shown(block, voters):
    return Certificates(qc_for(block, voters), None)


def test_all_members_lead_in_turn_by_default():
    replica = Lone()
    assert leader(replica.state) == 1
    for sender in (1, 2):
        replica.hear(sender, Timeout(1, GENESIS_QC, None))
    assert leader(replica.state) == 2


def test_a_heavier_member_leads_more_often():
    context = context_of(0, 4, powers=(3, 1, 1, 1))
    engine = build(context, genesis_of(context), START, ())
    leaders = []
    for number in range(1, 13):
        engine.state.round = number
        leaders.append(leader(engine.state))
    assert leaders.count(0) == 6


def test_by_reputation_members_that_do_not_vote_do_not_lead():
    replica, blocks = grown(2, 12)
    assert 2 in {block.author for block in blocks[:6]}
    assert 2 not in {block.author for block in blocks[6:]}
    assert leader(replica.state) != 2


def test_the_authors_of_the_last_committed_blocks_do_not_lead_next():
    replica, _ = grown(2, 12)
    assert leader(replica.state) != replica.state.history[-1].author


def test_all_members_with_the_branch_come_to_the_same_leader_however_far_they_have_committed():
    _, blocks = grown(2, 12)
    behind, _ = grown(2, 11)
    node = behind.state.tree.get(blocks[10].header().id)
    assert node is not None
    behind.hear(3, _shown(blocks[10], (0, 1, 3)))
    assert next_leader(behind.state, node) == blocks[11].author
    assert may_lead(behind.state, blocks[11])
    assert not may_lead(behind.state, msgspec.structs.replace(blocks[11], author=2))


def test_after_a_timeout_it_is_whose_turn_it_is():
    replica, blocks = grown(2, 12)
    qc = qc_for(blocks[-1], (0, 1, 3))
    for sender in (0, 1, 3):
        replica.hear(sender, Timeout(13, qc, None))
    assert replica.state.round == 14
    assert leader(replica.state) == 14 % 4


def test_a_replica_without_history_does_not_know_the_leader_until_blocks_are_committed():
    replica, blocks = grown(2, 12)
    replica.step(CaughtUp(0, 12, (), None))
    assert replica.state.history == []
    assert leader(replica.state) is None
    assert next_leader(replica.state, replica.state.tree.get(blocks[-1].header().id)) is None
    assert may_lead(replica.state, block_on(blocks[-1], 13, author=3))


def test_who_leads_is_looked_at_again_once_the_parent_is_here():
    """Until then it is unknown, and a Byzantine member would get the vote that the real leader needs."""
    ahead, blocks = grown(2, 12)
    expected = leader(ahead.state)
    assert expected is not None
    behind, _ = grown(2, 11)
    justify = qc_for(blocks[-1], (0, 1, 3))
    false, true = (block_on(blocks[-1], 13, author=who, justify=justify) for who in ((expected + 2) % 4, expected))
    behind.see(false)
    assert behind.state.proposal is not None
    assert not sent(behind.hear(3, Blocks(blocks[-1].header().id, 0, (blocks[-1],))), Vote)
    assert sent(behind.see(true), Vote)


FALSE_BLOCKS = {"whole": {}, "with a batch that does not exist": {"refs": (batch("none"),)}, "too high": {"height": 9}}
"""What a member may propose in a round that is not its own, which is the second here."""


def in_the_second_round(own: int, false: str) -> tuple[Lone, ChainedBlock, Blocks]:
    """A replica that lacks the first round's block, and has heard member 3 propose in the second, which 2 leads."""
    replica = Lone(own, leaders="reputation")
    replica.have(batch("waiting"))
    first = block_on(None, 1)
    replica.see(block_on(first, 2, author=3, **FALSE_BLOCKS[false]))
    assert replica.state.round == 2
    return replica, first, Blocks(first.header().id, 0, (first,))


@pytest.mark.parametrize("false", FALSE_BLOCKS)
def test_no_member_takes_the_round_of_a_leader_without_the_parent(false):
    replica, first, answer = in_the_second_round(2, false)
    (proposed,) = sent(replica.hear(1, answer), Proposal)
    assert proposed.block.author == 2
    assert proposed.block.justify.statement.content == first.header().id


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize("false", FALSE_BLOCKS)
def test_who_lacks_the_parent_votes_for_the_leader_and_not_for_who_spoke_first(false, is_early):
    replica, first, answer = in_the_second_round(0, false)
    true = block_on(first, 2)
    out = replica.see(true) + replica.hear(1, answer) if is_early else replica.hear(1, answer) + replica.see(true)
    assert [vote.block for vote in sent(out, Vote)] == [true.header().id]


@pytest.mark.parametrize(("leaders", "fewest", "most"), [("reputation", 1, 4), ("round_robin", 20, 60)])
def test_by_reputation_a_dead_member_does_not_cost_a_timeout_each_turn(leaders, fewest, most):
    settings = GroupSettings(options=HotStuffOptions(leaders=leaders), interval=64)
    group = EngineGroup(SPEC, 4, 1, settings=settings).start()
    group.crash(2)
    group.traced = True
    alive = [group.instances[number] for number in (0, 1, 3)]
    for number in range(40):
        group.submit(f"b{number}", 0, [0, 1, 3])
        group.run_until(partial(all_decided, alive), 40_000)
    given_up = {line.split()[3] for line in group.trace if " n0 Timeout " in line}
    assert fewest <= len(given_up) <= most


def test_the_history_survives_a_restart():
    replica, _ = grown(2, 12)
    before = list(replica.state.history)
    replica.step(CheckpointStable(0, checkpoint_at(replica.state.committed)))
    again = replica.again()
    assert again.state.history == before
    assert all(isinstance(one, LeaderRecord) for one in before)


def weighted(*powers: int) -> Membership:
    return context_of(0, len(powers), powers=powers).membership


def test_the_schedule_must_leave_a_chain_to_those_who_are_alive():
    jolteon, three = HotStuffOptions(), HotStuffOptions(rules="three_chain")
    for options in (jolteon, three):
        assert SPEC.leaders_problem(weighted(3, 1, 1, 1), options) is None
        for members in range(4, 32):
            assert SPEC.leaders_problem(weighted(*[1] * members), options) is None


def test_the_collector_must_be_alive_unless_votes_are_broadcast_in_time():
    slow = HotStuffOptions(view_timeout_ms=1_000, timeout_cap_factor=2, retransmit_ms=2_000)
    assert SPEC.leaders_problem(weighted(1, 1, 1, 1), slow) is None
    three = msgspec.structs.replace(slow, rules="three_chain")
    for powers in ((1, 1, 1, 1), (3, 3, 2, 2)):
        assert "4 live leaders in a row" in str(SPEC.leaders_problem(weighted(*powers), three))


@pytest.mark.parametrize("leaders", ["reputation", "round_robin"])
@pytest.mark.parametrize("rules", ["jolteon", "three_chain"])
def test_groups_with_the_heaviest_tolerated_members_live_without_any_one_member(rules, leaders):
    for dead in range(4):
        options = HotStuffOptions(rules=rules, leaders=leaders, view_timeout_ms=400)
        settings = GroupSettings(options=options, interval=64, powers=(3, 3, 3, 1))
        group = EngineGroup(SPEC, 4, 1, settings=settings).start()
        group.crash(dead)
        live = [number for number in range(4) if number != dead]
        alive = [group.instances[number] for number in live]
        for number in range(4):
            group.submit(f"w{number}", live[0], live)
            group.run_until(partial(all_decided, alive), 40_000)
