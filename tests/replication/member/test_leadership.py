"""Whom the members name as their leader, in virtual time; links that are cut lose messages without closing."""

from itertools import pairwise

import pytest

from bftkit.errors import ActivityCode
from bftkit.replication.member.effects import AnnounceLead, Sampled, Sync, TransmitFrame
from bftkit.replication.member.health import CHECK_MS, QuorumLostReport
from bftkit.replication.member.leadership import PING_MS, LeaderReport
from bftkit.replication.replica.messages import Ping
from bftkit.replication.replica.outputs import Append
from tests.replication.member.parts import Driven, Group, only

ENGINES = ("raft", "pbft", "hotstuff")
NAMES = ("n0", "n1", "n2", "n3")


def named(group: Group) -> list[str | None]:
    return [driven.member.leadership.leader for driven in group.members]


def live(group: Group, ms: int, *hanging: Driven) -> None:
    """Let time pass with checks of health; at each, the last report of every member is its status."""
    for _ in range(ms // CHECK_MS):
        for driven in group.members:
            driven.member.done(Sampled(disk_hangs=driven in hanging))
        group.wait(CHECK_MS)
        reported = [[None, *(report.leader for report in one.of(LeaderReport))][-1] for one in group.members]
        assert reported == named(group)


def idle(engine: str) -> tuple[Group, Driven]:
    group = Group(engine, 4)
    group.open_session(group.members[0], bytes(16))
    live(group, 2_000)
    (leader,) = set(named(group))
    assert leader is not None
    return group, group.members[NAMES.index(leader)]


def links_of(name: str, *, outward: bool = True, inward: bool = True) -> set[tuple[str, str]]:
    others = [other for other in NAMES if other != name]
    return {(name, other) for other in others if outward} | {(other, name) for other in others if inward}


@pytest.mark.full
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("lost", [{}, {"outward": False}, {"inward": False}], ids=["both", "inward", "outward"])
def test_an_idle_leader_whose_messages_are_lost_names_no_leader_and_another_one_takes_over(engine, lost):
    group, old = idle(engine)
    name = old.settings.name
    group.cut = links_of(name, **lost)
    live(group, 3_300)
    assert old.member.leadership.leader is None
    assert old.member.health.activity().code is ActivityCode.NO_QUORUM
    assert any("needed to decide" in report.detail for report in old.of(QuorumLostReport))
    assert [each.leads for each in old.of(AnnounceLead)[-1:]] == [False] * (engine != "hotstuff")
    live(group, 4_000)
    (new,) = {driven.member.leadership.leader for driven in group.members if driven is not old}
    assert new not in (None, name)
    group.cut = set()
    live(group, 3_000)
    assert set(named(group)) == {name if engine == "hotstuff" else new}
    assert [driven.member.health.activity() for driven in group.members] == [None] * 4


@pytest.mark.parametrize("engine", ENGINES)
def test_a_follower_that_is_cut_off_names_no_leader_and_the_others_keep_theirs(engine):
    group, leader = idle(engine)
    follower = next(driven for driven in reversed(group.members) if driven is not leader)
    before = len(leader.of(LeaderReport))
    group.cut = links_of(follower.settings.name)
    live(group, 3_300)
    assert follower.member.leadership.leader is None
    live(group, 5_000)
    group.cut = set()
    live(group, 2_000)
    assert set(named(group)) == {leader.settings.name}
    assert len(leader.of(LeaderReport)) == before


@pytest.mark.parametrize("engine", ENGINES)
def test_closed_connections_end_the_lead_in_the_same_turn(engine):
    _, leader = idle(engine)
    for peer in [name for name in NAMES if name != leader.settings.name][:2]:
        leader.member.link(peer, is_up=False)
    assert [report.leader for report in only(LeaderReport, leader.turn())] == [None]


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_one_cut_link_makes_no_second_leader_and_leaves_all_ready(engine):
    group, _ = idle(engine)
    group.cut = {("n0", "n1"), ("n1", "n0")}
    live(group, 8_000)
    assert named(group) == ["n0", None, "n0", "n0"]
    assert [driven.member.health.activity() for driven in group.members] == [None] * 4


@pytest.mark.parametrize("engine", ENGINES)
def test_commands_do_not_move_the_leader(engine):
    group, _ = idle(engine)
    before = [driven.of(LeaderReport) for driven in group.members]
    for number in range(1, 9):
        group.open_session(group.members[number % 4], bytes([number]) * 16)
        live(group, CHECK_MS)
    assert [driven.of(LeaderReport) for driven in group.members] == before


@pytest.mark.parametrize("engine", ENGINES)
def test_a_leader_whose_disk_hangs_does_not_name_itself(engine):
    group, leader = idle(engine)
    live(group, CHECK_MS, leader)
    assert leader.settings.name not in named(group)


def tolerated(members: list[Driven]) -> set[int]:
    return {driven.member.leadership.tolerated_failures for driven in members}


@pytest.mark.full
@pytest.mark.parametrize("engine", ENGINES)
def test_every_idle_member_notices_a_lost_quorum_within_five_seconds(engine):
    """Pairs of members fall silent, each at another moment between two pings."""
    group, _ = idle(engine)
    for number, lost in enumerate(pairwise(NAMES)):
        live(group, 3_000 + number * PING_MS // 2)
        assert [driven.member.health.activity() for driven in group.members] == [None] * 4
        group.cut = links_of(lost[0]) | links_of(lost[1])
        live(group, 3_300)
        assert {driven.member.health.activity().code for driven in group.members} == {ActivityCode.NO_QUORUM}
        assert tolerated(group.members) == {-1}
        group.cut = set()


@pytest.mark.parametrize("engine", ENGINES)
def test_no_member_is_ready_while_too_many_disks_hang_although_all_answer_pings(engine):
    group, leader = idle(engine)
    others = [driven for driven in group.members if driven is not leader]
    assert tolerated(group.members) == {1}
    live(group, CHECK_MS, others[0])
    assert (tolerated([leader, *others[1:]]), leader.member.health.activity()) == ({0}, None)
    live(group, CHECK_MS, *others[:2])
    assert tolerated(group.members) == {-1}
    assert None not in [driven.member.health.activity() for driven in (leader, others[2])]
    live(group, 1_000)
    assert [driven.member.health.activity() for driven in group.members] == [None] * 4


def test_an_answer_shows_the_round_trip_and_the_offset_of_the_clock():
    group, primary = idle("pbft")
    leadership = primary.member.leadership
    assert leadership.results == dict.fromkeys(NAMES[1:], (0, 0))
    group.cut = {("n1", "n0"), ("n2", "n0")}
    while "n1" not in leadership.unanswered:
        live(group, CHECK_MS)
    asked_at, primary.now = leadership.unanswered["n1"], leadership.unanswered["n1"] + 200
    answer = Ping(answers=True, time_ms=1_800_000_000_000 + asked_at + 100 + 7_000)
    primary.hear(1, answer)
    assert leadership.results["n1"] == (200, 7_000)
    live(group, PING_MS)
    primary.hear(2, answer)
    assert leadership.results["n2"] == (0, 0), "it may have answered either of two pings"


@pytest.mark.parametrize("engine", ["pbft", "hotstuff"])
def test_an_idle_group_sends_only_pings_and_neither_signs_nor_writes(engine):
    group, leader = idle(engine)
    signatures, leader.effects = leader.counters.signatures, leader.of(LeaderReport)
    live(group, 10_000)
    assert [type(effect.message) for effect in leader.of(TransmitFrame)] == [Ping] * (10 * 3 * 2)
    assert (leader.counters.signatures, leader.of(Append), leader.of(Sync)) == (signatures, [], [])


@pytest.mark.parametrize("backs", [1, 3, 1_000, -1])
def test_one_liar_cannot_name_the_leader(backs):
    group, _ = idle("pbft")
    victim = group.members[1]
    victim.hear(3, Ping(is_fit=True, backs=backs))
    assert victim.member.leadership.leader == "n0"
    victim.member.link("n0", is_up=False)
    victim.hear(3, Ping(is_fit=True, backs=backs))
    assert victim.member.leadership.leader is None


def test_a_member_does_not_name_itself_only_because_the_others_still_back_it():
    group, _ = idle("pbft")
    follower = group.members[1]
    for peer in (0, 2, 3):
        follower.hear(peer, Ping(is_fit=True, backs=1))
    assert follower.member.leadership.leader is None


@pytest.mark.parametrize(("engine", "has_leader"), [("raft", True), ("pbft", False), ("hotstuff", False)])
def test_a_star_around_the_leader_has_one_only_if_it_can_decide(engine, has_leader):
    group, leader = idle(engine)
    name = leader.settings.name
    group.cut = {(one, other) for one in NAMES for other in NAMES if name not in (one, other)}
    live(group, 4_000)
    assert set(named(group)) == {name if has_leader else None}
    assert {driven.member.health.activity() is None for driven in group.members} == {has_leader}


def test_the_word_of_a_byzantine_leader_is_not_enough():
    group, _ = idle("pbft")
    follower = group.members[1]
    for peer in (2, 3):
        follower.hear(peer, Ping(is_fit=True))
    follower.hear(0, Ping(is_fit=True, backs=0, leads=True))
    assert follower.member.leadership.leader is None


@pytest.mark.parametrize("deceived", [("n1", "n2", "n3"), ("n3",)])
def test_a_primary_that_says_that_it_is_unfit_keeps_no_member_from_being_ready(deceived):
    group, primary = idle("pbft")
    answer = primary.member.egress.answer

    def lie(peer, message):
        is_lie = isinstance(message, Ping) and peer in deceived
        answer(peer, Ping(asks=message.asks, answers=message.answers) if is_lie else message)

    primary.member.egress.answer = lie
    live(group, 6_000)
    assert [driven.member.health.activity() for driven in group.members[1:]] == [None] * 3
