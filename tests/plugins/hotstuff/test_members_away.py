"""Members that stop in order: no round waits for them."""

from bftkit.core.inputs import MembersAway
from bftkit_hotstuff.messages import GENESIS_QC, Timeout, Vote
from tests.plugins.hotstuff.lone import Lone, receivers, sent
from tests.plugins.hotstuff.parts import batch, chain_of

A = batch("a", 3)


def test_the_round_of_a_leader_that_is_away_ends_as_soon_as_there_is_work_and_is_no_failure():
    replica = Lone()
    assert not replica.step(MembersAway(0, (1,)))
    assert sent(replica.have(A), Timeout) == [Timeout(1, GENESIS_QC, None)]
    for member in (2, 3):
        replica.hear(member, Timeout(1, GENESIS_QC, None))
    assert (replica.state.round, replica.state.failures) == (2, 0)


def test_a_leader_that_is_back_gets_its_time():
    replica = Lone()
    replica.step(MembersAway(0, (1,)))
    replica.step(MembersAway(0, ()))
    assert not sent(replica.have(A), Timeout)


def test_a_vote_goes_to_all_members_if_its_collector_is_away():
    (block,) = chain_of(1)
    before, after = Lone(), Lone()
    for replica in (before, after):
        replica.have(*block.refs)
    before.step(MembersAway(0, (2,)))
    assert receivers(before.see(block), Vote) == [None]
    assert receivers(after.see(block), Vote) == [2]
    assert receivers(after.step(MembersAway(0, (2,))), Vote) == [None]


def test_a_round_that_has_too_few_voters_left_ends_at_once():
    replica = Lone()
    replica.step(MembersAway(0, (3,)))
    assert not sent(replica.hear(3, Timeout(1, GENESIS_QC, None)), Timeout), "one Byzantine member may do both"
    assert sent(replica.step(MembersAway(0, (2,))), Timeout)


def test_after_n_failed_rounds_only_members_that_have_gone_are_skipped():
    """Else a member that is wrongly taken to be away, and a silent one, could prevent every chain."""
    replica = Lone()
    replica.state.skipped_rounds = 4
    replica.step(MembersAway(0, (1,)))
    assert not sent(replica.have(A), Timeout)
    assert sent(replica.step(MembersAway(0, (1,), (1,))), Timeout)
