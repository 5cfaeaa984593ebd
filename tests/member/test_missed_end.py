"""A member that may have missed the end of Raft follows its leader, but answers only once a majority confirms it."""

from itertools import permutations

import pytest

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.inputs import Received
from bftkit.core.merkle import MerkleRoot
from bftkit.core.outputs import ReadIndexReady
from bftkit.execution.requests import SESSION_NOT_OPEN_YET, Busy, SessionOpened
from bftkit.execution.sessions import TAG_BYTES
from bftkit.member import requests
from bftkit.member.effects import Announce, Applied, RunQueries, Sampled
from bftkit.member.health import HEARS_TOO_FEW
from bftkit.member.reads import Read
from bftkit.plugins import load_engine
from bftkit.replica.inputs import EngineLoaded, SnapshotInstalled
from bftkit.replica.messages import EpochTransitions, PeerStatus
from bftkit.replica.outputs import Execute
from bftkit.wire.auth import SigningKey
from bftkit_raft.messages import AppendEntries, LogEntry
from tests.member.parts import Driven, Group, Line, command, opening, settings_with
from tests.replica.epochs.changes import SPECS, governed, link_from
from tests.replica.parts import batch_of


def connected_to(*peers: int, members: int = 4, engine: str = "raft", **options) -> Driven:
    """Return member 0, to which these members have said that they are in its epoch."""
    driven = Driven(settings_with(engine, genesis=governed(members, spec=load_engine(engine), **options)))
    driven.member.start(b"")
    for peer in peers:
        greet(driven, peer)
    driven.sync()
    return driven


def greet(driven: Driven, peer: int, epoch: int = 0) -> None:
    driven.member.link(f"n{peer}", is_up=True)
    driven.turn(Received(driven.now, peer, PeerStatus(0, 0, 0), epoch))


def lead(driven: Driven, sessions: int = 1) -> Line:
    """Let member 1 have sessions opened as a leader does, or a liar; return the connection of their client."""
    line = driven.connect()
    body = batch_of(*(opening(driven.executor.domain, bytes([number]) * 16) for number in range(sessions)))
    driven.hear(1, body, AppendEntries(1, 0, 0, (LogEntry(1, (body.ref,)),), 1, 1))
    while driven.syncing is not None:
        driven.sync()
    (job,) = driven.of(Execute)
    driven.execute(job)
    driven.turn()
    return line


def learn_of_the_end(driven: Driven) -> None:
    driven.turn(Received(driven.now, 2, EpochTransitions((link_from(driven.settings.genesis),)), 1))
    driven.turn(EngineLoaded(driven.now, "other", SPECS["other"]))
    assert driven.replica.settings.epoch == 1


def test_a_liar_that_comes_first_has_its_commits_executed_but_never_answered():
    driven = connected_to(1)
    line = lead(driven)
    assert (driven.executor.height, line.replies) == (1, [])
    for peer in (2, 3):
        greet(driven, peer, epoch=1)
    assert not line.replies
    learn_of_the_end(driven)
    assert not line.replies


def test_held_replies_leave_as_soon_as_a_majority_confirms_the_epoch():
    driven = connected_to(1)
    line = lead(driven)
    greet(driven, 2)
    driven.turn()
    assert [type(reply) for reply in line.replies] == [SessionOpened]


def test_held_replies_are_dropped_with_the_state_that_they_come_from():
    driven = connected_to(1)
    line = lead(driven)
    certificate = CheckpointCertificate(link_from(driven.settings.genesis).start, None)
    driven.turn(Applied([], [SnapshotInstalled(driven.now, certificate, MerkleRoot(1, 1, bytes(32)))]))
    greet(driven, 2)
    assert (driven.replica.doubt(), line.replies) == ("", [])


def test_held_replies_are_bounded(monkeypatch):
    monkeypatch.setattr(requests, "MAX_HELD_BYTES", 1)
    driven = connected_to(1)
    line = lead(driven, sessions=3)
    greet(driven, 2)
    assert len(line.replies) == 1


def test_a_read_waits_for_the_majority():
    driven = connected_to(1)
    driven.member.read(Read("reader"))
    driven.turn()
    driven.put_out(ReadIndexReady(1, 0))
    assert not driven.of(RunQueries)
    greet(driven, 2)
    assert driven.of(RunQueries) == [RunQueries(["reader"])]


def test_no_request_is_refused_for_good_because_of_a_session_in_doubt():
    driven = connected_to(1)
    lead(driven)
    line = driven.connect(SigningKey.generate())
    driven.send(line, command(driven.executor.domain, (1, 0), 1))
    driven.turn()
    assert [reply.reason for reply in line.replies] == [SESSION_NOT_OPEN_YET]


def test_clients_are_sent_elsewhere_although_enough_members_are_connected():
    driven = connected_to(1, 2)
    assert Announce("") in driven.turn(Sampled())
    driven.member.link("n2", is_up=True)
    assert Announce("it waits for a majority of the members to confirm its epoch") in driven.turn(Sampled())


def test_a_member_confirms_the_epoch_only_on_its_present_connection():
    for is_up in (True, False):
        driven = connected_to(1, 2)
        driven.member.link("n2", is_up=is_up)
        assert not lead(driven).replies
    driven.turn(Received(driven.now, 2, PeerStatus(0, 0, 0), 0))
    assert driven.replica.doubt()


def test_a_lost_confirmation_is_requested_again():
    driven = connected_to(1, 2)
    driven.wait(1_000)
    driven.member.link("n2", is_up=True)
    driven.turn()
    driven.sync()
    driven.effects.clear()
    driven.wait(1_000)
    assert any(status.wants_reply for status in driven.to("n2", PeerStatus))


@pytest.mark.parametrize(("members", "others"), [(4, 2), (5, 2), (6, 3), (7, 3)])
def test_a_majority_suffices_so_as_many_members_may_crash_as_before(members, others):
    assert not lead(connected_to(*range(1, others), members=members)).replies
    assert lead(connected_to(*range(1, others + 1), members=members)).replies


@pytest.mark.parametrize("options", [{"members": 3}, {"operators": ()}, {"engine": "pbft"}])
def test_a_group_that_cannot_lose_its_trust_needs_no_confirmation(options):
    assert not connected_to(**options).replica.doubt()


def test_a_client_of_a_follower_in_a_star_gets_its_result_from_the_leader():
    group = Group("raft", 5, genesis=governed(5, spec=load_engine("raft")))
    session = group.open_session(group.leader, bytes(16))
    followers = [driven for driven in group.members if driven is not group.leader]
    follower, request = followers[0], command(group.leader.executor.domain, session, 1)
    assert Announce("") in follower.turn(Sampled())
    for one, other in permutations(followers, 2):
        group.cut.add((one.settings.name, other.settings.name))
        one.member.link(other.settings.name, is_up=False)
    first, second = (driven.connect(tag=bytes(TAG_BYTES), one_suffices=True) for driven in (follower, group.leader))
    follower.send(first, request)
    group.run_until(lambda: follower.member.requests.held_bytes)
    assert Announce(HEARS_TOO_FEW) in follower.turn(Sampled())
    group.leader.send(second, request)
    group.run_until(lambda: second.replies)
    assert not first.replies
    assert not isinstance(second.replies[0], Busy)
