"""What chains decide, in which order, and with which proofs (Jolteon Fig. 2, Commit; HotStuff §5)."""

import pytest

from bftkit.core.block import headers_of
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.log import CommitEntry
from bftkit.core.outputs import Commit, StartCatchUp
from bftkit_hotstuff.commit import commit_problem
from bftkit_hotstuff.messages import Blocks, FetchBlocks
from bftkit_hotstuff.views import view_of
from tests.plugins.hotstuff.lone import Lone, commits, sent
from tests.plugins.hotstuff.parts import batch, block_on, chain_of, checkpoint_at, first_round, tc_for

GAPS = [(0, 1), (0, 2), (1, 4)]
"""The views of two blocks."""


def told(replica: Lone, blocks: list) -> list:
    """Let a replica hear of blocks, and that the last one is certified."""
    out = []
    for block in blocks:
        replica.store(*block.refs)
        tc = (
            None
            if block.round == block.justify.statement.view + 1
            else tc_for(view_of(block.round) - 1, [block.justify] * 3)
        )
        out += replica.see(block, tc)
    return out + replica.certify(blocks[-1])


def test_two_certified_blocks_in_a_row_decide_the_lower_one():
    replica, chain = Lone(), chain_of(2)
    out = told(replica, chain)
    assert commits(out) == [1]
    (commit,) = [one for one in out if isinstance(one, Commit)]
    assert commit.refs == chain[0].refs


@pytest.mark.parametrize("views", GAPS)
def test_a_gap_decides_nothing(views):
    first = block_on(None, first_round(views[0]), [batch("a")])
    second = block_on(first, first_round(views[1]), [batch("b")])
    assert commits(told(Lone(), [first, second])) == []


def test_ancestors_are_committed_first_and_in_order():
    """ "The replica commits B and all its ancestors"."""
    first = block_on(None, 1, [batch("a")])
    second = block_on(first, first_round(1), [batch("b")])
    third = block_on(second, first_round(2), [batch("c")])
    fourth = block_on(third, third.round + 1)
    replica = Lone()
    out = told(replica, [first, second, third, fourth])
    assert commits(out) == [1, 2, 3]
    lengths = [len(headers_of(one.proof.links) or ()) for one in out if isinstance(one, Commit)]
    assert lengths == [4, 3, 2]


def test_each_block_has_the_shortest_proof_that_there_is():
    replica, chain = Lone(), chain_of(4)
    replica.store(*(ref for block in chain for ref in block.refs))
    out = replica.certify(chain[3])
    asked = sent(out, FetchBlocks)
    out = replica.hear(1, Blocks(asked[0].block, 0, tuple(reversed(chain))))
    assert commits(out) == [1, 2, 3]
    assert [len(headers_of(one.proof.links) or ()) for one in out if isinstance(one, Commit)] == [2, 2, 2]
    for commit in (one for one in out if isinstance(one, Commit)):
        entry = CommitEntry(commit.position, commit.refs, commit.proof)
        assert commit_problem(replica.context, entry) is None


def test_three_chains_need_one_more():
    replica, chain = Lone(rules="three_chain"), chain_of(3)
    assert commits(told(replica, chain[:2])) == []
    assert commits(told(replica, chain[2:])) == [1]


def test_a_block_on_another_branch_is_discarded():
    orphan = block_on(None, 1, [batch("left behind")])
    chain = chain_of(3, start=first_round(1))
    replica = Lone()
    replica.store(*orphan.refs)
    replica.see(orphan)
    replica.see(chain[0], tc_for(0))
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain[1:]:
        replica.see(block)
    assert replica.state.committed == 1
    assert replica.state.tree.get(orphan.header().id) is None


def test_after_a_transferred_state_a_decision_shows_which_block_follows():
    replica, chain = Lone(), chain_of(5)
    replica.store(*(ref for block in chain for ref in block.refs))
    replica.step(CaughtUp(0, 2, (), None))
    assert replica.state.tree.tip is None
    out = []
    for block in chain[1:]:
        out += replica.see(block)
    assert commits(out) == [3]
    assert commits(replica.certify(chain[4])) == [4]


def test_a_replica_that_waits_for_a_state_keeps_one_window_and_commits_at_once_afterwards():
    replica, chain = Lone(), chain_of(60)
    window, most = replica.state.vote_limit, 0
    for block in chain[9:]:
        replica.store(*block.refs)
        replica.now += 20
        replica.see(block)
        most = max(most, replica.state.tree.uncommitted)
    assert most == window + 1
    reported = [one.position for one in replica.outputs if isinstance(one, StartCatchUp)]
    assert len(reported) == 2, "once for each retransmission delay"
    assert reported[-1] > 20
    assert commits(replica.step(CaughtUp(0, 55, (), None))) == [], "its window has not moved yet"
    assert commits(replica.step(CheckpointStable(0, checkpoint_at(52)))) == [56, 57, 58]
