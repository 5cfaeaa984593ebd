"""What a replica knows after a crash."""

from bftkit.core.block import links_of, round_of
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.log import CommitProof
from bftkit.core.outputs import Persist
from bftkit_hotstuff.engine import SPEC
from bftkit_hotstuff.messages import GENESIS_QC, Certificates, Proposal, Timeout, Vote
from bftkit_hotstuff.retransmission import REPEAT_ROUND, REPEAT_TIMEOUT
from tests.plugins.hotstuff.lone import Lone, commits, sent
from tests.plugins.hotstuff.parts import START, batch, block_on, chain_of, checkpoint_at, first_round, qc_for, tc_for

A, B = batch("a"), batch("b")


def test_the_last_vote_binds():
    replica = Lone()
    replica.store(A, B)
    (vote,) = sent(replica.see(block_on(None, 1, [A])), Vote)
    again = replica.again()
    assert again.state.voted_round == 1
    assert not sent(again.see(block_on(None, 1, [B])), Vote)
    assert sent(again.see(block_on(None, 1, [A])), Vote) == [vote], "the same may be said again"


def test_the_newest_certificate_and_the_round_come_back():
    replica, chain = Lone(), chain_of(3)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    again = replica.again()
    assert (again.state.round, round_of(again.state.high_qc)) == (3, 2)
    assert again.state.committed == 1, "what the certificates decide is decided again"


def test_a_timeout_certificate_comes_back_with_the_vote_that_rested_on_it():
    replica = Lone()
    replica.store(A)
    assert sent(replica.see(block_on(None, first_round(2), [A]), tc_for(1)), Vote)
    again = replica.again()
    assert (again.state.round, again.state.leader) == (first_round(2), 2)
    assert again.state.entry_tc == tc_for(1)


def test_a_newer_certificate_than_the_block_has_is_in_the_record():
    replica, chain = Lone(), chain_of(1)
    replica.store(A)
    replica.certify(chain[0])
    replica.see(block_on(None, first_round(1), [A]), tc_for(0))
    again = replica.again()
    assert round_of(again.state.high_qc) == 1


def test_a_leader_repeats_its_own_proposal_and_counts_its_own_vote_again():
    leader = Lone(own=0)
    (first,) = sent(leader.offer(A), Proposal)
    again = leader.again()
    assert not sent(again.outputs + again.offer(B), Proposal)
    assert sent(again.fire(REPEAT_ROUND, after=500), Proposal) == [first] * 3
    again.votes_of((1, 2), first.block)
    assert again.state.round == 2


def test_a_repeated_proposal_keeps_the_timeout_certificate_that_it_had():
    leader = Lone(own=1)
    leader.hear(0, Certificates(GENESIS_QC, tc_for(0)))
    (first,) = sent(leader.offer(A), Proposal)
    leader.step(CheckpointStable(0, START))
    again = leader.again()
    repeated = sent(again.fire(REPEAT_ROUND, after=500), Proposal)[0]
    assert (repeated.block, repeated.tc) == (first.block, tc_for(0))
    assert SPEC.check(again.context, 1, repeated) is None


def test_a_timeout_is_repeated_with_the_certificate_that_it_had():
    replica = Lone()
    (first,) = sent(replica.suspect(), Timeout)
    replica.certify(block_on(None, 1))
    replica.step(CheckpointStable(0, START))
    out = replica.again().fire(REPEAT_TIMEOUT, after=500)
    assert sent(out, Timeout) == [first]
    assert not [one for one in out if isinstance(one, Persist)]


def test_the_lock_comes_back():
    replica, chain = Lone(rules="three_chain"), chain_of(3)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    assert replica.state.lock is not None
    assert round_of(replica.state.lock) == 1
    assert replica.again().state.lock == replica.state.lock


def test_one_record_replaces_all_others():
    replica, chain = Lone(), chain_of(7)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    out = replica.step(CheckpointStable(0, checkpoint_at(4)))
    assert [one.replaces_earlier for one in out if isinstance(one, Persist)] == [True]
    assert len(replica.records) == 1
    again = replica.again()
    for name in ("round", "voted_round", "voted_block", "high_qc", "tc", "lock", "timed_out"):
        assert getattr(again.state, name) == getattr(replica.state, name), name
    assert set(again.state.tree.nodes) == set(replica.state.tree.nodes)
    assert again.state.committed == replica.state.committed
    assert commits(again.outputs) == [5]


def test_records_of_what_is_stable_by_now_are_left_behind():
    replica, chain = Lone(), chain_of(6)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    later = Lone(records=replica.records, checkpoint=checkpoint_at(4))
    assert all(node.height > 4 for node in later.state.tree.nodes.values())
    assert later.state.committed == 4
    assert later.state.voted_round == 6


def test_the_block_at_the_checkpoint_is_learnt_from_the_proof_that_decided_it():
    """The record that names it may be torn off behind the checkpoint's own: then only the log knows."""
    replica, chain = Lone(), chain_of(4)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    later = Lone(records=replica.records, checkpoint=checkpoint_at(3))
    assert later.state.tree.header(chain[2].header().id) is None
    links = links_of([chain[3].header(), chain[2].header()])
    later.step(CaughtUp(0, 3, (), CommitProof(qc_for(chain[3]), links)))
    assert later.state.tree.tip == later.state.tree.anchor == chain[2].header()
    later.step(CaughtUp(0, 3, (), None))
    assert later.state.tree.tip == chain[2].header()
