"""Members that stop in order: no round waits for them."""

from bftkit.core.inputs import MembersAway
from bftkit.core.outputs import ForwardBatches, Send
from bftkit_hotstuff.messages import GENESIS_QC, Certificates, Proposal, Timeout, Vote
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
        replica.step(MembersAway(0, ()))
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


def test_a_member_that_gives_up_every_round_is_followed_for_n_rounds():
    replica = Lone()
    replica.step(MembersAway(0, (2,), (2,)))
    for _ in range(20):
        timeout = Timeout(replica.state.round, GENESIS_QC, replica.state.entry_tc)
        if sent(replica.hear(3, timeout), Timeout):
            replica.hear(1, timeout)
    assert replica.state.round == 1 + 4


def reconnect(replica: Lone, peer: int) -> list:
    replica.step(MembersAway(0, (), (peer,)))
    return replica.step(MembersAway(0, ()))


def connected(own: int = 0) -> Lone:
    replica = Lone(own)
    replica.step(MembersAway(0, ()))
    return replica


def test_a_member_that_connects_gets_the_proposal_the_vote_and_the_batches():
    leader = connected(1)
    leader.have(A)
    out = reconnect(leader, 2)
    assert receivers(out, Proposal) == receivers(out, Vote) == [2]
    assert ForwardBatches((A,), 2) in out


def test_a_member_that_connects_gets_the_timeout_and_no_vote_after_it():
    replica, (block,) = connected(), chain_of(1)
    replica.have(*block.refs)
    replica.see(block)
    assert sent(replica.step(MembersAway(0, (1,))), Timeout)
    out = reconnect(replica, 2)
    assert (receivers(out, Timeout), receivers(out, Vote)) == ([2], [])


def test_a_member_that_connects_again_and_again_is_served_once_in_each_round():
    replica, (block,) = connected(), chain_of(1)
    replica.have(*block.refs)
    replica.see(block)
    assert receivers(reconnect(replica, 3), Vote) == [3]
    assert not reconnect(replica, 3)
    replica.certify(block)
    assert Send(3, Certificates(replica.state.high_qc, None)) in reconnect(replica, 3)


def test_a_replica_that_restarts_repeats_its_vote_on_its_first_connection():
    replica, (block,) = connected(), chain_of(1)
    replica.have(*block.refs)
    replica.see(block)
    assert receivers(replica.again().step(MembersAway(0, (), (1, 3))), Vote) == [2]
