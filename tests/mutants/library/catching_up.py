"""How a replica continues after a restart or a delay, broken on purpose."""

from typing import Any
from unittest.mock import patch

import msgspec

from bftkit.replication.replica.sync import peers
from tests.mutants.library.dissemination import LOSSY
from tests.mutants.library.schedules import BUSY, CHANGING, CRASHES
from tests.mutants.runner import Mutant, Schedules, fails, rewriting
from tests.node.state import test_damaged_batches as damaged
from tests.replication.replica.sync import test_served_log as served

RESTARTING = msgspec.structs.replace(
    CHANGING, power_cuts=8, down_ms=(1, 50), aimed=True, checkpoint_interval=2, snapshot_positions=2
)
"""Members that restart while a reconfiguration is under way."""


def _without_commands(original: Any) -> Any:
    def bodies(self: Any, settings: Any) -> Any:
        index = original(self, settings)
        index.commands.clear()
        return index

    return bodies


def _without_changes(original: Any) -> Any:
    def recover(*arguments: Any, **options: Any) -> Any:
        recovered = original(*arguments, **options)
        changes = recovered.changes
        changes.restart(msgspec.structs.replace(changes.state, open=None))
        return recovered

    return recover


def _without_catching_up(original: Any) -> Any:
    def on_status(self: Any, sender: int, message: Any) -> None:
        with patch.object(peers, "arm", lambda *arguments: None):  # `on_status` sets only the sync timer with it
            original(self, sender, message)

    return on_status


def _by_bytes_only(original: Any) -> Any:
    return lambda self, position, schedule: original(self, position, schedule._replace(positions=1 << 60))


MUTANTS = (
    Mutant(
        "recovery: committed batches wait again",
        "A restarted replica takes committed batches for undecided ones, and never discards them from their tracks.",
        "bftkit.replication.replica.recovery:_History.undecided",
        rewriting(" and ref not in self.commits.used", ""),
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "recovery: the engine does not learn of waiting batches",
        "Batches that were stored and not committed before a restart are never proposed or offered again.",
        "bftkit.replication.replica.batching.dissemination:Dissemination.start",
        rewriting("self.has_news = True", "self._tracks.closed.clear()"),
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "recovery: reconfiguration commands in the log are overlooked",
        "A restarted replica misses a change that is ordered behind its snapshot, and runs past the end of the epoch.",
        "bftkit.replication.replica.recovery:_History.bodies",
        _without_commands,
        (Schedules("raft", 3, RESTARTING),),
    ),
    Mutant(
        "recovery: the pending change of the snapshot is forgotten",
        "A replica that restarts from a snapshot in the middle of a change does not end the epoch with the others.",
        "bftkit.replication.replica.recovery:recover",
        _without_changes,
        (Schedules("raft", 3, RESTARTING),),
    ),
    Mutant(
        "replica: a peer that is ahead starts no catch-up",
        "A replica that missed the last commits of an idle group stays behind, although its peers say that it lags.",
        "bftkit.replication.replica.sync.peers:Peers.on_status",
        _without_catching_up,
        (Schedules(profile=LOSSY),),
    ),
    Mutant(
        "replica: small batches never make a snapshot due",
        "With short commands, commits pile up in memory and in the log, and a restart executes all of them again.",
        "bftkit.replication.replica.sync.commit_log:CommitLog._is_due",
        _by_bytes_only,
        (Schedules("raft", 3, BUSY),),
    ),
    Mutant(
        "recovery: replaced commits are served",
        "After a restart, peers receive commits that an installed snapshot has replaced.",
        "bftkit.replication.replica.recovery:_History.restore_served_log",
        rewriting("earlier.ends_at(end)", "True"),
        fails(served.test_commits_that_do_not_lead_to_the_snapshot_are_not_served_after_a_restart),
    ),
    Mutant(
        "recovery: a damaged control batch is ignored",
        "A restarted replica forgets a pending change, and runs past the end of the epoch.",
        "bftkit.replication.replica.epochs.epoch_end:EpochEnd.continue_after",
        rewriting("self._changes.restart(changes)", "pass"),
        fails(damaged.test_a_pending_change_survives_the_loss_of_its_batches),
    ),
    Mutant(
        "recovery: an observer ignores a damaged control batch",
        "A restarted observer forgets a pending change, and runs past the end of the epoch.",
        "bftkit.replication.observer.chain:ObservedChain.skip_damaged",
        rewriting("self.changes.restart(changes)", "pass"),
        fails(damaged.test_an_observer_follows_a_change_whose_batches_it_has_lost, True),
    ),
)
"""All of them."""
