"""Members that stop in order: their views end without a timeout."""

import pytest

from bftkit.core.inputs import MembersAway
from bftkit.core.outputs import ForwardBatches, Send
from bftkit_pbft.messages import NewViewCopy, PrePrepare, Suspect, ViewChange
from tests.plugins.pbft.lone import Lone, batch, new_view, sent, view_change


def test_a_primary_that_is_away_is_suspected_at_once_and_the_timeout_does_not_grow():
    replica = Lone(2)
    assert sent(replica.step(MembersAway(0, (0,))), Suspect) == [Suspect(0)]
    assert not replica.step(MembersAway(0, (0,), (0,)))
    replica.hear(3, Suspect(0))
    assert (replica.state.view, replica.state.view_timer.failures) == (1, 0)


def test_a_primary_cannot_send_a_single_backup_into_a_view_change():
    replica = Lone(2)
    replica.step(MembersAway(0, (0,)))
    assert (replica.state.view, replica.state.active) == (0, True)


@pytest.mark.parametrize(
    ("away", "unreachable"),
    [((1,), ()), ((), (0,)), ((0,), (0, 1)), ((0, 2), ())],
    ids=["a backup", "a cut link", "no quorum is left", "this replica stops too"],
)
def test_the_primary_is_not_suspected_for(away, unreachable):
    assert not Lone(2).step(MembersAway(0, away, unreachable))


@pytest.mark.parametrize("away", [(), (1,)], ids=["crashed", "stopped"])
def test_a_view_change_does_not_wait_for_a_primary_that_is_gone(away):
    replica = Lone(2)
    replica.step(MembersAway(0, away, (1,)))
    for member in (0, 3):
        replica.hear(member, view_change(member, 1))
    assert Suspect(1) in sent(replica.outputs, Suspect)
    assert replica.state.view == 1, "the others may reach it"
    failures = replica.state.view_timer.failures
    replica.hear(3, Suspect(1))
    assert (replica.state.view, replica.state.view_timer.failures) == (2, failures)


def test_a_member_that_has_left_the_view_alone_is_followed_when_another_one_stops():
    replica = Lone(2)
    assert not sent(replica.hear(3, view_change(3, 1)), Suspect)
    assert not sent(replica.step(MembersAway(0, (3,))), Suspect), "one Byzantine member may do both"
    replica.step(MembersAway(0, (1,)))
    assert replica.state.view == 1


def test_a_member_that_leaves_every_view_is_followed_once_in_a_timeout():
    replica, votes = Lone(2), {member: view_change(member, 1) for member in (0, 1, 3)}
    replica.step(MembersAway(replica.now, (0,)))
    for member, vote in votes.items():
        replica.hear(member, vote)
    replica.hear(1, new_view(1, votes))
    assert sent(replica.hear(3, view_change(3, 2)), Suspect) == [Suspect(1)]
    replica.hear(1, view_change(1, 2))
    assert (replica.state.view, replica.state.active) == (2, True)
    assert not sent(replica.hear(3, view_change(3, 3)), Suspect)
    replica.now += replica.state.options.view_timeout_ms
    assert sent(replica.step(MembersAway(replica.now, (0,))), Suspect) == [Suspect(2)]


def test_a_member_that_returns_gets_the_new_view():
    replica, votes = Lone(2), {member: view_change(member, 1) for member in (0, 1, 3)}
    for member, vote in votes.items():
        replica.hear(member, vote)
    replica.hear(1, new_view(1, votes))
    assert not replica.step(MembersAway(0, (0,), (0,)))
    assert sent(replica.step(MembersAway(0, (0,))), NewViewCopy)


def reconnect(replica: Lone, peer: int, away: tuple[int, ...]) -> list:
    replica.step(MembersAway(0, away, (peer,)))
    return replica.step(MembersAway(0, away))


def test_a_member_that_connects_while_another_is_away_gets_what_is_undecided_once():
    primary, first, second = Lone(0), batch("a"), batch("b")
    primary.have(first)
    assert not reconnect(primary, 2, away=()), "the others are a quorum"
    assert reconnect(primary, 2, away=(3,)) == [Send(2, PrePrepare(0, 1, (first,))), ForwardBatches((first,), 2)]
    assert not reconnect(primary, 2, away=(3,))
    primary.order(1, first)
    primary.have(second)
    assert sent(reconnect(primary, 2, away=(3,)), PrePrepare) == [PrePrepare(0, 2, (second,))]


def test_a_member_that_connects_during_a_handover_gets_the_view_change():
    replica = Lone(2)
    replica.step(MembersAway(0, (0,)))
    replica.hear(3, Suspect(0))
    assert [one.view for one in sent(reconnect(replica, 1, away=(0,)), ViewChange)] == [1]
