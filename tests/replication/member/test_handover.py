"""Handover: when a member tries it, whom it chooses, and that it always ends."""

import pytest

from bftkit.app.execution.requests import Reply
from bftkit.core.inputs import TransferLeadership
from bftkit.replication.member.effects import Announce, HandedOver, Sampled
from bftkit.replication.member.handover import CHECK_INTERVAL_MS, STOPPING, TRANSFER_TIMEOUT_MS
from bftkit.replication.replica.messages import PeerStatus
from tests.replication.member.parts import Driven, Group, command, only


def settled(engine: str = "raft", size: int = 3) -> tuple[Group, Driven, list[int]]:
    """Return a group, its leader, and the indices of the others."""
    group = Group(engine, size)
    group.wait(1_000)
    return group, group.leader, list(group.leader.settings.other_members)


def targets(driven: Driven) -> set[int]:
    return {event.target for event in only(TransferLeadership, driven.inputs)}


def test_another_member_leads_after_one_election():
    group, leader, _ = settled()
    term = leader.engine.view
    leader.member.hand_over()
    group.run_until(lambda: leader.of(HandedOver))
    assert {(one.engine.view, one.engine.status().leader) for one in group.members} == {(term + 1, *targets(leader))}


@pytest.mark.parametrize("why", ["a follower", "no quorum"])
def test_no_transfer_is_tried_by(why):
    group, driven, others = settled()
    if why == "a follower":
        driven = group.members[others[0]]
    for peer in others if why == "no quorum" else ():
        driven.member.link(f"n{peer}", is_up=False)
    driven.member.hand_over()
    assert (only(HandedOver, driven.turn()), targets(driven)) == ([HandedOver()], set())


def test_a_transfer_that_fails_ends_in_time():
    _, leader, _ = settled()
    leader.member.hand_over()
    assert only(HandedOver, leader.turn()) == []
    assert only(HandedOver, leader.wait(TRANSFER_TIMEOUT_MS)) == [HandedOver()]


@pytest.mark.parametrize("ahead", [0, 1])
def test_the_most_advanced_member_becomes_leader(ahead):
    """A member that executes its log again knows as many decisions as the others."""
    _, leader, others = settled()
    for peer in others:
        leader.replica.peers.status[peer] = PeerStatus(600, 600, 512 if peer == others[ahead] else 128)
    leader.member.hand_over()
    leader.turn()
    assert targets(leader) == {others[ahead]}


@pytest.mark.parametrize(("disk_hangs", "beyond", "gives_way"), [(False, 0, False), (False, 1, True), (True, 0, True)])
def test_a_leader_gives_way_only_if_its_disk_hangs_or_another_is_half_a_window_ahead(disk_hangs, beyond, gives_way):
    """So it stays if all members are equally slow."""
    _, leader, others = settled()
    stable = leader.settings.window // 2 + beyond
    leader.replica.peers.status[others[0]] = PeerStatus(stable, stable, stable)
    assert leader.now > CHECK_INTERVAL_MS
    leader.turn(Sampled("", disk_hangs))
    assert bool(targets(leader)) == gives_way


def views(group: Group) -> set[int]:
    return {driven.engine.view for driven in group.members}


def test_a_primary_that_stops_is_replaced_at_once():
    group, primary, _ = settled("pbft", 4)
    primary.member.hand_over()
    group.settle()
    assert views(group) == {1}
    assert Announce(STOPPING) in primary.of(Announce)
    group.run_until(lambda: primary.of(HandedOver), primary.now + TRANSFER_TIMEOUT_MS)
    assert views(group) == {1}


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
@pytest.mark.parametrize("deaf", [1, 2])
def test_a_member_stops_once_enough_others_know_of_it(engine, deaf):
    group, _, others = settled(engine, 4)
    stopping, began = group.members[others[0]], group.leader.now
    group.cut = {(stopping.settings.name, f"n{peer}") for peer in others[1:][:deaf]}
    stopping.member.hand_over()
    group.run_until(lambda: stopping.of(HandedOver))
    assert (stopping.now - began >= TRANSFER_TIMEOUT_MS) == (deaf == 2)


def test_a_member_answers_the_requests_that_it_has_taken_before_it_stops():
    group, _, others = settled()
    follower = group.members[others[0]]
    session, line = group.open_session(follower, bytes(16)), follower.connect()
    follower.send(line, command(follower.member.requests.domain, session, 1))
    follower.turn()
    follower.member.hand_over()
    assert not only(HandedOver, follower.turn())
    group.run_until(lambda: follower.of(HandedOver))
    assert only(Reply, line.replies)


def test_a_member_is_back_once_it_has_caught_up():
    group, watcher, _ = settled("hotstuff", 4)
    group.open_session(watcher, bytes(16))
    peer, position = watcher.settings.other_members[0], watcher.replica.commits.position
    for status, is_away in (
        (PeerStatus(position, 0, 0, is_away=True), True),
        (PeerStatus(position - 1, 0, 0), True),
        (PeerStatus(position, 0, 0), False),
    ):
        watcher.hear(peer, status)
        assert (peer in watcher.engine.state.away) == is_away


def test_one_byzantine_member_cannot_make_a_primary_give_way():
    for claimants in (1, 2):
        _, primary, others = settled("pbft", 4)
        for peer in others[:claimants]:
            primary.replica.peers.status[peer] = PeerStatus(10**6, 10**6, 10**6)
        primary.turn(Sampled())
        assert primary.replica.peers.is_away == (claimants == 2)


def test_a_primary_whose_disk_hangs_gives_way_once_and_stays_a_member():
    group, primary, _ = settled("pbft", 4)
    primary.member.done(Sampled("", disk_hangs=True))
    group.wait(2 * TRANSFER_TIMEOUT_MS)
    assert views(group) == {1}
    assert not any(driven.engine.state.away for driven in group.members)
    assert not primary.of(HandedOver)


def test_slow_members_are_left_to_an_engine_whose_leaders_take_turns():
    _, leader, _ = settled("hotstuff", 4)
    leader.turn(Sampled("", disk_hangs=True))
    assert not leader.replica.peers.is_away
