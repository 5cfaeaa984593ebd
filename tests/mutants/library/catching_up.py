"""How a replica continues after a restart or a delay, broken on purpose."""

from typing import Any
from unittest.mock import patch

import msgspec

from bftkit.replica.sync import peers
from tests.mutants.library.dissemination import LOSSY
from tests.mutants.library.schedules import BUSY, CHANGING, CRASHES
from tests.mutants.runner import Mutant, Schedules

RESTARTING = msgspec.structs.replace(
    CHANGING, power_cuts=8, down_ms=(1, 50), aimed=True, checkpoint_interval=2, snapshot_positions=2
)
"""Members that restart while a reconfiguration is under way."""


def _all_uncommitted(original: Any) -> Any:
    def note_decided(self: Any, entry: Any) -> None:
        original(self, entry)
        for ref in entry.refs:
            self.payloads.forget_commit(ref)

    return note_decided


def _in_the_mempool_only(original: Any) -> Any:
    def start(self: Any, now: int, uncommitted: Any = (), run: bytes = b"") -> Any:
        outputs = original(self, now, (), run)
        for ref in uncommitted:
            self.mempool.add(ref, ref.origin)
        return outputs

    return start


def _without_commands(original: Any) -> Any:
    def take(self: Any, record: Any) -> None:
        original(self, record)
        self.payloads.commands.clear()

    return take


def _without_changes(original: Any) -> Any:
    def recover(*arguments: Any, **options: Any) -> Any:
        recovered = original(*arguments, **options)
        changes = recovered.replica.changes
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
        "A restarted replica takes committed batches for waiting ones: they use up quotas, and are never discarded.",
        "bftkit.replica.recovery:_History._note_decided",
        _all_uncommitted,
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "recovery: the engine does not learn of waiting batches",
        "Batches that were stored and not committed before a restart are never proposed or offered again.",
        "bftkit.replica.replica:Replica.start",
        _in_the_mempool_only,
        (Schedules(profile=CRASHES),),
    ),
    Mutant(
        "recovery: reconfiguration commands in the log are overlooked",
        "A restarted replica misses a change that is ordered behind its snapshot, and runs past the end of the epoch.",
        "bftkit.replica.recovery:_History.take",
        _without_commands,
        (Schedules("raft", 3, RESTARTING),),
    ),
    Mutant(
        "recovery: the pending change of the snapshot is forgotten",
        "A replica that restarts from a snapshot in the middle of a change does not end the epoch with the others.",
        "bftkit.replica.recovery:recover",
        _without_changes,
        (Schedules("raft", 3, RESTARTING),),
    ),
    Mutant(
        "replica: a peer that is ahead starts no catch-up",
        "A replica that missed the last commits of an idle group stays behind, although its peers say that it lags.",
        "bftkit.replica.sync.peers:Peers.on_status",
        _without_catching_up,
        (Schedules(profile=LOSSY),),
    ),
    Mutant(
        "replica: small batches never make a snapshot due",
        "With short commands, commits pile up in memory and in the log, and a restart executes all of them again.",
        "bftkit.replica.sync.commit_log:CommitLog._is_due",
        _by_bytes_only,
        (Schedules("raft", 3, BUSY),),
    ),
)
"""All of them."""
