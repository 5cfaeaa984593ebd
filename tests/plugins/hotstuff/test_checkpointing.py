"""Forgetting what is stable, and catching up."""

from bftkit.core.block import links_of, round_of
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.log import CommitProof
from bftkit.core.outputs import Persist
from bftkit_hotstuff.messages import CompactedState, Vote
from tests.plugins.hotstuff.lone import Lone, sent
from tests.plugins.hotstuff.parts import batch, block_on, chain_of, checkpoint_at, qc_for


def ordered(count: int, **options) -> tuple[Lone, list]:
    """A replica that has committed all but the last of so many blocks."""
    replica, chain = Lone(**options), chain_of(count)
    replica.store(*(ref for block in chain for ref in block.refs))
    for block in chain:
        replica.see(block)
    replica.certify(chain[-1])
    return replica, chain


def test_a_checkpoint_lets_go_of_what_lies_below_in_one_record():
    replica, chain = ordered(6)
    out = replica.step(CheckpointStable(0, checkpoint_at(4)))
    (persist,) = [one for one in out if isinstance(one, Persist)]
    assert persist.replaces_earlier
    record = persist.record
    assert isinstance(record, CompactedState)
    assert [block.height for block in record.blocks] == [5, 6]
    assert record.anchor == chain[3].header()
    assert record.high_qc == qc_for(chain[5])
    assert replica.state.vote_limit == 4 + 8


def test_an_older_checkpoint_changes_nothing():
    replica, _ = ordered(6)
    replica.step(CheckpointStable(0, checkpoint_at(4)))
    assert not replica.step(CheckpointStable(0, checkpoint_at(2)))
    assert replica.state.tree.low == 4


def test_votes_that_waited_for_the_window_go_when_it_moves():
    replica, chain = ordered(4, interval=2)
    fifth = block_on(chain[3], 5, [batch("fifth")])
    replica.store(*fifth.refs)
    assert not sent(replica.see(fifth), Vote)
    assert sent(replica.step(CheckpointStable(0, checkpoint_at(2))), Vote)


def proof_of(chain: list, position: int) -> CommitProof:
    headers = [chain[position].header(), chain[position - 1].header()]
    return CommitProof(qc_for(chain[position]), links_of(headers))


def test_what_others_have_proved_is_skipped_and_its_certificate_is_taken():
    replica, chain = Lone(), chain_of(4)
    refs = tuple(ref for block in chain[:3] for ref in block.refs)
    replica.offer(*refs)
    replica.step(CaughtUp(0, 3, refs, proof_of(chain, 3)))
    assert replica.engine.status().position == 3
    assert replica.state.tree.tip == chain[2].header()
    assert (replica.state.round, round_of(replica.state.high_qc)) == (5, 4)
    assert not replica.state.offers


def test_the_past_is_not_caught_up_with():
    replica, _ = ordered(4)
    assert replica.state.committed == 3
    replica.step(CaughtUp(0, 2, (), None))
    assert replica.state.committed == 3
