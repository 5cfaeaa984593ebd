"""A replica that lags when a Byzantine fault-tolerant epoch follows a crash-tolerant one, and a member that lies."""

from __future__ import annotations

import pytest

from bftkit.client.reconfigure import with_engine
from bftkit.core.checkpoint import CheckpointCertificate
from bftkit.core.log import CommitEntry, CommitProof
from bftkit.replica.inputs import EngineLoaded
from bftkit.replica.messages import Commits, EpochTransitions, SnapshotAvailable, SnapshotChunk, StableCheckpoint
from bftkit.replica.outputs import EnterEpoch, InstallSnapshot, LoadEngine
from bftkit.replica.reports import (
    RejectedReport,
)
from bftkit.replica.settings import ReplicaTuning
from tests.replica.epochs.changes import SPECS, Journey, Traveller, bare, signed

THERE = (0, 1, 2)
"""Who goes on while member 3 is away."""


def without_three(missed: int = 1, **options) -> Journey:
    """Member 3 is away while a group with a crash-tolerant engine gets a Byzantine fault-tolerant one."""
    net = Journey(engine="trusting", **options)
    net.fill("before")
    net.away(3)
    for number in range(missed):
        net.fill(f"missed {number}", THERE)
    net.change(THERE, allow_missing=True)
    assert net.epochs == [1, 1, 1, 0]
    return net


def lie(net: Journey, count: int) -> None:
    """Let member 0 send member 3 false commits of the first epoch, which go on from its log."""
    known = net[3].replica.commits.position
    entries = []
    for number in range(count):
        body = net.share(f"false {number}", by=(3,))
        entries.append(CommitEntry(known + 1 + number, (body.ref,), CommitProof()))
    net[3].hear(0, net[0].wrap(Commits(tuple(entries), known + count, 0)))


def test_the_certified_state_replaces_the_commits_that_a_replica_missed():
    net = without_three()
    net.back(3)
    assert (net.epochs, net.agree()) == ([1] * 4, True)
    assert len(net[3].of(InstallSnapshot)) == 1
    net.fill("together")
    assert net.agree()


def test_no_member_adds_to_the_log_once_the_next_epoch_is_known():
    net = without_three()
    host = net[3]
    perform = host._one
    host._one = lambda output: [] if isinstance(output, LoadEngine) else perform(output)  # type: ignore[method-assign]
    host.hear(1, net[1].wrap(EpochTransitions(net[1].replica.transitions)))
    lie(net, 1)
    host.commit(net.share("of the old leader", by=(3,)))
    assert (host.epoch, host.replica.halted, host.replica.commits.position) == (0, "", 1)
    host.step(EngineLoaded(host.now, "other", SPECS["other"]))
    assert host.epoch == 1


def test_a_false_state_is_not_taken_from_the_only_member_that_can_be_reached():
    net = without_three()
    liar, false = net[0], b"".join(net[3].executor.snapshot())
    certificate, _ = liar.saved or pytest.fail("the state was not kept")
    liar.saved = certificate, false
    liar.replica.serving.snapshot = certificate, liar.cut(false).head
    net.lose = lambda sender, to, message: {sender, to} in ({1, 3}, {2, 3})
    net.link(3, 0)
    net.run()
    net.tick(3)
    assert (net[3].epoch, net[3].replica.commits.lacks_state, len(net[3].of(RejectedReport))) == (1, True, 1)
    net.back(3)
    assert net.agree()


@pytest.mark.parametrize("count", [1, 3, 6])
def test_false_commits_from_before_the_next_epoch_was_known_are_replaced(count):
    """The epoch ended with position 4."""
    net = without_three()
    lie(net, count)
    assert net[3].executor.height == 1 + count
    net.back(3)
    assert (net.epochs, net[3].replica.halted, net.agree()) == ([1] * 4, "", True)
    net.fill("together")
    assert net.agree()


@pytest.mark.parametrize("count", [0, 1, 3, 6])
def test_a_restart_at_any_record_changes_nothing(count):
    net = without_three()
    lie(net, count)
    net.lose = lambda sender, to, message: isinstance(bare(message), SnapshotChunk)
    for other in THERE:
        net.link(3, other)
    net.run()
    whole = net[3]
    assert (whole.epoch, whole.replica.commits.lacks_state) == (1, True)
    for kept in range(len(whole.records) + 1):
        net.gone(3)
        again = whole.restarted(kept)
        net.back(3, again)
        assert (net.epochs, again.replica.halted, net.agree()) == ([1] * 4, "", True), f"{kept} records"


def test_several_changes_in_a_row_are_followed():
    """Where members trust each other again, they still do not for what was before."""
    net = without_three()
    for engine in ("trusting", "scripted"):
        net.fill("missed, too", THERE)
        config = with_engine(net[0].replica.settings.genesis.config, SPECS[engine])
        net.change(THERE, config=config, allow_missing=True, allow_downgrade=True)
    assert net.epochs == [3, 3, 3, 0]
    lie(net, 2)
    net.back(3)
    assert (net.epochs, net.agree()) == ([3] * 4, True)
    assert [output.settings.epoch for output in net[3].of(EnterEpoch)] == [3]


@pytest.mark.parametrize("offers", [1, 2])
def test_a_checkpoint_of_a_discarded_log_is_not_installed_in_a_later_epoch(offers):
    """Member 0 has told the same lie to members 1 and 3, so a majority has certified the false state."""
    net = without_three()
    host = net[3]
    lie(net, 7)
    checkpoint = host.replica.checkpoints.own_checkpoint(8)
    assert checkpoint is not None
    votes = signed(net.genesis, net.genesis.config, checkpoint.statement(), (0, 1, 3))
    false = SnapshotAvailable(
        CheckpointCertificate(checkpoint, votes), host.cut(b"".join(host.executor.snapshot())).head, epoch=0
    )
    host.hear(0, host.wrap(StableCheckpoint(false.certificate)))
    assert host.replica.checkpoints.stable == false.certificate
    net.back(3)
    for number in range(4):
        net.fill(f"true {number}")
    net.change(config=with_engine(net[0].replica.settings.genesis.config, SPECS["scripted"]))
    net.away(3)

    damaged = Traveller(host.first, records=host.records)
    damaged.start()
    assert (damaged.epoch, damaged.replica.state_transfer.is_useful(8)) == (2, True)
    for member in range(offers):
        damaged.hear(member, net[member].wrap(false))
    assert damaged.replica.state_transfer.download is None
    net.back(3, damaged.restarted())
    assert net.agree()


def deceived_during_a_change(missed: int) -> Traveller:
    """Return member 3, which has learned of the next epoch while it installed a false snapshot of position 8."""
    deceived = without_three()
    lie(deceived, 7)
    checkpoint = deceived[3].replica.checkpoints.own_checkpoint(8)
    assert checkpoint is not None
    net = without_three(missed)
    host = net[3]
    votes = signed(net.genesis, net.genesis.config, checkpoint.statement(), (0, 1, 3))
    chunks = host.cut(b"".join(deceived[3].executor.snapshot()))
    host.executing = False
    host.hear(0, host.wrap(SnapshotAvailable(CheckpointCertificate(checkpoint, votes), chunks.head)))
    for number in range(chunks.head.chunks):
        host.hear(0, host.wrap(chunks.message(8, number)))
    host.hear(1, net[1].wrap(EpochTransitions(net[1].replica.transitions)))
    assert (host.epoch, host.replica.halted) == (1, "")
    (install,) = host.jobs
    for event in host.run(install):
        host.step(event)
    assert host.replica.commits.lacks_state
    return host


def test_a_false_snapshot_whose_installation_outlasts_its_epoch_halts_the_replica():
    assert "differs from the one that a quorum certified" in deceived_during_a_change(missed=1).replica.halted


def test_a_false_snapshot_from_before_the_end_of_its_epoch_is_not_served():
    replica = deceived_during_a_change(missed=9).replica
    assert (replica.halted, replica.serving.snapshot) == ("", None)


def test_a_false_certificate_in_the_log_ends_with_its_epoch():
    net, rehearsal = (without_three(tuning=ReplicaTuning(snapshot_positions=4)) for _ in range(2))
    lie(rehearsal, 7)
    false = rehearsal[3].replica.checkpoints.own_checkpoint(8)
    certificate = CheckpointCertificate(false, signed(net.genesis, net.genesis.config, false.statement(), THERE))
    lie(net, 4)
    net[3].hear(0, net[3].wrap(StableCheckpoint(certificate)))
    assert net[3].restarted().replica.checkpoints.ahead == (certificate,)
    net[3].hear(1, net[1].wrap(EpochTransitions(net[1].replica.transitions)))
    net.back(3, net[3].restarted())
    for number in range(5):
        net.fill(f"true {number}")
    assert (net[3].replica.halted, net.agree()) == ("", True)
