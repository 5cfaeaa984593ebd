"""Leadership transfer: when a member tries it, whom it chooses, and that it always ends."""

import pytest

from bftkit.core.inputs import TransferLeadership
from bftkit.member.effects import HandedOver, Sampled
from bftkit.member.handover import CHECK_INTERVAL_MS, TRANSFER_TIMEOUT_MS
from bftkit.replica.messages import PeerStatus
from tests.member.parts import Driven, Group, only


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


@pytest.mark.parametrize("why", ["a follower", "an engine without transfers", "no quorum"])
def test_no_transfer_is_tried_by(why):
    group, driven, others = settled("pbft", 4) if why == "an engine without transfers" else settled()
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
