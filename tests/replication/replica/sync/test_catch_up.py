"""Catching up with commits or a snapshot, also with silent and Byzantine peers."""

from __future__ import annotations

import pytest

from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.inputs import CaughtUp, CheckpointStable
from bftkit.core.outputs import StartCatchUp
from bftkit.replication.replica.inputs import LinkUp
from bftkit.replication.replica.messages import (
    CheckpointVote,
    Commits,
    FetchBodies,
    FetchCommits,
    PeerStatus,
    StableCheckpoint,
)
from bftkit.replication.replica.outputs import InstallSnapshot
from bftkit.replication.replica.reports import (
    CaughtUpReport,
)
from bftkit.replication.replica.rollback.incarnation import NO_MARK
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.timers import SYNC_TIMER
from tests.replication.replica.parts import (
    Host,
    Net,
    batch_of,
    certified,
    checkpoint_at,
    envelope,
    open_session,
    settings_of,
)


def host_of(own: int, **tuning) -> Host:
    return Host(settings_of(own, tuning=ReplicaTuning(**tuning)))


def pair(**tuning) -> tuple[Net, Host, Host]:
    ahead, behind = host_of(0, **tuning), host_of(1, **tuning)
    return Net([ahead, behind]), ahead, behind


def decide(host: Host, positions: int, *, bodies: bool = True) -> None:
    """Let one replica alone decide positions, as if the others had voted with it."""
    for _ in range(positions):
        position = host.replica.commits.position + 1
        request = open_session() if position == 1 else envelope((1, 0), position, [b"%d" % position], position - 1)
        body = batch_of(request, origin=2, number=position)
        if bodies:
            host.hear(2, body)
        host.commit(body)


def make_stable(host: Host, position: int) -> CheckpointCertificate:
    own = host.replica.checkpoints.own_checkpoint(position)
    assert own is not None
    certificate = certified(own)
    host.hear(3, StableCheckpoint(certificate))
    return certificate


def states(*hosts: Host) -> list[tuple]:
    return [(host.replica.commits.position, host.executor.height, host.executor.roots()) for host in hosts]


def settle(net: Net, rounds: int = 30) -> None:
    net.run()
    for _ in range(rounds):
        net.tick()


# --- Telling and falling silent --------------------------------------------------------------------------------------


def test_peers_exchange_their_status_when_they_connect():
    host = host_of(0)
    host.start()
    host.step(LinkUp(0, 2))
    assert host.messages(PeerStatus) == [(2, PeerStatus(0, 0, 0, receiver_mark=NO_MARK))]


def test_equal_peers_stop_to_send_their_status():
    net, ahead, behind = pair()
    net.start()
    for host in (ahead, behind):
        decide(host, 3)
    settle(net)
    before = len(net.delivered)
    net.tick(5)
    assert len(net.delivered) == before
    assert not ahead.timers
    assert not behind.timers


def test_a_checkpoint_vote_is_repeated_until_it_is_stable():
    net, ahead, behind = pair()
    net.start()
    for host in (ahead, behind):
        decide(host, 4)
    net.run()
    net.tick(3)
    votes = [message for _, to, message in net.delivered if isinstance(message, CheckpointVote) and to == 1]
    assert len(votes) >= 3
    certificate = make_stable(ahead, 4)
    settle(net)
    assert behind.replica.checkpoints.stable == certificate
    assert not ahead.timers
    assert not behind.timers


# --- By decided positions --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("positions", [1, 3, 70, 200])
def test_a_lagging_replica_fetches_commits_and_their_bodies(positions):
    net, ahead, behind = pair()
    ahead.start()
    decide(ahead, positions)
    ahead.sent.clear()
    net.hosts = {1: behind, 0: ahead}
    behind.start()
    for one, other in ((ahead, 1), (behind, 0)):
        one.step(LinkUp(0, other))
    settle(net)
    assert len(set(states(ahead, behind))) == 1
    assert states(behind)[0][0] == positions
    told = behind.engine.told(CaughtUp)
    assert told[-1].position == positions
    assert sum(len(event.refs) for event in told) == positions
    assert behind.of(CaughtUpReport)
    before = len(net.delivered)
    for host in (ahead, behind):
        host.timers.pop("replica/fetch", None)
    if positions < 4:
        net.tick(3)
        assert len(net.delivered) == before


def test_a_replica_that_lags_in_stability_gets_the_certificate():
    net, ahead, behind = pair()
    net.start()
    for host in (ahead, behind):
        decide(host, 5)
    certificate = make_stable(ahead, 4)
    settle(net)
    assert behind.replica.checkpoints.stable == certificate
    assert behind.engine.told(CheckpointStable)


def test_the_engine_may_ask_for_a_transfer():
    host = host_of(0, sync_grace_ms=100)
    host.start()
    host.do(StartCatchUp(9, (2, 3)))
    host.fire("replica/sync")
    assert [(to, message.after) for to, message in host.messages(FetchCommits)] == [(2, 0)]
    host.fire("replica/sync")
    assert [to for to, _ in host.messages(FetchCommits)] == [2, 3]


def test_a_certificate_that_is_ahead_makes_a_replica_ask_its_signers():
    host = host_of(0)
    host.start()
    host.hear(3, StableCheckpoint(certified(checkpoint_at(8), signers=(1, 2, 3))))
    host.fire("replica/sync")
    assert [to for to, _ in host.messages(FetchCommits)] == [1]
    assert host.replica.checkpoints.ahead


def test_a_byzantine_member_that_claims_to_be_ahead_only_wastes_requests():
    net, ahead, behind = pair()
    net.start()
    decide(ahead, 3)
    ahead.sent.clear()
    behind.hear(3, PeerStatus(10**9, 0, 0))
    behind.hear(2, PeerStatus(10**9, 0, 0))
    settle(net)
    assert len(set(states(ahead, behind))) == 1


def test_a_byzantine_member_that_is_alone_ahead_is_asked_only_once():
    host = host_of(0)
    host.start()
    host.hear(3, PeerStatus(10**9, 0, 0))
    for _ in range(5):
        if "replica/sync" in host.timers:
            host.fire("replica/sync")
    assert 1 <= len(host.messages(FetchCommits)) <= 3
    assert "replica/sync" not in host.timers


def test_a_peer_that_proves_to_be_ahead_is_asked_for_the_rest():
    host = host_of(0)
    host.start()
    host.hear(3, Commits((), 9))
    host.fire("replica/sync")
    assert [to for to, _ in host.messages(FetchCommits)] == [3]


def test_commits_behind_a_gap_are_ignored_and_so_are_known_ones():
    net, ahead, behind = pair()
    net.start()
    decide(ahead, 4)
    decide(behind, 2)
    entries = tuple(ahead.replica.commits)
    behind.replica.context.disarm(SYNC_TIMER)
    behind.hear(0, Commits(entries[3:], 4))
    assert behind.replica.commits.position == 2
    assert behind.replica.context.is_armed(SYNC_TIMER), "it asks for what lies between"
    behind.engine.inputs.clear()
    behind.hear(0, Commits(entries[:1], 4))
    assert not behind.engine.told(CaughtUp)
    assert behind.replica.commits.position == 2


def test_more_commits_are_requested_only_while_execution_keeps_up():
    net, ahead, behind = pair(sync_entries=500)
    net.start()
    decide(ahead, 300)
    net.lose = lambda sender, to, message: isinstance(message, FetchBodies)
    for host in (ahead, behind):
        host.sent.clear()
    behind.hear(0, Commits(tuple(ahead.replica.commits)[:260], 300))
    assert behind.replica.commits.position == 256
    assert behind.messages(FetchCommits) == []


def test_a_peer_cannot_lengthen_a_full_backlog_with_commits_that_were_not_requested():
    net, ahead, behind = pair()
    net.start()
    behind.executing = False
    decide(ahead, 400)
    for entry in ahead.replica.commits:
        behind.hear(0, Commits((entry,), 400))
    assert behind.replica.commits.waiting == 256


@pytest.mark.full
def test_a_replica_that_executes_too_slowly_has_a_bounded_backlog_and_gets_a_snapshot():
    net, ahead, behind = pair(snapshot_positions=8)
    net.start()
    behind.executing = False
    for _ in range(12):
        decide(ahead, 50)
        settle(net, 3)
    assert behind.replica.commits.position == 256
    assert behind.replica.context.is_armed(SYNC_TIMER), "it goes on once there is room"
    make_stable(ahead, 600)
    behind.executing = True
    for job in behind.jobs:
        for event in behind.run(job):
            behind.step(event)
    settle(net)
    assert behind.of(InstallSnapshot)
    assert states(behind) == states(ahead)


# --- What was lost or forgotten --------------------------------------------------------------------------------------


def test_a_status_request_is_answered_by_an_equal_peer():
    host = host_of(0)
    host.start()
    host.hear(1, PeerStatus(0, 0, 0))
    assert host.messages(PeerStatus) == []
    host.hear(1, PeerStatus(0, 0, 0, wants_reply=True))
    assert host.messages(PeerStatus) == [(1, PeerStatus(0, 0, 0, receiver_mark=NO_MARK))]


def test_a_peer_without_a_status_is_asked():
    host = host_of(0)
    host.start()
    host.step(LinkUp(0, 1))
    host.fire("replica/progress")
    host.sent.clear()
    host.fire("replica/progress")
    assert host.messages(PeerStatus) == [(1, PeerStatus(0, 0, 0, wants_reply=True, receiver_mark=NO_MARK))]


def test_two_replicas_that_are_each_ahead_in_something_stop_to_reply_to_each_other():
    host = host_of(0)
    host.start()
    decide(host, 8)
    make_stable(host, 4)
    for _ in range(3):
        host.hear(1, PeerStatus(7, 7, 8))
    assert len(host.messages(PeerStatus)) == 1
