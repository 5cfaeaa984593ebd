"""State transfer: download, installation and retries, also with slow and Byzantine sources."""

from __future__ import annotations

import msgspec
import pytest

from bftkit.client.reconfigure import prepare
from bftkit.replication.replica.inputs import ChunksLost, LinkUp, OrderControlCommand, SnapshotInstalled
from bftkit.replication.replica.messages import (
    CheckpointVote,
    Commits,
    FetchSnapshot,
    PeerStatus,
    SnapshotAvailable,
    SnapshotChunk,
)
from bftkit.replication.replica.outputs import InstallSnapshot
from bftkit.replication.replica.reports import (
    HaltedReport,
    RejectedReport,
    UnsignedReport,
)
from bftkit.replication.replica.settings import ReplicaTuning
from tests.replication.replica.epochs.changes import OPERATOR, change_of, governed, place
from tests.replication.replica.parts import Host, Net, certified, checkpoint_at
from tests.replication.replica.sync.fetching import (
    STATE,
    chunk,
    download_of,
    fetched,
    fetching,
    offered,
    send_all,
    state_of,
)
from tests.replication.replica.sync.test_catch_up import decide, host_of, make_stable, pair, settle, states


def snapshot_pair(positions: int = 10, **tuning) -> tuple[Net, Host, Host]:
    """One who has trimmed its log at position 8, and one who knows nothing yet."""
    net, ahead, behind = pair(snapshot_positions=8, snapshot_chunk_bytes=16, **tuning)
    ahead.start()
    decide(ahead, positions)
    make_stable(ahead, 8)
    assert ahead.saved is not None
    assert ahead.replica.commits.base == 8
    ahead.sent.clear()
    ahead.timers.clear()
    return net, ahead, behind


def connect(net: Net, ahead: Host, behind: Host) -> None:
    behind.start()
    for one, other in ((ahead, behind.own), (behind, ahead.own)):
        one.step(LinkUp(0, other))
    net.run()


def test_a_replica_behind_a_trimmed_log_installs_a_snapshot_and_then_fetches_the_rest():
    net, ahead, behind = snapshot_pair()
    connect(net, ahead, behind)
    settle(net)
    assert len(set(states(ahead, behind))) == 1
    chunks = [message for _, _, message in net.delivered if isinstance(message, SnapshotChunk)]
    assert len(chunks) > 3
    assert behind.replica.checkpoints.stable.position == 8
    assert behind.replica.guard.low_watermark == 8
    assert behind.replica.serving.snapshot is not None
    assert behind.replica.commits.base == 8
    assert behind.saved == ahead.saved
    again = behind.restarted()
    again.start()
    assert states(again) == states(ahead)


def test_a_snapshot_that_is_damaged_after_its_installation_is_fetched_again():
    """The log goes on from it, and nothing else on the disk leads there."""
    net, ahead, behind = snapshot_pair()
    connect(net, ahead, behind)
    settle(net)
    net.part(0, 1)
    again = Host(behind.settings, records=behind.records)
    assert again.replica.commits.lacks_state
    assert again.replica.commits.position == 10
    assert again.replica.checkpoints.stable.position == 8
    net.hosts[1] = again
    connect(net, ahead, again)
    settle(net)
    assert states(again) == states(ahead)


def test_a_replica_with_a_damaged_snapshot_installs_none_that_is_older_than_its_log():
    """It could not go on from there, and would be given what was decided since in place of a newer state."""
    net, ahead, behind = snapshot_pair()
    connect(net, ahead, behind)
    settle(net)
    again = Host(behind.settings, records=behind.records)
    again.start()
    again.hear(2, offered(again, certificate=certified(checkpoint_at(4, 4))))
    assert again.replica.state_transfer.download is None
    again.hear(2, offered(again))
    assert download_of(again).certificate.position == again.replica.commits.base == 8


def test_a_snapshot_below_the_stable_checkpoint_does_not_move_it_back():
    """The replica has lost the snapshot at 16. Its log continues from there to a stable checkpoint without one."""
    net, ahead, behind = pair(snapshot_positions=16, snapshot_chunk_bytes=16)
    ahead.start()
    decide(ahead, 18)
    make_stable(ahead, 16)
    connect(net, ahead, behind)
    settle(net)
    for host in (ahead, behind):
        decide(host, 8)
    stable = make_stable(behind, 24)
    net.part(0, 1)
    again = net.hosts[1] = Host(behind.settings, records=behind.records)
    assert again.replica.commits.lacks_state
    connect(net, ahead, again)
    settle(net)
    assert again.saved == ahead.saved
    assert states(again) == states(ahead)
    assert again.replica.checkpoints.stable == stable
    assert not again.of(UnsignedReport), "it votes for checkpoints that it has left behind"


def test_an_installed_snapshot_does_not_entitle_to_vote_again():
    net, ahead, behind = snapshot_pair()
    behind.replica.guard.min_view = 5
    connect(net, ahead, behind)
    settle(net)
    assert behind.replica.guard.min_view == 5


def test_a_snapshot_that_does_not_match_its_certificate_is_refused_and_its_source_ignored():
    net, ahead, behind = snapshot_pair()
    good = ahead.saved
    assert good is not None
    ahead.saved = (good[0], STATE)
    ahead.replica.serving.snapshot = (good[0], ahead.head_of(ahead.saved[1]))
    net.lose = lambda sender, to, message: to != 1 and sender == 1 and isinstance(message, CheckpointVote)
    connect(net, ahead, behind)
    settle(net, 3)
    assert behind.replica.commits.position == 0
    assert behind.executor.height == 0
    assert behind.of(RejectedReport)
    installs = len(behind.of(InstallSnapshot))
    ahead.step(LinkUp(0, 1))
    settle(net)
    assert len(behind.of(InstallSnapshot)) == installs == 0
    helper = host_of(2, snapshot_positions=8, snapshot_chunk_bytes=16)
    helper.start()
    decide(helper, 10)
    make_stable(helper, 8)
    helper.sent.clear()
    net.hosts[2] = helper
    for one, other in ((helper, 1), (behind, 2)):
        one.step(LinkUp(0, other))
    settle(net)
    assert states(behind) == states(helper)


def test_a_stalled_download_is_requested_until_it_continues():
    net, ahead, behind = snapshot_pair()
    net.lose = lambda sender, to, message: isinstance(message, SnapshotChunk) and message.number > 0
    connect(net, ahead, behind)
    settle(net, 1)
    assert behind.replica.state_transfer.download is not None
    settle(net, 6)
    asked = [message.number for _, _, message in net.delivered if isinstance(message, FetchSnapshot)]
    assert asked.count(asked[1]) > 1
    assert asked.count(0) == 1
    assert behind.replica.commits.position == 0
    net.lose = lambda sender, to, message: False
    for one, other in ((ahead, 1), (behind, 0)):
        one.step(LinkUp(0, other))
    settle(net)
    assert states(behind) == states(ahead)


def test_a_download_whose_source_disconnects_continues_later():
    net, ahead, behind = snapshot_pair()
    net.lose = lambda sender, to, message: isinstance(message, SnapshotChunk) and message.number > 0
    connect(net, ahead, behind)
    behind.fire("replica/sync")
    net.run()
    assert behind.replica.state_transfer.download is not None
    net.part(0, 1)
    assert behind.replica.state_transfer.download is None
    net.lose = lambda sender, to, message: False
    for one, other in ((ahead, 1), (behind, 0)):
        one.step(LinkUp(0, other))
    settle(net)
    assert states(behind) == states(ahead)


def test_useless_snapshot_offers_are_ignored():
    host = host_of(0)
    host.start()
    decide(host, 9)
    host.sent.clear()
    host.hear(2, offered(host))
    assert host.messages(FetchSnapshot) == []
    behind = host_of(0)
    behind.start()
    head = behind.head_of(STATE)
    for change in ({"size": 0}, {"chunk_bytes": 0}, {"chunk_bytes": 7}):
        behind.hear(2, offered(behind, head=msgspec.structs.replace(head, **change)))
    assert len(behind.of(RejectedReport)) == 3
    behind.hear(2, offered(behind))
    behind.hear(3, offered(behind))
    assert [to for to, _ in behind.messages(FetchSnapshot)] == [2]
    behind.hear(3, offered(behind, state_of(1), certificate=certified(checkpoint_at(12, 12))))
    assert [to for to, _ in behind.messages(FetchSnapshot)] == [2], "what moves is left alone"


def test_chunks_of_other_states_are_ignored_and_each_chunk_counts_once():
    host = host_of(0, snapshot_chunk_bytes=60)
    host.start()
    host.hear(2, offered(host))
    download = download_of(host)
    host.hear(2, host.chunk_of(STATE, 4, 0, ()))
    host.hear(2, host.chunk_of(state_of(1), 8, 0, ()))
    assert download.received == 0
    host.hear(2, chunk(host, 0))
    host.hear(2, chunk(host, 0))
    assert fetched(host) == 1
    host.executing = False
    send_all(host)
    (install,) = host.of(InstallSnapshot)
    assert install.head == host.head_of(STATE)
    assert host.replica.state_transfer.installing is download


def test_a_replica_that_lacks_only_discarded_bodies_installs_a_snapshot():
    net, ahead, behind = pair(snapshot_positions=8, snapshot_chunk_bytes=16)
    net.start()
    decide(ahead, 10)
    entries = tuple(ahead.replica.commits)
    make_stable(ahead, 8)
    for host in (ahead, behind):
        host.sent.clear()
    behind.hear(0, Commits(entries, 10))
    assert behind.replica.commits.position == 10
    assert behind.executor.height == 0
    settle(net)
    assert states(behind) == states(ahead)
    assert behind.replica.commits.base == 8


def test_commits_above_a_snapshot_are_executed_after_its_installation():
    """The bodies above had arrived before: nothing else would set their execution going."""
    net, ahead, behind = pair(snapshot_positions=8, snapshot_chunk_bytes=10**6)
    net.start()
    decide(ahead, 10)
    entries = tuple(ahead.replica.commits)
    bodies = [ahead.bodies[ref.digest] for entry in entries[8:] for ref in entry.refs]
    certificate = make_stable(ahead, 8)
    assert ahead.saved is not None
    behind.hear(0, Commits(entries, 10))
    for body in bodies:
        behind.hear(2, body)
    assert behind.executor.height == 0
    state = ahead.saved[1]
    behind.hear(0, SnapshotAvailable(certificate, behind.head_of(state)))
    send_all(behind, state)
    assert behind.replica.commits.executed == 10
    assert states(behind) == states(ahead)


def test_a_pending_snapshot_above_the_installed_one_is_saved_when_it_is_certified():
    net, ahead, behind = pair(snapshot_positions=8, snapshot_chunk_bytes=10**6)
    net.start()
    decide(ahead, 17)
    entries = tuple(ahead.replica.commits)
    bodies = [ahead.bodies[ref.digest] for entry in entries for ref in entry.refs]
    votes = {message.checkpoint.position: message for _, message in ahead.messages(CheckpointVote)}
    certificate, state = certified(votes[8].checkpoint), ahead.kept[8]
    behind.hear(0, Commits(entries, 17))
    behind.hear(0, SnapshotAvailable(certificate, behind.head_of(state)))
    behind.executing = False
    send_all(behind, state)
    for body in bodies:
        behind.hear(2, body)
    assert list(behind.replica.pending_snapshots) == [8, 16]
    behind.executing = True
    install, *executions = behind.jobs
    for event in behind.run(install):
        behind.step(event)
    assert list(behind.replica.pending_snapshots) == [16]
    for job in executions:
        for event in behind.run(job) if job.position > 8 else ():
            behind.step(event)
    make_stable(behind, 16)
    assert behind.saved is not None
    assert behind.saved[0].position == 16


def test_a_reconfiguration_that_began_above_a_snapshot_survives_its_installation():
    """Otherwise the replica would miss the end of its epoch, and execute and answer what lies behind it."""
    genesis, tuning = governed(), ReplicaTuning(snapshot_chunk_bytes=10**6)
    ahead, behind = (Host(place(own, genesis, tuning)) for own in (0, 1))
    ahead.start()
    behind.start()
    decide(ahead, 8)
    state = b"".join(ahead.executor.snapshot())
    ahead.step(OrderControlCommand(0, prepare(genesis, change_of(genesis), [OPERATOR])))
    ahead.commit(*ahead.replica.tracks.undecided)
    entries = tuple(ahead.replica.commits)
    own = ahead.replica.checkpoints.own_checkpoint(8)
    assert own is not None
    behind.hear(0, Commits(entries, 9))
    behind.hear(0, SnapshotAvailable(certified(own), behind.head_of(state)))
    behind.executing = False
    send_all(behind, state)
    for entry in entries:
        for ref in entry.refs:
            behind.hear(2, ahead.bodies[ref.digest])
    opened = behind.replica.changes.open
    assert opened is not None
    for event in behind.run(behind.jobs[0]):
        behind.step(event)
    assert behind.replica.checkpoints.stable.position == 8
    assert behind.replica.changes.open == opened


def test_a_snapshot_with_a_different_log_halts_the_replica():
    host = host_of(0)
    host.start()
    host.executing = False
    for _ in range(8):
        host.commit()
    other = certified(checkpoint_at(8, 3))
    host.step(SnapshotInstalled(0, other, host.head_of(STATE)))
    assert "position 8" in host.replica.halted
    assert host.of(HaltedReport)


def test_a_snapshot_that_the_application_has_passed_is_not_fetched_again():
    host = fetching(2)
    host.executing = False
    host.hear(2, PeerStatus(8, 8, 8))
    send_all(host)
    host.step(SnapshotInstalled(0, certified(checkpoint_at(8, 8)), host.head_of(STATE), is_outdated=True))
    assert host.replica.state_transfer.installing is None
    assert "replica/sync" in host.timers
    host.hear(2, offered(host))
    assert host.replica.state_transfer.download is None
    host.hear(2, offered(host, certificate=certified(checkpoint_at(12, 12))))
    assert host.replica.state_transfer.download is not None


def test_a_snapshot_whose_chunks_were_lost_here_is_fetched_again_without_a_failure():
    host = fetching(2)
    host.executing = False
    send_all(host)
    host.step(ChunksLost(0, host.head_of(STATE)))
    host.hear(2, offered(host))
    assert download_of(host).received == 0
    assert host.replica.state_transfer.failures == 0


def test_a_snapshot_that_does_not_fit_on_the_disk_is_fetched_at_growing_intervals():
    host = fetching(2)
    host.executing = False
    rests, lost = [], ChunksLost(0, host.head_of(STATE))
    for _ in range(12):
        for _ in range(3):
            host.step(lost)  # of several chunks, and it counts once
        began = host.now
        while host.replica.state_transfer.download is None:
            host.now += 500
            host.hear(2, offered(host))
            host.fire("replica/sync")
        rests.append(host.now - began)
    assert rests == sorted(rests)
    assert rests[0] == 500, "at first at once"
    assert 60_000 < rests[-1] == rests[-2] < 300_000
    send_all(host)
    certificate, head = host.of(InstallSnapshot)[0].certificate, lost.head
    host.step(SnapshotInstalled(0, certificate, head))
    assert host.replica.state_transfer.lost_chunks == 0


def test_the_result_of_an_installation_from_an_earlier_epoch_does_not_affect_the_present_one():
    host = fetching(2)
    host.executing = False
    send_all(host)
    earlier = host.of(InstallSnapshot)[0]
    transfer = host.replica.state_transfer
    transfer.enter_epoch()
    host.hear(2, offered(host, state_of(1), certificate=certified(checkpoint_at(12, 12))))
    send_all(host, state_of(1))
    installing = transfer.installing
    assert installing is not None
    host.step(ChunksLost(0, earlier.head))
    host.step(SnapshotInstalled(0, earlier.certificate, earlier.head, is_outdated=True))
    assert transfer.installing is installing
    assert transfer.failures == 0


def test_a_snapshot_being_installed_during_an_epoch_change_is_not_fetched_again():
    host = fetching(2)
    host.executing = False
    send_all(host)
    host.replica.state_transfer.enter_epoch()
    host.sent.clear()
    host.hear(2, offered(host))
    host.fire("replica/sync")
    assert not host.messages(FetchSnapshot)
    host.step(ChunksLost(0, host.head_of(STATE)))
    host.fire("replica/sync")
    assert host.messages(FetchSnapshot)


def test_an_installed_snapshot_clears_the_failures_of_its_source_and_all_offers():
    net, ahead, behind = snapshot_pair()
    behind.replica.state_transfer.last_failure[0] = behind.replica.state_transfer.failures = 5
    connect(net, ahead, behind)
    settle(net)
    assert states(behind) == states(ahead)
    assert behind.replica.state_transfer.last_failure == [0, 0, 0, 0]
    assert behind.replica.state_transfer.offers == [None] * 4


@pytest.mark.parametrize("executed", [0, 12])
def test_a_snapshot_that_this_replica_has_overtaken_is_no_misbehaviour(executed):
    host = fetching(2)
    host.executing = False
    send_all(host)
    install, host.executing = host.jobs.pop(), True
    decide(host, executed)
    assert host.replica.commits.executed == executed
    host.step(SnapshotInstalled(0, install.certificate, install.head, is_outdated=True))
    assert not host.of(RejectedReport)
    assert host.replica.state_transfer.installing is None
    assert "replica/sync" in host.timers
