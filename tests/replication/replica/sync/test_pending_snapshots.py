"""Which states the application keeps, as the replica knows it."""

from __future__ import annotations

import pytest

from bftkit.replication.replica.messages import CheckpointVote, StableCheckpoint
from bftkit.replication.replica.outputs import STATES_KEPT
from bftkit.replication.replica.settings import ReplicaTuning
from bftkit.replication.replica.sync.checkpoints import PendingSnapshots
from tests.replication.replica.parts import Host, Net, certified, execute_up_to, settings_of
from tests.replication.replica.sync.test_catch_up import decide, host_of


def test_the_newest_executed_states_are_kept():
    pending = PendingSnapshots()
    for position in range(1, 9):
        pending.add(position)
    pending.executed(STATES_KEPT)
    assert list(pending) == list(range(1, 9))
    pending.executed(5)
    assert list(pending) == list(range(6 - STATES_KEPT, 9))
    assert pending.take_through(6) == 6
    assert list(pending) == [7, 8]
    assert pending.take_through(6) is None


def test_a_state_is_saved_while_many_positions_wait_for_execution():
    """Where execution lags all the time, no state would ever be saved."""
    host = host_of(0, snapshot_positions=4)
    host.start()
    host.executing = False
    decide(host, 4 * (STATES_KEPT + 2))
    for job in host.jobs[:4]:
        for event in host.run(job):
            host.step(event)
    own = host.replica.checkpoints.own_checkpoint(4)
    assert own is not None
    host.executing = True
    host.hear(3, StableCheckpoint(certified(own)))
    assert host.saved is not None
    assert host.saved[0].position == 4


def test_a_snapshot_whose_checkpoint_was_skipped_is_taken_again():
    host = Host(settings_of(0, tuning=ReplicaTuning(snapshot_positions=4)))
    host.start()
    for _ in range(8):
        host.commit()
    votes = {message.checkpoint.position: message for _, message in host.messages(CheckpointVote)}
    host.kept.clear()
    host.replica.pending_snapshots.take_through(8)
    host.replica.pending_snapshots.add(4)
    host.hear(1, StableCheckpoint(certified(votes[8].checkpoint)))
    assert host.saved is None
    for _ in range(4):
        host.commit()
    votes = {message.checkpoint.position: message for _, message in host.messages(CheckpointVote)}
    host.hear(1, StableCheckpoint(certified(votes[12].checkpoint)))
    assert host.saved is not None
    assert host.saved[0].position == 12


@pytest.mark.full
@pytest.mark.parametrize(("lag", "snapshot_positions"), [(41, 4), (70, 28)])
def test_a_member_that_always_lags_trims_its_log(lag, snapshot_positions):
    """It lags too far to count votes, and a newer certificate always comes before it has reached the last one."""
    *others, slow = hosts = [host_of(own, snapshot_positions=snapshot_positions) for own in range(4)]
    net, commits, most = Net(hosts), slow.replica.commits, 0
    net.start()
    slow.executing = False
    for position in range(1, 600):
        for host in hosts:
            decide(host, 1)
        net.run()
        if position % 10 == 0:
            net.tick()
        while position - commits.executed > lag:
            for event in slow.run(slow.jobs.pop(0)):
                slow.step(event)
        most = max(most, commits.executed - commits.base)
    assert others[0].replica.checkpoints.stable.position == 596
    assert most <= snapshot_positions + 4 * lag


@pytest.mark.full
@pytest.mark.parametrize(("run", "snapshot_positions"), [(30, 8), (10, 28), (50, 100)])
@pytest.mark.quick("30-8")
def test_a_member_that_always_lags_and_restarts_often_trims_its_log(run, snapshot_positions):
    """It lags by 41 positions. No run is long enough to reach two of the certificates that it receives."""
    net = Net(host_of(own, snapshot_positions=snapshot_positions) for own in range(4)).start()
    for position in range(600):
        if position % run == 0:
            slow = net.hosts[3] = net.hosts[3].restarted()
            slow.executing, commits = False, slow.replica.commits
            slow.start()
            net.connect()
        for host in net.hosts.values():
            decide(host, 1)
        net.run()
        if position % 5 == 4:
            net.tick()
        execute_up_to(slow, commits.position - 41)
        assert commits.executed - commits.base <= snapshot_positions + 3 * 41
    assert commits.executed == 600 - 41
